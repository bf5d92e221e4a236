"""What each role of a key may do, through `trimtab serve` with a real Envoy."""

import gzip
import json
from contextlib import nullcontext
from pathlib import Path

import pytest
import requests
from integration.gateway.model_fleet import Fleet, Handler
from support.eventually import PATIENCE_SECONDS, eventually
from support.job_server import JobClient, error_of, jsonl

from lab.clients.key_roles import GATEWAY_REFUSALS, call, hung_picker, spellings
from lab.serve import Serve

pytestmark = pytest.mark.xdist_group("key-roles")
KEYS = {
    "app": "",
    "admin": "admin",
    "ops": "metrics high-priority",
    "viewer": "dashboard models=base-a",
    "limited": "models=base-a,tuned,http",
    "elsewhere": "models=base-a",
}
CHAT = "POST /v1/chat/completions"
FORM = {"Content-Type": "multipart/form-data; boundary=b"}


def key(name):
    return f"sk-{name}-5be1c07a9d3f42e68b10"


def form(*names):
    parts = [f"--b\r\nContent-Disposition: form-data; name={name}\r\n\r\n{model}\r\n" for name, model in names]
    return ("".join(parts) + "--b--\r\n").encode()


class Recorder(Handler):
    def do_POST(self):  # noqa: N802 - named by http.server
        self.server.fleet.seen.append((self.server.name, self.path, self.headers))
        super().do_POST()


def start(fleet, servers, *flags):
    fleet.seen = []
    lines = [f"{name} {key(name)} {grants}\n" for name, grants in KEYS.items()]
    (fleet.folder / "keys").write_text("".join(["version: 2\n", *lines]))
    urls = [fleet.server(name, models, Recorder).url for name, models in servers.items()]
    gateway = fleet.enter_context(
        Serve(fleet.folder / "log", *urls, f"--api-keys-file={fleet.folder / 'keys'}", *flags)
    )
    eventually(lambda: gateway.output().count("is up") == len(urls))
    gateway.seen = fleet.seen
    return gateway


@pytest.fixture(scope="module")
def mixed(tmp_path_factory):
    """An LLM with one model, one with a base model and two adapters, and a plain server."""
    with Fleet(tmp_path_factory.mktemp("roles")) as fleet:
        servers = {"a": ["base-a"], "b": ["base-b", "tuned", "secret"], "plain": None}
        gateway = start(fleet, servers, "--jobs", f"--state-dir={fleet.folder}")
        eventually(lambda: len(json.loads(call(gateway, key("app"), "GET /v1/models").body)["data"]) == 4)
        yield gateway


@pytest.mark.parametrize(
    ("name", "request_line", "headers", "status"),
    [
        pytest.param("app", CHAT, {}, 200, id="inference"),
        pytest.param("app", CHAT, {"X-Trimtab-Priority": " Low"}, 200, id="a lower priority"),
        pytest.param("app", CHAT, {"X-Trimtab-Priority": "+3"}, 403, id="a higher priority"),
        pytest.param("ops", CHAT, {"X-Trimtab-Priority": "high"}, 200, id="the grant for that"),
        pytest.param("app", "GET /metrics", {"X-Trimtab-Access": "metrics"}, 403, id="the metrics"),
        pytest.param("app", "GET /trimtab/services", {}, 403, id="the dashboard"),
        pytest.param("app", "GET /services/http/metrics", {}, 403, id="a server's metrics"),
        pytest.param("ops", "GET /trimtab/services", {}, 200, id="the grant for the metrics covers the dashboard"),
        pytest.param("viewer", "GET /trimtab/services", {}, 200, id="the grant for the dashboard"),
        pytest.param("viewer", "GET /metrics", {}, 403, id="it does not cover the metrics"),
        pytest.param("viewer", "GET /services/base-a/metrics", {}, 403, id="or those of its server"),
        pytest.param("viewer", "GET /trimtab/%2e%2e/metrics", {}, 403, id="or a path that leaves the dashboard"),
        pytest.param("viewer", "GET /trimtab/metrics", {}, 404, id="the dashboard has no metrics"),
        pytest.param("ops", "GET /metrics", {}, 200, id="the grant for the metrics"),
        pytest.param("ops", "POST /services/base-a/sleep", {}, 403, id="other grants are not admin"),
        pytest.param("admin", "POST /services/base-a/sleep", {}, 200, id="an administrator's command"),
        pytest.param("app", "POST /services/base-a/new_command", {}, 403, id="an unknown route of an LLM"),
        pytest.param("app", "POST /services/http/games/1/pause", {}, 200, id="any route of a plain server"),
        pytest.param("elsewhere", "POST /services/http/predict", {}, 403, id="a plain server outside its models"),
        pytest.param("app", "POST /services/http/v2/repository/models/m/unload", {}, 403, id="but for Triton's"),
    ],
)
def test_a_key_may_do_what_its_grants_say(mixed, name, request_line, headers, status):
    body = {"model": "base-a"} if request_line == CHAT else None
    assert call(mixed, key(name), request_line, body, headers).status == status


def test_a_browser_is_asked_for_another_password_after_an_applications_key(mixed):
    response = requests.get(f"{mixed.url}/trimtab/", auth=("", key("app")), timeout=PATIENCE_SECONDS)
    assert (response.status_code, response.headers["www-authenticate"]) == (401, 'Basic realm="Trimtab"')
    assert "needs the grant `dashboard`" in response.json()["error"]["message"]


def test_a_server_gets_the_plain_tenant_and_no_priority_of_its_own(mixed):
    call(mixed, key("limited"), CHAT, {"model": "base-a"}, {"X-Vllm-Priority": "-9"})
    headers = mixed.seen[-1][2]
    assert (headers["X-Trimtab-Tenant"], headers["X-Vllm-Priority"]) == ("limited", None)


@pytest.mark.parametrize("prefix", ["", "/services/base-b"])
def test_a_limited_key_lists_only_its_models(mixed, prefix):
    listed = json.loads(call(mixed, key("limited"), f"GET {prefix}/v1/models").body)["data"]
    assert sorted(each["id"] for each in listed) == ["base-a", "tuned"]
    assert call(mixed, key("limited"), f"GET {prefix}/v1/models/secret").status == 404


@pytest.mark.parametrize(
    ("request_line", "body", "headers", "is_served"),
    [
        pytest.param(CHAT, {"model": "tuned"}, {}, True, id="its adapter"),
        pytest.param("POST /services/base-b/v1/completions", {"model": "tuned"}, {}, True, id="by its service"),
        pytest.param("POST /v1/audio/transcriptions", form(('"model"', "tuned")), FORM, True, id="in a form"),
        pytest.param("POST /services/base-a/v1/completions", {}, {}, True, id="no name for a server's only model"),
        pytest.param("POST /services/http/predict", {}, {}, True, id="a plain service by its name"),
        pytest.param(CHAT, {"model": "secret"}, {"X-Trimtab-Models": "secret"}, False, id="another adapter"),
        pytest.param("POST /services/base-b/v1/completions", {}, {}, False, id="the server's default model"),
        pytest.param(CHAT, b'{"model": "secret", "model": "tuned"}', {}, False, id="two fields"),
        pytest.param(CHAT, b'{"model": "tuned", "M\\u004fDEL": "secret"}', {}, False, id="another case"),
        pytest.param(CHAT, b'{"model": "secret"} {"model": "tuned"}', {}, False, id="two documents"),
        pytest.param(CHAT, {"model": "tuned", "lora_path": "secret"}, {}, False, id="SGLang's adapter field"),
        pytest.param(f"{CHAT}?model=tuned", {"model": "secret"}, {}, False, id="an allowed name in the query"),
        pytest.param(f"{CHAT}?model=secret", {"model": "tuned"}, {}, False, id="another name in the query"),
        pytest.param(CHAT, {"a": {"model": "tuned"}, "b": "x" * 5_000_000, "model": "secret"}, {}, False, id="large"),
        pytest.param(
            f"{CHAT}?model=tuned", gzip.compress(b'{"model": "secret"}'), {"Content-Encoding": "gzip"}, False, id="gzip"
        ),
        pytest.param(
            "POST /v1/audio/transcriptions",
            form(('"model"', "tuned"), ("model", "secret")),
            FORM,
            False,
            id="two parts",
        ),
    ],
)
def test_a_limited_key_reaches_no_other_model(mixed, request_line, body, headers, is_served):
    count = len(mixed.seen)
    status = call(mixed, key("limited"), request_line, body, headers).status
    assert (status == 200, len(mixed.seen) - count) == (is_served, is_served)


def test_jobs_and_batches_have_the_rights_of_their_key(mixed):
    client = JobClient(mixed.url, {"X-Api-Key": key("limited")})
    assert client.result(client.submit("/v1/completions", json={"model": "tuned"})).json()["server"] == "b"
    count = len(mixed.seen)
    assert error_of(client.post("/v1/completions", json={"model": "secret"})) == (404, "model_not_found")
    assert error_of(client.post("/services/base-a/sleep")) == (403, "permission_denied")

    def run_batch(endpoint, *bodies):
        file = client.call("POST", "/v1/files", files={"file": jsonl(bodies, endpoint)}).json()["id"]
        batch = client.call("POST", "/v1/batches", json={"input_file_id": file, "endpoint": endpoint}).json()["id"]
        return eventually(
            lambda: (seen := client.status(f"/v1/batches/{batch}"))["status"] in ("completed", "failed") and seen
        )

    assert run_batch("/sleep", {"model": "base-a"})["errors"]["data"][0]["code"] == "permission_denied"
    counts = run_batch("/v1/completions", {"model": "tuned"}, {"model": "tuned", "Model": "secret"})["request_counts"]
    assert (counts["completed"], counts["failed"], len(mixed.seen) - count) == (1, 1, 1)


@pytest.mark.parametrize("has_picker", [True, False], ids=["with the picker", "without it"])
def test_no_spelling_of_a_command_reaches_an_llm_server(tmp_path, has_picker):
    with Fleet(tmp_path) as fleet:
        gateway = start(fleet, {"a": ["base-a", "secret"]})
        with nullcontext() if has_picker else hung_picker(gateway, key("limited")):
            for path in ("/sleep", "/v1/unload_lora_adapter", "/api/delete", "/slots/0", "/props", "/new/command"):
                for target in spellings(path, "base-a"):
                    reply = call(gateway, key("app"), f"POST {target}", {"model": "base-a"})
                    assert reply.code in GATEWAY_REFUSALS, target
            assert call(gateway, key("limited"), CHAT, {"model": "secret"}).code in (
                "model_not_found",
                "picker_unavailable",
            )
            assert gateway.seen == []
            assert call(gateway, key("app"), CHAT, {"model": "base-a"}).status == 200
            assert call(gateway, key("admin"), "POST /new/command").status == 200


def test_a_limited_key_is_checked_also_where_envoy_balances(tmp_path):
    with Fleet(tmp_path) as fleet:
        gateway = start(fleet, {"a": ["base-a", "secret"]}, "--balancer=envoy")
        statuses = [call(gateway, key("limited"), CHAT, {"model": name}).status for name in ("base-a", "secret")]
        assert (statuses, call(gateway, key("app"), CHAT, {"model": "secret"}).status) == ([200, 404], 200)


@pytest.mark.parametrize("balancer", ["picker", "envoy"])
def test_plain_servers_serve_an_applications_key_without_the_picker(tmp_path, balancer):
    with Fleet(tmp_path) as fleet:
        gateway = start(fleet, {"plain": None}, f"--balancer={balancer}")
        assert call(gateway, key("limited"), "POST /draw", {}).status == 200
        config = Path(Path(f"/proc/{gateway.envoy_pid()}/cmdline").read_text().split("\0")[2])
        eventually(lambda: "completions" not in config.with_name("picker_approval.json").read_text())
        with hung_picker(gateway, key("limited")):
            assert call(gateway, key("app"), "POST /draw", {}).status == 200
            assert call(gateway, key("app"), "POST /shutdown", {}).status == 403
