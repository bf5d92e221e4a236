"""Counts a request's messages to the picker and its new connections, from the statistics of a real `serve`'s Envoy."""

import json
from collections import Counter
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import httpx

from lab.counts.workloads import MODEL, Workload
from lab.mocks.mock_server import Call, MockServer, Reply
from lab.serve import Serve

REQUESTS = 20
"""Enough for the gateway to stop sampling a new route's bodies for models."""
TIMEOUT_SECONDS = 60
STATISTICS = {
    "http.gateway.ext_proc.stream_msgs_sent": "ext_proc_messages",
    "cluster.picker.upstream_rq_total": "grpc_calls",
    "cluster.servers.upstream_cx_total": "new_connections",
}
_VLLM_PAGES = {
    "/v1/models": json.dumps({"data": [{"id": MODEL, "owned_by": "vllm"}]}),
    "/metrics": 'vllm:num_requests_running{engine="0"} 0\nvllm:num_requests_waiting{engine="0"} 0\n',
}


def count_in_envoy(workload: Workload) -> dict[str, float]:
    """Return the lowest counts of any request. A busy machine only adds to them, as when a connection expires."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(TemporaryDirectory(prefix="trimtab-counts-")))
        server = stack.enter_context(MockServer(partial(_respond, workload), keep_alive=True))
        flags = [server.url, "--balancer=picker", "--envoy-workers=1"]
        flags.append("--no-id-affinity")  # it samples two responses a second, so on a slow machine it would read all
        if workload.is_job:
            flags += ["--jobs", "--slots=1", f"--state-dir={folder / 'state'}"]
        serve = stack.enter_context(Serve(folder / "serve.log", *flags))
        if workload.is_chat:
            serve.process.wait_ready(lambda: "vllm" in serve.output().lower(), TIMEOUT_SECONDS)
        client = stack.enter_context(httpx.Client(base_url=serve.url, timeout=TIMEOUT_SECONDS, trust_env=False))
        admin = stack.enter_context(_connect_to_admin(serve))
        samples = []
        for number in range(REQUESTS):
            before = _read_statistics(admin)
            _send(client, workload, number)
            samples.append(_read_statistics(admin) - before)
    return {name: min(sample[name] for sample in samples) for name in STATISTICS.values()}


def _send(client: httpx.Client, workload: Workload, number: int) -> None:
    headers = {"content-type": "application/json"}
    if workload.is_job:
        headers["prefer"] = "respond-async"
    response = client.post(workload.path, content=workload.build_body(number), headers=headers).raise_for_status()
    if workload.is_job:
        result_path = f"{response.headers['location']}/result"
        client.get(result_path, headers={"prefer": f"wait={TIMEOUT_SECONDS}"}).raise_for_status()


def _connect_to_admin(serve: Serve) -> httpx.Client:
    command = Path(f"/proc/{serve.envoy_pid()}/cmdline").read_text(encoding="utf-8").replace("=", "\0").split("\0")
    config = json.loads(Path(command[command.index("--config-path") + 1]).read_bytes())
    transport = httpx.HTTPTransport(uds=config["admin"]["address"]["pipe"]["path"])
    return httpx.Client(base_url="http://localhost", transport=transport, timeout=TIMEOUT_SECONDS)


def _read_statistics(admin: httpx.Client) -> Counter[str]:
    lines = admin.get("/stats", params={"filter": "|".join(STATISTICS)}).text.splitlines()
    values = dict(line.split(": ") for line in lines)
    return Counter({name: int(values[statistic]) for statistic, name in STATISTICS.items()})


def _respond(workload: Workload, call: Call) -> Reply:
    if call.method == "POST" and workload.is_stream:
        return Reply(b"data: {}\n\ndata: [DONE]\n\n", content_type="text/event-stream")
    if workload.is_chat and call.path in _VLLM_PAGES:
        return Reply(_VLLM_PAGES[call.path].encode())
    return Reply(b"{}", 200 if call.path in (workload.path, "/health") else 404)
