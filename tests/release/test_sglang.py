"""The gateway and the preset with two real SGLang servers, on a CPU and with stubbed kernels."""

import json
import os
import re
import time
from contextlib import ExitStack, closing
from http import HTTPStatus
from random import Random

import pytest
import requests
from support.eventually import PATIENCE_SECONDS, eventually
from support.python_servers import ENVIRONMENTS
from vllm_client import ANSWER_TOKENS, CHAT, COMPLETIONS, MESSAGES, RESPONSES, Call, Client

from lab.clients.key_roles import GATEWAY_REFUSALS, call
from lab.ports import free_port
from lab.process import Process
from lab.prometheus import PrometheusServer, Target
from lab.real_servers.locations import APPS
from lab.real_servers.vllm import START_TIMEOUT_SECONDS
from lab.serve import Serve
from trimtab_common.deadline import Deadline
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.settings import Settings
from trimtab_common.signals import Signal
from trimtab_controller.observe.metrics_reader import MetricsReader

PYTHON = ENVIRONMENTS / "sglang/bin/python"
SERVER_KEY = "sk-server-5be1c07a9d3f42e68b10"
ADMIN = "sk-admin-5be1c07a9d3f42e68b10"
APPLICATION = "sk-app-5be1c07a9d3f42e68b10"
LIMITED = "sk-limited-5be1c07a9d3f42e68b10"
KEYS = f"version: 2\nplatform {ADMIN} admin\napp {APPLICATION}\nlimited {LIMITED} models=another\n"
CACHE_TOKENS = 16384
PREFIX_TOKENS = 400
FLAGS = (
    "--host=127.0.0.1",
    "--served-model-name=tiny",
    "--device=cpu",
    "--attention-backend=torch_native",
    "--grammar-backend=none",
    "--dtype=float32",
    "--disable-overlap-schedule",
    "--sleep-on-idle",
    "--enable-metrics",
    "--enable-cache-report",
    f"--max-total-tokens={CACHE_TOKENS}",
    f"--api-key={SERVER_KEY}",
)
VARIABLES = {
    "SGLANG_USE_CPU_ENGINE": "1",
    "SGLANG_RUST_BUILD_MODE": "never",
    "SGLANG_HOST_IP": "127.0.0.1",  # otherwise it finds its address by a route to a public one
    "GLOO_SOCKET_IFNAME": "lo",
    "HF_HUB_OFFLINE": "1",
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "DO_NOT_TRACK": "1",
    "OMP_NUM_THREADS": "1",
    "TORCHDYNAMO_DISABLE": "1",
}
INFERENCE = re.compile(
    r"completions|messages|responses|tokenize|generate$|scor|embed|encode|rerank|classify|systemone|/chat|/audio/|/api/show"
)
"""Independent of the gateway's own list. Any other route that is not a GET counts as a command."""

pytestmark = pytest.mark.skipif(not PYTHON.exists(), reason="SGLang is not installed; run `make test-release`")


@pytest.fixture(scope="module")
def servers(model, tmp_path_factory):
    folder = tmp_path_factory.mktemp("sglang")
    command = [str(PYTHON), str(APPS / "sglang_cpu.py"), f"--model-path={model}", *FLAGS]
    env = VARIABLES | {"PATH": os.environ["PATH"], "HOME": str(folder)}
    processes = {}
    with ExitStack() as stack:
        for port in (free_port(), free_port()):
            # PyTorch's default rendezvous listens on all interfaces.
            env["SGLANG_DISTRIBUTED_INIT_METHOD_OVERRIDE"] = (folder / f"{port}.store").as_uri()
            process = Process.start("SGLang", [*command, f"--port={port}"], log=folder / f"{port}.log", env=env)
            processes[Client(port, port, SERVER_KEY)] = stack.enter_context(process)
        for process in processes.values():
            process.wait_ready(lambda log=process.log: b"ready to roll" in log.read_bytes(), START_TIMEOUT_SECONDS)
        yield list(processes)


@pytest.fixture(scope="module")
def gateway(servers, tmp_path_factory):
    folder = tmp_path_factory.mktemp("gateway")
    (folder / "keys").write_text(KEYS)
    (folder / "server-keys").write_text(f"* {SERVER_KEY}\n")
    flags = [f"--api-keys-file={folder / 'keys'}", f"--server-keys-file={folder / 'server-keys'}"]
    with Serve(folder / "serve.log", *(server.url for server in servers), *flags) as serve:
        eventually(lambda: serve.output().count("is up") >= len(servers), describe=serve.output)
        yield serve


def write_prefix(seed):
    return " ".join(f"word{number:03}" for number in Random(seed).choices(range(500), k=PREFIX_TOKENS))


def count_cached_in_chat(gateway, prompt):
    reply = call(gateway, APPLICATION, f"POST {CHAT}", Call(prompt, stream=False).body().encode())
    details = json.loads(reply.body)["usage"]["prompt_tokens_details"]
    return details["cached_tokens"] if details else 0


def count_cached_in_generate(gateway, prompt):
    reply = call(gateway, APPLICATION, "POST /generate", {"text": prompt, "sampling_params": {"max_new_tokens": 2}})
    return json.loads(reply.body)["meta_info"]["cached_tokens"]


def test_both_servers_are_recognised(gateway):
    assert gateway.output().count("is up: sglang") == 2


@pytest.mark.parametrize("stream", [True, False])
@pytest.mark.parametrize("path", [CHAT, COMPLETIONS, MESSAGES, RESPONSES])
def test_an_answer_is_the_same_as_without_the_gateway(gateway, servers, path, stream):
    request = Call("word001 word002", path, stream)
    answer = Client(gateway.port, 0, APPLICATION).ask(request)
    assert answer.is_complete
    assert answer == servers[0].ask(request)


@pytest.mark.parametrize("count_cached", [count_cached_in_chat, count_cached_in_generate])
def test_a_prefix_returns_to_the_server_that_has_cached_it(gateway, count_cached):
    """With an odd number of prefixes, round robin would get no hit. A random choice would get half."""
    prefixes = [write_prefix(f"{count_cached.__name__} {number}") for number in range(11)]
    assert all(count_cached(gateway, prefix) < PREFIX_TOKENS / 2 for prefix in prefixes)
    assert sum(count_cached(gateway, f"{prefix} word001") >= PREFIX_TOKENS for prefix in prefixes) >= 10


def test_an_admin_key_flushes_the_cache_of_every_server(gateway, servers):
    prefix = write_prefix("flushed")
    assert all(server.ask(Call(prefix)).is_complete for server in servers)
    eventually(lambda: call(gateway, ADMIN, "POST /flush_cache").status == HTTPStatus.OK)  # a busy server refuses
    for server in servers:
        with closing(server.send(Call(prefix, stream=False))) as connection:
            details = json.load(connection.getresponse())["usage"]["prompt_tokens_details"]
        assert not (details and details["cached_tokens"])


def test_an_application_key_reaches_no_command(gateway, servers):
    headers = {"Authorization": f"Bearer {SERVER_KEY}"}
    paths = requests.get(f"{servers[0].url}/openapi.json", headers=headers, timeout=PATIENCE_SECONDS).json()["paths"]
    commands = [path for path in paths if paths[path].keys() - {"get", "head"} and not INFERENCE.search(path)]
    calls = [f"{method.upper()} {re.sub('{.*?}', 'a', path)}" for path in commands for method in paths[path]]
    assert {"GET /flush_cache", "POST /update_weights_from_disk"} <= set(calls)
    assert [each for each in calls if call(gateway, APPLICATION, each, {}).code not in GATEWAY_REFUSALS] == []


def test_inference_needs_a_key_that_allows_the_model(gateway):
    body = Call("word001").body().encode()
    assert call(gateway, LIMITED, f"POST {CHAT}", body).code in {*GATEWAY_REFUSALS, "model_not_found"}
    assert call(gateway, SERVER_KEY, f"POST {CHAT}", body).status == HTTPStatus.UNAUTHORIZED


def test_the_preset_reads_its_signals_and_counts_the_tokens_of_non_streamed_answers(servers, tmp_path):
    server = servers[0]
    labels = {"namespace": "models", "service": "llm"}
    spec = {
        "instances": {"selector": labels},
        "signals": {"preset": "sglang", "window": "5m"},
        "slo": {"ttft": "2s", "itl": "100ms"},
        "routing": {},
        "scaling": {"scaleTargetRef": {"name": "llm"}, "minReplicas": 1, "demand": {}},
    }
    policy = LoadPolicy.model_validate(
        {"apiVersion": "trimtab/v1", "kind": "LoadPolicy", "metadata": {"name": "llm"}, "spec": spec}
    )
    target = Target(f"127.0.0.1:{server.port}", labels | {"pod": "llm-0"})

    def send_load():
        for stream in (True, False, False, False):
            assert server.ask(Call(write_prefix("preset"), stream=stream)).is_complete

    def read_signals():
        metrics = reader.read([policy], time.time(), Deadline.after(PATIENCE_SECONDS)).policies[policy.key]
        return {signal: pods["llm-0"] for signal, pods in (metrics.values | metrics.optional).items() if pods}

    def read_settled_signals():
        send_load()
        values = read_signals()
        rps = values.get(Signal.RATE)
        return rps and values.get(Signal.TOKENS) == pytest.approx((ANSWER_TOKENS - 1) * rps, rel=0.1) and values

    send_load()  # SGLang exports a counter only after its first increase
    with PrometheusServer.start(tmp_path, targets=[target]) as prometheus:
        settings = Settings(prometheus_url=prometheus.url, prometheus_timeout_seconds=PATIENCE_SECONDS)
        with closing(MetricsReader(settings)) as reader:
            values = eventually(read_settled_signals, every_seconds=1, describe=read_signals)
    exact = {Signal.ERRORS: 0, Signal.QUEUE: 0, Signal.CACHE_TOKENS: CACHE_TOKENS, Signal.ENGINES: 1}
    assert {signal: values[signal] for signal in exact} == exact
    times = (Signal.LATENCY, Signal.LATENCY_QUANTILE, Signal.TTFT, Signal.ITL, Signal.ITL_MEAN)
    for signal in (*times, Signal.IN_FLIGHT, Signal.ARRIVED, Signal.CACHE_HIT_RATE):
        assert values[signal] > 0, signal
