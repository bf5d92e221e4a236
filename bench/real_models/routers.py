"""Start each router on loopback."""

import shutil
import time
from collections.abc import Callable, Collection, Sequence

from bench.capacity.routers import SMG, TRIMTAB, Site, install_peer, start_smgs
from lab.ports import free_port
from lab.process import Process, tcp_ready
from lab.real_servers.install import run_installer
from lab.serve import TRIMTAB as TRIMTAB_COMMAND
from lab.serve import Serve

__all__ = ["CONTROLS", "NGINX", "ROUTERS", "SMG", "TRIMTAB", "install_routers", "start_nginx", "start_trimtab"]

NGINX = "nginx"
NGINX_AGAIN = "nginx-again"
ENVOY = "envoy"
CONTROLS = (ENVOY, NGINX_AGAIN)
"""Run only on request, to tell the picker's effect from Envoy's, and both from noise."""
DISCOVERY_SECONDS = 1.5
"""Trimtab and smg may accept requests before they have identified every server."""
SMG_FLAGS = ("--policy=cache_aware", "--balance-abs-threshold=0", "--balance-rel-threshold=1.2")
"""With four requests in flight, an absolute threshold of 2 or more never acts, and one server gets nearly all chats."""
NGINX_CONFIG = """
daemon off;
master_process off;
pid nginx.pid;
events {{ worker_connections 4096; }}
http {{
    access_log off;
    client_body_buffer_size 1m;
    # Only root may write to the default folders.
    client_body_temp_path temp;
    proxy_temp_path temp;
    fastcgi_temp_path temp;
    scgi_temp_path temp;
    uwsgi_temp_path temp;
    upstream fleet {{
        least_conn;
        {servers}
        {keepalive}
    }}
    server {{
        listen 127.0.0.1:{port};
        location / {{
            proxy_pass http://fleet;
            proxy_http_version 1.1;
            proxy_set_header Host localhost;  # Ollama refuses other names
            proxy_set_header Connection "{connection}";
            proxy_buffering off;
            proxy_read_timeout 600s;
        }}
    }}
}}
"""
NGINX_KEEPALIVE = {"keepalive": "keepalive 256;", "connection": ""}
"""Reuses connections to the servers, which matters for requests of a few milliseconds."""


def install_routers(names: Collection[str]) -> None:
    if NGINX in names or NGINX_AGAIN in names:
        run_installer("tools.sh", NGINX)
    if SMG in names:
        install_peer(SMG)


def start_trimtab(site: Site, *flags: str, trimtab: Sequence[str] = TRIMTAB_COMMAND) -> str:
    gateway = site.stack.enter_context(Serve(site.folder / "serve.log", *site.servers, *flags, trimtab=trimtab))
    time.sleep(DISCOVERY_SECONDS)
    return gateway.url


def start_envoy(site: Site) -> str:
    return start_trimtab(site, "--balancer=envoy")


def start_nginx(site: Site, *, keeps_connections: bool = False) -> str:
    port = free_port()
    servers = " ".join(f"server {url.removeprefix('http://')};" for url in site.servers)
    config = site.folder / "nginx.conf"
    reuse = NGINX_KEEPALIVE if keeps_connections else {"keepalive": "", "connection": "close"}
    config.write_text(NGINX_CONFIG.format(servers=servers, port=port, **reuse))
    program = shutil.which(NGINX) or "/usr/sbin/nginx"
    command = [program, "-e", "stderr", "-p", str(site.folder), "-c", str(config)]
    process = Process.start(NGINX, command, log=site.folder / "nginx.log", ready=tcp_ready("127.0.0.1", port))
    site.stack.enter_context(process)
    return f"http://127.0.0.1:{port}"


def start_smg(site: Site) -> str:
    [instance] = start_smgs(site, 1, flags=SMG_FLAGS)
    time.sleep(DISCOVERY_SECONDS)
    return instance.url


ROUTERS: dict[str, Callable[[Site], str]] = {
    TRIMTAB: start_trimtab,
    NGINX: start_nginx,
    SMG: start_smg,
    ENVOY: start_envoy,
    NGINX_AGAIN: start_nginx,
}
"""Each function starts a router, and returns its URL."""
