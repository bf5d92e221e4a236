"""TLS, API keys and SIGHUP, with a real Envoy in front of a stand-in server."""

import json
import os
import pty
import signal
import socket
import ssl
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from threading import Event

import grpc
import pytest
import requests
from integration.gateway.model_fleet import Fleet, Handler, get, post
from support.browser import shown, text_of
from support.eventually import PATIENCE_SECONDS, eventually

from lab.cluster.certificates import Authority
from lab.serve import READY_LINE, TRIMTAB, Serve

RED = "sk-secret-red"
CHAT = "/v1/chat/completions"
PREFLIGHT = ("Origin: https://app.example", "Access-Control-Request-Method: POST")
UPGRADE = ("Connection: upgrade", "Upgrade: websocket")
both_protocols = pytest.mark.parametrize("protocol", ["1.1", "2"])


class Echo(Handler):
    def do_OPTIONS(self):  # noqa: N802 - named by http.server
        self.reply(200, {})

    def reply(self, status, document):
        super().reply(status, {**document, "headers": {name.lower(): value for name, value in self.headers.items()}})


class Edge:
    """A gateway whose files are laid out like a mounted Secret."""

    def __init__(self, fleet):
        self.fleet = fleet
        self.folder = folder = fleet.folder
        self.authority = Authority.create(folder, "ca")
        self.ca = str(folder / "ca.crt")
        (folder / "..data").symlink_to(self.new_version("first"))
        flags = ["--log-level=debug"]
        for flag, name in (("api-keys-file", "keys"), ("tls-cert", "tls.crt"), ("tls-key", "tls.key")):
            (folder / name).symlink_to(f"..data/{name}")
            flags.append(f"--{flag}={folder / name}")
        self.server = fleet.server("one", ["m"], Echo)
        self.gateway = fleet.enter_context(Serve(folder / "log", self.server.url, *flags))
        self.url = f"https://127.0.0.1:{self.gateway.port}"
        eventually(lambda: "is up: OpenAI" in self.gateway.output() and self.chat().ok)

    def new_version(self, name):
        (self.folder / name).mkdir()
        self.authority.issue(f"{name}/tls", name, hosts=("127.0.0.1",))
        (self.folder / name / "keys").write_text(f"red {RED} admin\nblue sk-secret-{name}\n")
        return self.folder / name

    def chat(self, key=RED, stream=False):
        options = {"headers": {"x-api-key": key}, "verify": self.ca, "timeout": PATIENCE_SECONDS}
        return requests.post(self.url + CHAT, json={"model": "m", "stream": stream}, stream=stream, **options)

    def curl(self, request, *headers, protocol="1.1", flags=()):
        """Send a request's target as it is, and return the status and the body."""
        method, target = request.split()
        command = ["curl", "-sS", f"--http{protocol}", "--cacert", self.ca, "-X", method, "--request-target", target]
        command += [*(f"-H{header}" for header in headers), *flags, "-w", " %{http_version} %{http_code}", self.url]
        output = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_SECONDS, check=True).stdout
        body, version, status = output.rsplit(" ", 2)
        assert version == protocol
        return int(status), body

    def certificate_name(self):
        with (
            socket.create_connection(("127.0.0.1", self.gateway.port), PATIENCE_SECONDS) as plain,
            ssl.create_default_context(cafile=self.ca).wrap_socket(plain, server_hostname="127.0.0.1") as client,
        ):
            return client.getpeercert()["subject"][0][0][1]


@contextmanager
def awaiting_log(gateway, *texts):
    start = len(gateway.output())
    yield
    eventually(lambda: all(text in gateway.output()[start:] for text in texts), describe=gateway.output)


@pytest.fixture(scope="module")
def edge(tmp_path_factory):
    with Fleet(tmp_path_factory.mktemp("edge")) as fleet:
        edge = Edge(fleet)
        yield edge
        assert f"{READY_LINE} {edge.url}" in edge.gateway.output()
        assert "Traceback" not in edge.gateway.output()
        assert "sk-secret" not in edge.gateway.output()


@both_protocols
@pytest.mark.parametrize("header", ["Authorization: Bearer", "Authorization: bearer ", "X-Api-Key:", "Api-Key:"])
def test_a_server_gets_the_tenant_of_the_key_and_not_the_key(edge, header, protocol):
    claims = ("X-Trimtab-Tenant: blue", "X-Trimtab-Tenant: green")
    status, body = edge.curl("POST /invocations", f"{header} {RED}", *claims, protocol=protocol)
    assert (status, json.loads(body)["headers"]["x-trimtab-tenant"]) == (200, "red")
    assert RED not in body


HEALTH_SPELLINGS = ("/health/", "/healthz", "//health", "/%68ealth", "/health/../sleep", "/health;/x", "/x?/health")
REFUSED = [
    *((f"GET {path}",) for path in ("/v1/models", "/metrics", "/trimtab/", "/trimtab/services", *HEALTH_SPELLINGS)),
    *((f"POST {CHAT}", f"Authorization: Bearer {key}") for key in ("", "red", RED[:-1], f"{RED}x", RED.upper())),
    ("POST /invocations", "X-Trimtab-Tenant: red"),
    ("POST /health",),
    (f"POST {CHAT}", *PREFLIGHT),
    *((f"OPTIONS {CHAT}", header) for header in PREFLIGHT),
]


@both_protocols
@pytest.mark.parametrize("lines", REFUSED, ids=", ".join)
def test_a_request_without_a_valid_key_gets_a_json_error(edge, lines, protocol):
    status, body = edge.curl(*lines, protocol=protocol)
    assert (status, json.loads(body)["error"]["code"]) == (401, "invalid_api_key")


@both_protocols
@pytest.mark.parametrize("lines", [("GET /health?x",), (f"OPTIONS {CHAT}", *PREFLIGHT)], ids=["health", "preflight"])
def test_an_exempt_request_can_have_no_tenant_body_or_upgrade(edge, lines, protocol):
    status, body = edge.curl(*lines, "X-Trimtab-Tenant: red", f"X-Api-Key: {RED}", protocol=protocol)
    assert status == 200
    assert "x-trimtab-tenant" not in body
    assert RED not in body
    assert edge.curl(*lines, flags=["-d{}"])[0] == 401
    assert edge.curl(*lines, "Transfer-Encoding: chunked", protocol=protocol, flags=["-d{}"])[0] == 401
    assert edge.curl(*lines, *UPGRADE)[0] == 401


@pytest.mark.parametrize(("path", "is_read_only"), [("/trimtab/services", True), ("/metrics", True), (CHAT, False)])
def test_a_browser_can_read_the_error_and_use_a_password_only_for_the_status_pages(edge, path, is_read_only):
    refusal = requests.get(edge.url + path, verify=edge.ca, timeout=PATIENCE_SECONDS)
    assert refusal.headers["content-type"] == "application/json"
    assert refusal.headers["access-control-allow-origin"] == "*"
    assert ("Basic" in refusal.headers["www-authenticate"]) == is_read_only
    for user in ("", "a", "me"):
        status, body = edge.curl(f"GET {path}", flags=[f"-u{user}:{RED}"])
        assert status == (200 if is_read_only else 401)
        assert "sk-secret" not in body


@pytest.mark.parametrize("method", ["rename", "in-place", "symlink"])
def test_rotating_keys_and_the_certificate_under_load_cuts_no_stream(edge, method):
    def send_until_rotated():
        while not rotated.wait(0.02):
            assert edge.chat().status_code == 200

    rotated = Event()
    data = edge.folder / "..data"
    old_key = (data / "keys").read_text().split()[-1]
    version = edge.new_version(method)
    with edge.chat(old_key, stream=True) as stream, ThreadPoolExecutor() as pool, ExitStack() as stack:
        stack.callback(rotated.set)
        load = pool.submit(send_until_rotated)
        if method == "symlink":
            (edge.folder / "..next").symlink_to(version)
            (edge.folder / "..next").replace(data)
        for file in list(version.iterdir()):
            if method == "rename":
                file.replace(data / file.name)
            elif method == "in-place":
                (data / file.name).write_bytes(file.read_bytes())
        eventually(lambda: edge.certificate_name() == method and edge.chat(f"sk-secret-{method}").ok)
        eventually(lambda: edge.chat(old_key).status_code == 401)
        edge.server.first_tokens.release()
        assert stream.text.endswith("data: [DONE]\n\n")
    load.result()


def test_a_truncated_key_and_a_mismatched_pair_leave_the_last_files_in_use(edge):
    name = edge.certificate_name()
    broken = {"keys": "red sk-secret", "tls.crt": (edge.new_version("mismatched") / "tls.crt").read_text()}
    with ExitStack() as stack:
        with awaiting_log(edge.gateway, "may be truncated", "key values mismatch"):
            for file, text in broken.items():
                path = edge.folder / file
                stack.callback(path.write_text, path.read_text())
                path.write_text(text)
        assert (edge.chat().status_code, edge.chat("sk-secret").status_code) == (200, 401)
        assert edge.certificate_name() == name


def test_a_browser_opens_the_dashboard_with_a_key_as_the_password(edge, tmp_path):
    with Serve(tmp_path / "log", edge.server.url, f"--api-keys-file={edge.folder / 'keys'}") as gateway:
        page, _ = shown(f"http://me:{RED}@127.0.0.1:{gateway.port}/trimtab/", tmp_path / "browser")
    assert str(edge.server.server_port) in text_of(page)


def test_sighup_rereads_the_policy_and_keeps_the_last_valid_one(edge, tmp_path):
    def write_policy(ttft):
        spec = {"signals": {"preset": "vllm"}, "instances": {"selector": {"job": "m"}}, "slo": {"ttft": ttft}}
        metadata = {"name": "m", "namespace": "models"}
        policy.write_text(
            json.dumps({"apiVersion": "trimtab/v1", "kind": "LoadPolicy", "metadata": metadata, "spec": spec})
        )

    def slo():
        services = requests.get(f"{gateway.url}/trimtab/services", timeout=PATIENCE_SECONDS).json()["services"]
        return str(services[0]["slo"])

    policy = tmp_path / "policy.yaml"
    write_policy("3s")
    with Serve(tmp_path / "log", edge.server.url, f"--policy={policy}") as gateway:
        eventually(lambda: "3" in slo())
        for ttft, logged in (("7s", "reloaded --policy"), ("soon", "the last valid policy stays")):
            write_policy(ttft)
            with awaiting_log(gateway, logged):
                gateway.process.signal(signal.SIGHUP)
            eventually(lambda: "7" in slo())


def test_in_a_terminal_sighup_reloads_and_closing_it_leaves_no_process(edge):
    terminal, device = pty.openpty()
    command = ["env", "--default-signal=HUP", "setsid", "--ctty", *TRIMTAB, "serve", edge.server.url, "--listen=0"]
    with subprocess.Popen(command, stdin=device, stdout=device, stderr=device) as process, ExitStack() as stack:
        stack.callback(process.kill)
        os.close(device)
        with os.fdopen(terminal) as screen:
            assert any(READY_LINE in line for line in screen)
            envoy = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().strip()
            process.send_signal(signal.SIGHUP)
            assert any("rereading the files" in line for line in screen)
        assert process.wait(PATIENCE_SECONDS) == 0
    assert not Path("/proc", envoy).exists()


def test_the_rendered_configuration_follows_the_keys_and_checks_them_after_the_picker_has_died(edge, tmp_path):
    def use_rendered(config):
        rendered = json.loads((tmp_path / "envoy" / "envoy.yaml").read_text())["static_resources"]["listeners"][0]
        config["static_resources"]["listeners"][0]["filter_chains"] = rendered["filter_chains"]

    def status(key):
        return post(gateway, headers={"x-api-key": key}, model="m").status_code

    keys = tmp_path / "keys"
    keys.write_text("red sk-secret-old\n")
    edge.fleet.publish("m", [edge.server])
    flags = (f"--api-keys-file={keys}", f"--envoy-dir={tmp_path / 'envoy'}")
    gateway = edge.fleet.gateway("models/m", *flags, change=use_rendered)
    keys.write_text(f"red {RED}\n")
    gateway.picker.signal(signal.SIGHUP)
    eventually(lambda: status(RED) == 200)
    gateway.picker.kill()
    assert [status(key) for key in (RED, "sk-secret-old", "")] == [200, 401, 401]
    assert get(gateway, "/v1/realtime", dict(line.split(": ") for line in UPGRADE)).status_code == 401
    with grpc.insecure_channel(f"127.0.0.1:{gateway.port}") as channel:
        call = channel.unary_unary("/inference.Model/Infer").future(b"", timeout=PATIENCE_SECONDS)
        assert call.code() is grpc.StatusCode.UNAUTHENTICATED
    for path in ("/config_dump", "/clusters", "/stats"):
        assert "sk-secret" not in requests.get(gateway.admin_url + path, timeout=PATIENCE_SECONDS).text
    assert "sk-secret" not in str(gateway.envoy.last_lines())
