"""`trimtab serve` as a process, with a real Envoy in front of stand-in servers."""

import json
import os
import re
import shlex
import signal
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import requests
from integration.gateway.model_fleet import Fleet, get, post
from support.eventually import PATIENCE_SECONDS, eventually
from support.pages import PAGES, ROOT, shown

from lab.ports import free_port
from lab.serve import TRIMTAB, Serve
from trimtab_gateway.standalone.envoy_config import DASHBOARD_MOVED


@pytest.fixture
def fleet(tmp_path):
    with Fleet(tmp_path) as made:
        yield made


def serve(fleet, *arguments):
    urls = [getattr(argument, "url", argument) for argument in arguments]
    return fleet.enter_context(Serve(fleet.folder / f"serve-{free_port()}.log", *urls))


def serve_llms(fleet, *arguments, count):
    gateway = serve(fleet, *arguments)
    eventually(lambda: gateway.output().count("is up: OpenAI-compatible") == count)
    eventually(lambda: post(gateway, model="m").status_code == 200)
    return gateway


def is_running(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] != "Z"
    except OSError:
        return False


def is_listening(port):
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0


def server_of(gateway, **body):
    return post(gateway, **body).json()["server"]


@pytest.mark.parametrize(
    "command",
    sorted({c for page in PAGES for c in shown(page) if c.startswith("trimtab serve ") and "--tls-cert" not in c}),
)
def test_each_documented_command_serves(fleet, command, monkeypatch):
    address = re.compile(r"(?:http://)?gpu\d:\d+")

    def with_stand_ins(text):
        return address.sub(lambda _: fleet.server("gpu", ["m"]).url, text)

    def first_document(page):
        return re.search(r"```yaml\n(apiVersion.*?)```", (ROOT / page).read_text(), re.DOTALL)[1]

    monkeypatch.chdir(fleet.folder)
    Path("servers.txt").write_text(with_stand_ins("gpu1:8000\ngpu2:8000"))
    Path("services").mkdir()
    Path("services/images.yaml").write_text(with_stand_ins(first_document("docs/serve.md")))
    Path("renderer.yaml").write_text(first_document("docs/profiles.md"))
    Path("webhook-secret").write_text(f"whsec_{'A' * 44}")
    monkeypatch.setenv("XDG_STATE_HOME", str(fleet.folder))
    words = shlex.split(with_stand_ins(command), comments=True)[2:]
    count = len(address.findall(command)) or 2  # without URLs, it reads one of the files
    assert server_of(serve_llms(fleet, *words, count=count), model="m") == "gpu"


@pytest.mark.real_start
def test_the_first_example_of_the_manual_ends_with_the_list_of_models(fleet):
    _create_environment, _install, start, request, *_ = shown("docs/serve.md")
    urls = {f"http://gpu{number}:8000": fleet.server(f"gpu{number}", ["m"]).url for number in (1, 2)}
    gateway = serve_llms(fleet, *(urls[word] for word in shlex.split(start)[2:]), count=2)
    curl = shlex.split(request.replace("http://127.0.0.1:10000", gateway.url))
    listed = subprocess.run(curl, capture_output=True, check=True, timeout=PATIENCE_SECONDS).stdout
    assert [card["id"] for card in json.loads(listed)["data"]] == ["m"]


def test_conversations_stay_on_their_server_however_the_urls_are_spelled(fleet):
    one, two = fleet.server("one", ["m"]), fleet.server("two", ["m"])
    gateway = serve_llms(fleet, f"localhost:{one.server_port}", f"{two.url}/v1", two, count=2)
    used = [
        {server_of(gateway, model="m", messages=[{"content": f"{user} " * 3000}, {"content": "?" * n}]) for n in (1, 2)}
        for user in range(30)
    ]
    assert {len(servers) for servers in used} == {1}
    assert set.union(*used) == {"one", "two"}
    assert gateway.output().count("is listed more than once") == 1


def test_each_model_goes_to_its_own_servers_and_all_are_listed(fleet):
    gateway = serve_llms(fleet, fleet.server("one", ["m"]), fleet.server("two", ["other"]), count=2)
    eventually(lambda: [card["id"] for card in get(gateway, "/v1/models").json()["data"]] == ["m", "other"])
    assert {(model, server_of(gateway, model=model)) for model in ["m", "other"] * 10} == {
        ("m", "one"),
        ("other", "two"),
    }


def test_servers_without_metrics_are_balanced_and_follow_the_file_of_urls(fleet):
    one, two = fleet.server("one"), fleet.server("two")
    file = fleet.folder / "urls"
    gateway = serve(fleet, f"--url-file={file}")
    assert post(gateway, "/predict").status_code == 503
    eventually(lambda: "cannot read" in gateway.output())
    file.write_text(f"{one.url}\n{two.url}\n127.0.0.1:{free_port()}\n")
    eventually(lambda: gateway.output().count("is up: HTTP server") == 2)
    for name in ("one", "two"):
        eventually(lambda name=name: post(gateway, "/predict").json().get("server") == name)
    file.write_text(two.url)
    eventually(lambda: f"{one.url} is no longer listed" in gateway.output())
    assert {server_of(gateway, path="/predict") for _ in range(20)} == {"two"}


def test_the_metrics_and_the_dashboard_are_at_the_gateways_url_unless_they_have_their_own(fleet):
    server = fleet.server("one")
    gateway = serve(fleet, server)
    assert "trimtab_gateway_servers" in get(gateway, "/metrics").text
    assert get(gateway, "/trimtab").headers["Content-Type"].startswith("text/html")
    port = free_port()
    gateway = serve(fleet, server, f"--metrics-listen=127.0.0.1:{port}")
    assert get(gateway, "/metrics").json()["server"] == "one"
    eventually(lambda: f"http://127.0.0.1:{port}/trimtab/" in gateway.output())


def test_the_main_port_says_where_the_dashboard_has_moved_and_counts_no_request(fleet):
    port = free_port()
    gateway = serve(fleet, fleet.server("one"), f"--metrics-listen=127.0.0.1:{port}")
    for path in ("/trimtab", "/trimtab/", "/trimtab/services"):
        response = get(gateway, path)
        assert (response.status_code, response.text) == (404, DASHBOARD_MOVED)
    (service,) = requests.get(f"http://127.0.0.1:{port}/trimtab/services", timeout=PATIENCE_SECONDS).json()["services"]
    assert service["totals"] == {"requests": 0, "failed": 0, "refused": 0}


def test_instances_that_share_redis_keep_one_concurrency_limit(fleet):
    policy = fleet.folder / "policy.yaml"
    policy.write_text(
        "{apiVersion: trimtab/v1, kind: LoadPolicy, metadata: {name: team}, spec: {signals: {preset: fastapi},"
        " instances: {selector: {job: a}, endpoint: 'http://{pod_ip}:80'},"
        " routing: {}, concurrency: {perInstance: 2}, admission: {maxWait: 5m}}}"
    )
    flags = [f"--policy={policy}", f"--redis-url={fleet.redis_server.url}", "--redis-timeout-seconds=60"]
    server = fleet.server("one")
    gateways = [serve(fleet, server, *flags) for _ in range(2)]
    fleet.metrics_ports = {gateway: f"{gateway.port}/metrics" for gateway in gateways}
    eventually(lambda: all("is up" in gateway.output() for gateway in gateways))
    fleet.gate.clear()
    with ThreadPoolExecutor(6) as threads:
        answers = [threads.submit(post, gateway, "/predict") for gateway in gateways * 3]
        eventually(lambda: fleet.running == 2)
        fleet.await_waiting(4, *gateways)
        fleet.gate.set()
        assert [answer.result().status_code for answer in answers] == [200] * 6
    assert fleet.most_running == 2
    assert "ranking" not in gateways[0].output()


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT], ids=lambda number: number.name)
def test_a_signal_to_the_process_group_lets_a_stream_finish_and_leaves_nothing_behind(fleet, number, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(fleet.folder))
    server = fleet.server("one", ["m"])
    gateway = serve_llms(fleet, server, count=1)
    envoy = gateway.envoy_pid()
    config = Path(Path(f"/proc/{envoy}/cmdline").read_text().split("\0")[2])
    url = f"{gateway.url}/v1/chat/completions"
    with requests.post(url, json={"model": "m", "stream": True}, stream=True, timeout=PATIENCE_SECONDS) as stream:
        previous = signal.getsignal(number)
        os.killpg(
            gateway.process.pid, signal.SIGTERM if previous is signal.SIG_IGN else number
        )  # as in a background job
        eventually(lambda: "waiting for responses" in gateway.output())
        eventually(lambda: not is_listening(gateway.port))
        server.first_tokens.release()
        assert stream.text.endswith("data: [DONE]\n\n")
    assert gateway.process.wait(PATIENCE_SECONDS) == 0
    assert not is_running(envoy)
    assert not config.parent.exists()
    assert "Traceback" not in gateway.output()


def test_a_second_signal_does_not_wait_for_a_stream(fleet):
    gateway = serve_llms(fleet, fleet.server("one", ["m"]), count=1)
    envoy = gateway.envoy_pid()
    url = f"{gateway.url}/v1/chat/completions"
    with requests.post(url, json={"model": "m", "stream": True}, stream=True, timeout=PATIENCE_SECONDS):
        gateway.process.signal(signal.SIGTERM)
        eventually(lambda: "waiting for responses" in gateway.output())
        gateway.process.signal(signal.SIGTERM)
        assert gateway.process.wait(PATIENCE_SECONDS / 2) == 0
    assert not is_running(envoy)


def test_envoy_is_restarted_after_a_crash_and_ends_with_a_killed_parent(fleet, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(fleet.folder))
    gateway = serve(fleet, fleet.server("one"))
    os.kill(gateway.envoy_pid(), signal.SIGKILL)
    eventually(lambda: "Envoy is running again" in gateway.output())
    assert gateway.output().count("Envoy was ended by signal 9") == 1
    assert server_of(gateway) == "one"
    envoy = gateway.envoy_pid()
    gateway.process.signal(signal.SIGKILL)
    eventually(lambda: not is_running(envoy))


def test_an_envoy_that_rejects_the_configuration_gives_one_line(fleet):
    envoy = fleet.folder / "old-envoy"
    envoy.write_text("#!/bin/sh\necho starting\necho 'unknown field: allow_paths' >&2\nexit 1\n")
    envoy.chmod(0o755)
    command = [*TRIMTAB, "serve", fleet.server("one").url, "--listen=0", f"--envoy={envoy}", "--log-level=error"]
    result = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_SECONDS, check=False)
    assert (result.returncode, result.stdout, result.stderr.count("\n")) == (1, "", 1)
    assert "old-envoy exited with status 1 at its start: unknown field: allow_paths" in result.stderr
