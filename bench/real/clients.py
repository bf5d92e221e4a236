"""Run real benchmark clients through `trimtab serve` with default flags, and through nginx `least_conn`.

`vllm bench serve` runs against two real vLLM servers. aiperf and OpenAI's SDK run against two sleeping servers.
The tiny model's tokenizer drops spaces, so prompts have fewer tokens than the clients ask for.
nginx must be on the PATH.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import resource
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

from bench.real.servers import APPS, ENVIRONMENTS, SERVERS, install_packages
from bench.real.sleeping import MODEL, sleeping_servers
from bench.real.withheld import start_servers, write_model
from bench.report import Report
from lab.ports import free_port
from lab.process import LabError, Process, tcp_ready, wait_until
from lab.serve import Serve

PACKAGES = ("aiperf==0.13.0", "openai")
MAX_TIME_RATIO = 1.05
TIMEOUT_SECONDS = 600.0
NGINX_CONFIG = """
daemon off; master_process off; pid nginx.pid;
user root;  # only looked up, and only if root runs it; the default group may not exist
events {{ worker_connections 8192; }}
http {{
  access_log off; client_body_buffer_size 1m;
  client_body_temp_path temp; proxy_temp_path temp; fastcgi_temp_path temp; uwsgi_temp_path temp; scgi_temp_path temp;
  upstream servers {{ least_conn; {servers} keepalive 256; keepalive_timeout 1s; }}
  server {{
    listen 127.0.0.1:{port} backlog=4096;
    location / {{
      proxy_pass http://servers; proxy_http_version 1.1; proxy_set_header Connection "";
      proxy_buffering off; proxy_read_timeout 600s;
    }}
  }}
}}
"""


class Outcome(NamedTuple):
    """One run, as the client has measured it."""

    lost: int
    seconds: float


def run_vllm_bench(url: str, folder: Path, seed: int, prompts: int = 200) -> Outcome:
    """Send all prompts at once, as `vllm bench serve` does by default."""
    command = (
        f"--base-url={url} --model={MODEL} --tokenizer=model --seed={seed}"
        f" --num-prompts={prompts} --save-result --result-filename=result.json"
    )
    result = run_client(
        [ENVIRONMENTS / "vllm/bin/python", APPS / "vllm_bench_serve.py", *command.split()], folder, "result.json"
    )
    return Outcome(prompts - result["completed"], result["duration"])


def cache_tokenizer(folder: Path) -> None:
    """Write the tiny model into Hugging Face's cache as `lab/tiny`, because aiperf takes no path while offline."""
    write_model(folder)
    repository = folder / "models--lab--tiny"
    revision = "0" * 40
    shutil.copytree(folder / "model", repository / "snapshots" / revision)
    (repository / "refs").mkdir()
    (repository / "refs/main").write_text(revision)


def run_aiperf(url: str, folder: Path, seed: int, prompts: int = 384) -> Outcome:
    """Stream long prompts at a concurrency of 128. Equal answers would end in waves, and round the time to those."""
    command = (
        f"profile --url={url} --model={MODEL} --tokenizer=lab/tiny --endpoint-type=chat --streaming"
        f" --concurrency=128 --isl=8000 --osl=200 --osl-stddev=40 --request-count={prompts} --random-seed={seed}"
        " --no-gpu-telemetry --no-server-metrics --ui-type=none --artifact-dir=aiperf"
    )
    result = run_client(
        [ENVIRONMENTS / "clients/bin/aiperf", *command.split()], folder, "aiperf/profile_export_aiperf.json"
    )
    return Outcome(prompts - round(result["request_count"]["avg"]), result["benchmark_duration"]["avg"])


def run_gather(url: str, folder: Path, _seed: int, prompts: int = 3000) -> Outcome:
    """Await all prompts at once with OpenAI's SDK."""
    command = [ENVIRONMENTS / "clients/bin/python", APPS / "gather.py", f"{url}/v1", str(prompts), "result.json"]
    result = run_client(command, folder, "result.json")
    return Outcome(prompts - result["completed"], result["duration"])


CLIENTS: dict[str, Callable[[str, Path, int], Outcome]] = {
    "vllm": run_vllm_bench,
    "aiperf": run_aiperf,
    "openai": run_gather,
}


def run_client(command: Sequence[str | Path], folder: Path, result_file: str) -> dict:
    """Run a client offline, and return the JSON that it has written."""
    env = {**os.environ, **SERVERS["vllm"].env, "HOME": str(folder), "HF_HUB_CACHE": str(folder), "DO_NOT_TRACK": "1"}
    (folder / result_file).unlink(missing_ok=True)
    done = subprocess.run(
        command, cwd=folder, env=env, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, check=False
    )
    if done.returncode:
        raise LabError(f"the client has failed:\n{done.stdout[-2000:]}{done.stderr[-2000:]}")
    return json.loads((folder / result_file).read_text())


def own_cpu_seconds(process: Process) -> float:
    """Return a process's CPU time without its children's, from the clock that clock_getcpuclockid(3) would name."""
    return time.clock_gettime((~process.pid << 3) | 2)


@contextmanager
def run_serve(folder: Path, urls: Sequence[str], *flags: str) -> Iterator[Serve]:
    """Run `trimtab serve`, once it has identified all servers."""
    with Serve(folder / f"serve-{free_port()}.log", *urls, *flags) as gateway:
        wait_until(lambda: gateway.output().count("is up") >= len(urls), 60.0, "all servers to be up")
        yield gateway
        print(*(line for line in gateway.output().splitlines(keepends=True) if "warn" in line.lower()), sep="", end="")


@contextmanager
def run_router(name: str, folder: Path, urls: Sequence[str]) -> Iterator[str]:
    """Run nginx or Trimtab, and yield its URL."""
    if name == "trimtab":
        with run_serve(folder, urls) as gateway:
            startup_seconds = own_cpu_seconds(gateway.process)
            yield gateway.url
            print(f"the picker took {own_cpu_seconds(gateway.process) - startup_seconds:.1f} s of CPU time")
        return
    port = free_port()
    servers = " ".join(f"server {url.removeprefix('http://')};" for url in urls)
    (folder / "nginx.conf").write_text(NGINX_CONFIG.format(servers=servers, port=port))
    command = ["nginx", "-p", str(folder), "-c", "nginx.conf", "-e", "stderr"]
    with Process.start("nginx", command, log=folder / "nginx.log", ready=tcp_ready("127.0.0.1", port)):
        yield f"http://127.0.0.1:{port}"


def compare(report: Report, client: str, folder: Path, urls: Sequence[str], rounds: int) -> None:
    """Run a client behind both routers, in alternating order. Each run has new prompts, so none finds a warm cache."""
    outcomes: dict[str, list[Outcome]] = {"trimtab": [], "nginx": []}
    order = [name for number in range(rounds) for name in sorted(outcomes, reverse=number % 2 == 0)]
    for seed, router in enumerate(order):
        with run_router(router, folder, urls) as url:
            outcome = CLIENTS[client](url, folder, seed)
        print(f"{client} behind {router}: {outcome.lost} lost, {outcome.seconds:.1f} s", flush=True)
        outcomes[router].append(outcome)
    seconds = {router: fmean(each.seconds for each in runs) for router, runs in outcomes.items()}
    lost = {router: sum(each.lost for each in runs) for router, runs in outcomes.items()}
    for router in outcomes:
        report.row(client=client, router=router, lost=lost[router], seconds=seconds[router])
    ratio = seconds["trimtab"] / seconds["nginx"]
    report.check(f"{client}: lost requests", lost["trimtab"], "0", not lost["trimtab"])
    report.check(f"{client}: time relative to nginx", ratio, f"<= {MAX_TIME_RATIO}", ratio <= MAX_TIME_RATIO)


async def compare_on_sleeping_servers(report: Report, client: str, folder: Path, rounds: int) -> None:
    """Compare the routers in a thread, while the event loop runs the servers."""
    async with sleeping_servers(2) as servers:
        await asyncio.to_thread(compare, report, client, folder, [server.url for server in servers], rounds)


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser("python -m bench clients", description=__doc__)
    parser.add_argument("--clients", nargs="+", choices=CLIENTS, default=list(CLIENTS))
    parser.add_argument("--rounds", type=int, default=2, help="runs behind each router; default: 2")
    options = parser.parse_args(argv)
    if not shutil.which("nginx"):
        raise LabError("nginx is not on the PATH; install it with your package manager")
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    install_packages("clients", PACKAGES)
    report = Report("real clients behind trimtab serve and nginx")
    for client in options.clients:
        with ExitStack() as stack:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="trimtab-bench-")))
            if client == "vllm":
                compare(report, client, folder, start_servers(folder, stack), options.rounds)
                continue
            if client == "aiperf":
                cache_tokenizer(folder)
            asyncio.run(compare_on_sleeping_servers(report, client, folder, options.rounds))
    return report.finish()
