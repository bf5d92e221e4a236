"""`trimtab compare` as a process, with real Envoy and mock servers."""

import json
import os
import signal
import ssl
import subprocess
import threading
from contextlib import ExitStack
from pathlib import Path

import pytest
from support.eventually import PATIENCE_SECONDS, eventually
from support.pages import shown

from lab.cluster.certificates import write_certificates
from lab.mocks.mock_server import MockServer, Reply
from lab.serve import TRIMTAB

KEY = "sk-0123456789abcdef"
TOKEN = b'data: {"choices": [{"delta": {"content": "Hi"}}]}\n\n'
END = b'data: {"usage": {"prompt_tokens": 8, "prompt_tokens_details": {"cached_tokens": 2}}}\n\ndata: [DONE]\n\n'


def chat(call, ending=END):
    if call.path.endswith("/v1/models"):
        return Reply(b'{"object": "list", "data": [{"id": "m"}]}')
    return Reply(TOKEN + ending, content_type="text/event-stream") if call.method == "POST" else Reply(status=404)


def chat_with_key(call):
    given = call.headers["Authorization"]
    return chat(call) if given == f"Bearer {KEY}" else Reply(f"wrong key {given}".encode(), status=401)


class Site(ExitStack):
    def serve(self, respond):
        return [self.enter_context(MockServer(respond)).url for _ in range(2)]

    def start(self, *arguments, **variables):
        environment = os.environ | {"OPENAI_API_KEY": ""} | variables
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
        process = self.enter_context(subprocess.Popen([*TRIMTAB, "compare", *arguments], env=environment, **pipes))
        self.callback(process.kill)
        return process

    def run(self, *arguments, code=0, **variables):
        process = self.start("--duration=1s", *arguments, **variables)
        out, err = process.communicate(timeout=PATIENCE_SECONDS)
        assert process.returncode == code, err
        assert KEY not in out + err
        assert "Traceback" not in err
        return out, err


@pytest.fixture
def site():
    with Site() as site:
        yield site


def documented(index, urls):
    """The arguments of one of the page's commands, for these servers."""
    commands = [command for command in shown("docs/measure.md") if command.startswith("trimtab compare ")]
    return [*urls, *commands[index].split()[4:]]


def descendants(pid):
    children = map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split())
    return [each for child in children for each in (child, *descendants(child))]


def test_llm_servers_need_no_flag_and_the_environment_adds_only_the_key(site, tmp_path):
    connections = []
    bystander = site.enter_context(MockServer(chat))
    bystander.verify_request = lambda _socket, address: connections.append(address)
    variables = dict.fromkeys(["http_proxy", "HTTP_PROXY", "ALL_PROXY", "OTEL_EXPORTER_OTLP_ENDPOINT"], bystander.url)
    variables |= {"TRIMTAB_REDIS_URL": f"redis://{bystander.address}", "TRIMTAB_ACCESS_LOG": str(tmp_path / "log")}
    variables |= {"no_proxy": "", "NO_PROXY": "", "TMPDIR": str(tmp_path), "OPENAI_API_KEY": KEY}
    out, err = site.run(*documented(0, site.serve(chat_with_key)), **variables)
    assert err.startswith("Comparing Trimtab with least connections on 2 servers")
    assert out.count(" 0 / 0 ") == out.count("25% / 25%") == 4
    assert not connections
    assert not list(tmp_path.iterdir())


def test_https_servers_with_a_base_path_get_their_keys_on_both_sides(site, tmp_path):
    write_certificates(tmp_path)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "server.crt", tmp_path / "server.key")
    urls = []
    for _ in range(2):
        server = MockServer(lambda call: chat_with_key(call) if call.path.startswith("/llm/v1/") else Reply(status=404))
        server.socket = context.wrap_socket(server.socket, server_side=True)
        urls.append(f"https://{site.enter_context(server).address}/llm/v1")
    (tmp_path / "keys").write_text("".join(f"{url} {KEY}\n" for url in urls))
    flags = [f"--server-ca-file={tmp_path}/ca.crt", "--server-name=localhost", "--concurrency=1"]
    out, _ = site.run(",".join(urls), *flags, TRIMTAB_SERVER_KEYS_FILE=str(tmp_path / "keys"))
    assert out.count(" 0 / 0 ") == 4


def test_errors_inside_streams_and_cut_streams_are_failures_on_both_sides(site):
    def respond(call):
        if b'"system"' in call.body:
            return chat(call, b'data: {"error": "%s"}\n\n' % KEY.encode() + END)
        return chat(call, b"" if b'"assistant"' in call.body else END)

    out, _ = site.run(*site.serve(respond), "-o", "json", "--slo=latency=60s")
    chats, _, system, _ = json.loads(out)["workloads"]
    for side in ("trimtab", "direct"):
        assert chats[side]["failure_reasons"] == {"incomplete response": chats[side]["requests"] * 2 // 3}
        assert system[side]["failure_reasons"] == {"error in the response": system[side]["requests"]}


def test_a_plain_server_gets_each_line_once(site, tmp_path):
    numbers = []

    def respond(call):
        if call.path != "/embed":
            return Reply(status=404)
        numbers.append(json.loads(call.body)["n"])
        return Reply(b"[0.5]")

    lines = [json.dumps({"url": "/embed", "body": {"n": number}}) for number in range(34)]
    (tmp_path / "file").write_text("\r\n".join(lines), encoding="utf-8-sig")
    out, _ = site.run(*documented(1, site.serve(respond)), f"--requests={tmp_path}/file", "--duration=30", "-ojson")
    (row,) = json.loads(out)["workloads"]
    assert sorted(numbers) == list(range(34))
    assert (row["rounds"], row["trimtab"]["failures"], row["trimtab"]["mean_ttft_seconds"]) == (3, 0, None)


def test_a_server_that_dies_ends_the_run_with_the_earlier_rounds(site):
    is_dead = threading.Event()

    def die_in_the_third_workload(call):
        if b'"system"' in call.body:
            is_dead.set()
        return None if is_dead.is_set() else chat(call)

    healthy, dying = (site.enter_context(MockServer(respond)).url for respond in (chat, die_in_the_third_workload))
    out, err = site.run(healthy, dying, code=1)
    assert f"{dying} stopped responding" in err.splitlines()[-1]
    assert out.count(" 0 / 0 ") == 2
    assert "one system prompt" not in out


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_prints_the_finished_rounds_and_leaves_no_process(site, number):
    is_stuck = threading.Event()
    release = threading.Event()

    def respond(call):
        if b'"system"' in call.body and "X-Forwarded-Proto" in call.headers:
            is_stuck.set()
            release.wait(PATIENCE_SECONDS)
        return chat(call)

    process = site.start(*site.serve(respond), "--duration=1", "-ojson")
    site.callback(release.set)
    eventually(is_stuck.is_set)
    picker, envoy = descendants(process.pid)
    process.send_signal(number)
    out, err = process.communicate(timeout=PATIENCE_SECONDS)
    report = json.loads(out)
    assert (process.returncode, report["complete"]) == (130, False)
    assert [row["workload"] for row in report["workloads"]] == ["chats", "shared documents"]
    assert "Traceback" not in err
    assert not [pid for pid in (picker, envoy) if Path(f"/proc/{pid}").exists()]


@pytest.mark.parametrize(
    ("respond", "flags", "code", "message"),
    [
        (lambda _: None, [], 1, "is unreachable"),
        (chat_with_key, [], 1, "needs an API key"),
        (lambda call: chat_with_key(call) if call.body else chat(call), [], 1, "needs an API key"),
        (lambda call: Reply(status=404) if call.body else chat(call), ["--model=x"], 1, "chat with x (status 404)"),
        (lambda _: Reply(status=302, headers={"Location": "/login"}), [], 1, "no models at /v1/models (status 302)"),
        (chat, ["--slo=fast"], 2, "trimtab: --slo 'fast'"),
    ],
)
def test_a_problem_gets_one_error_before_any_round(site, respond, flags, code, message):
    out, err = site.run(*site.serve(respond), *flags, code=code)
    assert message in err.splitlines()[-1]
    assert (out, err.count("trimtab: ")) == ("", 1)
    assert "warm-up" not in err
