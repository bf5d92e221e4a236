"""Start the contenders: HAProxy, nginx and `trimtab serve`."""

from __future__ import annotations

import shutil
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

from bench.plain_fleets.servers import HEALTH_PATH
from bench.revisions import ROOT, extract_revision, trimtab_command
from lab.ports import free_port
from lab.process import LabError, Process, tcp_ready
from lab.serve import Serve

HAPROXY = "haproxy"
HAPROXY_SLOTS = "haproxy-slots"
NGINX = "nginx"
TRIMTAB = "serve"
TRIMTAB_SLOTS = "serve-slots"
CONTENDERS = (HAPROXY, NGINX, TRIMTAB, HAPROXY_SLOTS, TRIMTAB_SLOTS)

HAPROXY_CONFIG = """
global
  nbthread 1
  maxconn 2000
defaults
  mode http
  timeout connect 5s
  timeout client 600s
  timeout server 600s
  timeout queue 600s
listen servers
  bind 127.0.0.1:{port}
  balance leastconn
  http-reuse always
  option redispatch 1
  retry-on conn-failure 500
  option httpchk GET {health_path}
  # A failing server passes its health check, so 15 checks keep it out for 30 s.
  default-server check inter 2s rise 15 observe layer7 error-limit 1 on-error mark-down maxconn {maxconn}
{servers}
"""
NGINX_CONFIG = """
daemon off; master_process off; pid nginx.pid;
user root;  # only looked up, and only if root runs it; the default group may not exist
events {{ worker_connections 4096; }}
http {{
  access_log off; keepalive_requests 100000;
  client_body_temp_path temp; proxy_temp_path temp; fastcgi_temp_path temp; uwsgi_temp_path temp; scgi_temp_path temp;
  upstream servers {{ least_conn; {servers} keepalive 256; }}
  server {{
    listen 127.0.0.1:{port} backlog=4096;
    location / {{
      proxy_pass http://servers; proxy_http_version 1.1; proxy_set_header Connection ""; proxy_read_timeout 600s;
      # A 500 counts towards max_fails only if the request may be retried.
      proxy_next_upstream error timeout http_500 non_idempotent;
    }}
  }}
}}
"""


def require_peers() -> None:
    """Raise `LabError` unless HAProxy and nginx are installed."""
    for program in ("haproxy", "nginx"):
        if not shutil.which(program):
            raise LabError(f"{program} is not on the PATH; install it with your package manager")


def run_contender(name: str, addresses: Sequence[str], slots: int, folder: Path) -> AbstractContextManager[str]:
    """Return a context manager that runs a contender in front of these servers, and yields its URL.

    Args:
        name: one of `CONTENDERS`. Trimtab's may end in `@REVISION`.
    """
    folder.mkdir(parents=True)
    name, _, revision = name.partition("@")
    if name == NGINX:
        return run_nginx(addresses, folder)
    if name in (HAPROXY, HAPROXY_SLOTS):
        maxconn = slots if name == HAPROXY_SLOTS else 0
        return run_haproxy(addresses, folder, maxconn)
    flags = [f"--slots={slots}"] if name == TRIMTAB_SLOTS else []
    source = extract_revision(revision, folder / "source") if revision else ROOT
    return run_trimtab(addresses, folder, flags, source)


@contextmanager
def run_haproxy(addresses: Sequence[str], folder: Path, maxconn: int) -> Iterator[str]:
    """Run HAProxy with `leastconn`, and yield its URL. A `maxconn` of 0 means no limit."""
    port = free_port()
    servers = "\n".join(f"  server s{index} {address}" for index, address in enumerate(addresses))
    config = folder / "haproxy.cfg"
    config.write_text(HAPROXY_CONFIG.format(port=port, health_path=HEALTH_PATH, maxconn=maxconn, servers=servers))
    command = ["haproxy", "-db", "-f", str(config)]
    with Process.start("haproxy", command, log=folder / "haproxy.log", ready=tcp_ready("127.0.0.1", port)):
        yield f"http://127.0.0.1:{port}"


@contextmanager
def run_nginx(addresses: Sequence[str], folder: Path) -> Iterator[str]:
    """Run nginx with `least_conn`, and yield its URL."""
    port = free_port()
    servers = " ".join(f"server {address} max_fails=1 fail_timeout=10s;" for address in addresses)
    (folder / "nginx.conf").write_text(NGINX_CONFIG.format(port=port, servers=servers))
    command = ["nginx", "-p", str(folder), "-c", "nginx.conf", "-e", "stderr"]
    with Process.start("nginx", command, log=folder / "nginx.log", ready=tcp_ready("127.0.0.1", port)):
        yield f"http://127.0.0.1:{port}"


@contextmanager
def run_trimtab(addresses: Sequence[str], folder: Path, flags: Sequence[str], source: Path = ROOT) -> Iterator[str]:
    """Run `trimtab serve`, and yield its URL."""
    urls = [f"http://{address}" for address in addresses]
    with Serve(folder / "serve.log", *flags, *urls, trimtab=trimtab_command(source)) as serve:
        yield serve.url
