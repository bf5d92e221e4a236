"""The Kubernetes client: requests, credentials, error messages and response limits."""

import datetime as dt
import gzip
import json
import time
from contextlib import closing

import pytest
from kubernetes.config import incluster_config as loader
from support.eventually import PATIENCE_SECONDS
from support.scripted_api import Answer, field_conflict, refusal

from trimtab_common.deadline import Deadline
from trimtab_common.errors import (
    ConfigError,
    Conflict,
    Denied,
    NotFound,
    Rejected,
    Throttled,
    TimedOut,
    Unreachable,
)
from trimtab_common.kubernetes.client import FieldConflict, KubeApi, resource_path
from trimtab_common.settings import Settings
from trimtab_controller.model.snapshot import Known
from trimtab_controller.observe.kubernetes.reader import read_pods

pytestmark = pytest.mark.integration

PATH = resource_path("autoscaling/v2", "horizontalpodautoscalers", "models", "hpa")


def kubeconfig(tmp_path, url, *, user=None):
    path = tmp_path / "kubeconfig"
    path.write_text(
        json.dumps(
            {
                "apiVersion": "v1",
                "kind": "Config",
                "current-context": "c",
                "contexts": [{"name": "c", "context": {"cluster": "k", "user": "u"}}],
                "clusters": [{"name": "k", "cluster": {"server": url}}],
                "users": [{"name": "u", "user": user or {"token": "a-secret-token"}}],
            }
        )
    )
    return str(path)


@pytest.fixture
def kube(api, tmp_path):
    client = KubeApi.connect(
        Settings(
            kubernetes="kubeconfig",
            kubeconfig=kubeconfig(tmp_path, api.url),
            kubernetes_timeout_seconds=PATIENCE_SECONDS,
        )
    )
    yield client
    client.close()


def soon():
    return Deadline.after(PATIENCE_SECONDS)


def test_a_get_carries_the_credentials_and_gives_raw_json(kube, api):
    api.script.append(Answer(200, {"spec": {"unknownToUs": [1]}}))
    assert kube.get(PATH, query={"labelSelector": "a=b"}, deadline=soon()) == {"spec": {"unknownToUs": [1]}}
    sent = api.requests[0]
    assert (sent.method, sent.path, sent.query) == ("GET", PATH, {"labelSelector": "a=b"})
    assert sent.headers["Authorization"] == "Bearer a-secret-token"


@pytest.mark.parametrize(
    ("call", "method", "content_type", "query"),
    [
        pytest.param(
            lambda k: k.create(PATH, {"a": None}, deadline=soon()), "POST", "application/json", {}, id="create"
        ),
        pytest.param(
            lambda k: k.replace(PATH, {"a": None}, deadline=soon()), "PUT", "application/json", {}, id="replace"
        ),
        pytest.param(
            lambda k: k.apply(PATH, {"a": None}, deadline=soon()),
            "PATCH",
            "application/apply-patch+yaml",
            {"fieldManager": "trimtab", "fieldValidation": "Strict", "force": "false"},
            id="apply",
        ),
        pytest.param(
            lambda k: k.apply(PATH, {"a": None}, force=True, field_manager="x", deadline=soon()),
            "PATCH",
            "application/apply-patch+yaml",
            {"fieldManager": "x", "fieldValidation": "Strict", "force": "true"},
            id="apply-forced",
        ),
    ],
)
def test_a_body_keeps_its_nulls_and_its_type(kube, api, call, method, content_type, query):
    api.script.append(Answer(200, {"kind": "x"}))
    assert call(kube) == {"kind": "x"}
    sent = api.requests[0]
    assert (sent.method, sent.headers["Content-Type"], sent.query, sent.body) == (
        method,
        content_type,
        query,
        {"a": None},
    )


def test_json_patch_and_delete_are_sent_correctly(kube, api):
    api.script.extend([Answer(200, {}), Answer(200, {})])
    kube.patch_json(PATH, [{"op": "test", "path": "/a", "value": 1}], deadline=soon())
    kube.delete(PATH, deadline=soon())
    assert api.requests[0].body == [{"op": "test", "path": "/a", "value": 1}]
    assert [request.method for request in api.requests] == ["PATCH", "DELETE"]


@pytest.mark.parametrize(
    ("status", "error"),
    [
        (400, Rejected),
        (401, Denied),
        (403, Denied),
        (404, NotFound),
        (405, Rejected),
        (409, Conflict),
        (410, Rejected),
        (422, Rejected),
        (429, Throttled),
        (500, Unreachable),
        (503, Unreachable),
        (504, TimedOut),
        (302, Unreachable),
    ],
)
def test_api_error_becomes_one_line_with_the_servers_message(kube, api, status, error):
    api.script.append(refusal(status, "the server's\n own words", headers={"Retry-After": "600", "Location": "/"}))
    with pytest.raises(error) as raised:
        kube.get(PATH, deadline=soon())
    assert type(raised.value) is error
    assert raised.value.message == f"GET {PATH}: {status} the server's own words"
    assert len(api.requests) == 1


def test_api_error_without_a_status_object_reports_its_code(kube, api):
    api.script.append(Answer(503, b"<html>upstream</html>"))
    with pytest.raises(Unreachable, match="503 Service Unavailable"):
        kube.get(PATH, deadline=soon())


def test_a_field_conflict_names_the_managers(kube, api):
    api.script.append(field_conflict("kubectl-client-side-apply", "argocd-controller", "argocd-controller"))
    with pytest.raises(FieldConflict) as raised:
        kube.apply(PATH, {}, deadline=soon())
    assert raised.value.managers == ("kubectl-client-side-apply", "argocd-controller")
    assert raised.value.fields == (".spec.minReplicas",)


@pytest.mark.realtime
def test_slow_api_response_is_cut_off_on_time_by_the_system_clock(api, tmp_path):
    settings = Settings(
        kubernetes="kubeconfig", kubeconfig=kubeconfig(tmp_path, api.url), kubernetes_timeout_seconds=0.5
    )
    api.script.append(Answer(how="drip_body"))
    with closing(KubeApi.connect(settings)) as client:
        started = time.monotonic()
        with pytest.raises(TimedOut, match=r"no answer within 0\.5 s"):
            client.get(PATH, deadline=soon())
        assert 0.5 <= time.monotonic() - started < 1.0


@pytest.mark.parametrize(
    ("answer", "words"),
    [
        pytest.param(Answer(how="close"), "closed connection|aborted", id="closes"),
        pytest.param(Answer(200, b"not json"), "not a JSON object", id="rubbish"),
        pytest.param(Answer(200, b"[1]"), "not a JSON object", id="array"),
        pytest.param(Answer(200, b"[" * 100_000), "not a JSON object", id="deep"),
    ],
)
def test_malformed_response_raises_unreachable(kube, api, answer, words):
    api.script.append(answer)
    with pytest.raises(Unreachable, match=words):
        kube.get(PATH, deadline=soon())
    assert len(api.requests) == 1


def test_compressed_response_is_not_decompressed(kube, api):
    api.script.append(Answer(200, gzip.compress(b"{}"), {"Content-Encoding": "gzip"}))
    with pytest.raises(Rejected, match=r"compressed \(gzip\); turn compression off"):
        kube.get(PATH, deadline=soon())


def test_a_body_over_the_limit_is_not_read_to_its_end(kube, api, monkeypatch):
    monkeypatch.setattr("trimtab_common.kubernetes.client.BODY_LIMIT_BYTES", 1 << 20)
    api.script.append(Answer(200, b" " * (3 << 20)))
    with pytest.raises(Rejected, match="larger than 1 MiB"):
        kube.get(PATH, deadline=soon())


def test_namespace_with_too_many_pods_does_not_affect_the_others(kube, api, monkeypatch):
    monkeypatch.setattr("trimtab_common.kubernetes.client.BODY_LIMIT_BYTES", 1 << 10)
    api.handler = lambda request: Answer(200, {"items": [], "more": " " * (2000 if "/large/" in request.path else 1)})
    pods = read_pods(kube, ["large", "small"], {"app": "a"}, soon())
    assert pods["small"] == Known(())
    assert "namespaces/large/pods: the answer is larger than" in pods["large"].reason


def test_refused_connection_raises_unreachable_with_one_line(kube, api):
    api.close()
    with pytest.raises(Unreachable, match="connection refused") as raised:
        kube.get(PATH, deadline=soon())
    assert "\n" not in str(raised.value)
    assert "0x" not in str(raised.value)


def test_rotated_token_file_is_reread(tmp_path, monkeypatch):
    token = tmp_path / "token"
    token.write_text("first\n")
    (tmp_path / "ca.crt").write_text("x")
    monkeypatch.setattr("trimtab_common.kubernetes.client.SERVICE_ACCOUNT_TOKEN", str(token))
    monkeypatch.setattr(loader, "SERVICE_TOKEN_FILENAME", str(token))
    monkeypatch.setattr(loader, "SERVICE_CERT_FILENAME", str(tmp_path / "ca.crt"))
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    monkeypatch.setenv("KUBERNETES_SERVICE_PORT", "1")
    client = KubeApi.connect(Settings(kubernetes="auto"))
    assert client._headers(None)["Authorization"] == "bearer first"
    token.write_text("second\n")
    later = dt.datetime.now() + dt.timedelta(minutes=2)  # noqa: DTZ005 - as the loader counts
    clock = type("Clock", (dt.datetime,), {"now": classmethod(lambda _cls: later)})
    monkeypatch.setattr(loader.datetime, "datetime", clock)
    assert client._headers(None)["Authorization"] == "bearer second"
    token.write_text("")
    later += dt.timedelta(minutes=2)
    with pytest.raises(Denied, match="Token file exists but empty"):
        client._headers(None)
    client.close()


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        pytest.param({"kubernetes": "auto"}, "--kubernetes off", id="auto"),
        pytest.param(
            {"kubernetes": "in-cluster"}, "--kubernetes in-cluster: .* service account token", id="in-cluster"
        ),
        pytest.param({"kubernetes": "kubeconfig"}, "--kubernetes kubeconfig: .* give --kubeconfig", id="kubeconfig"),
        pytest.param({"kubeconfig": "/nowhere/kubeconfig"}, "--kubeconfig /nowhere/kubeconfig: ", id="named-file"),
    ],
)
def test_missing_credentials_are_a_one_line_error(monkeypatch, settings, words):
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    monkeypatch.setattr("kubernetes.config.kube_config.KUBE_CONFIG_DEFAULT_LOCATION", "/nowhere/config")
    with pytest.raises(ConfigError, match=words) as raised:
        KubeApi.connect(Settings(**settings))
    assert "\n" not in str(raised.value)


def test_no_client_is_created_when_kubernetes_is_off():
    assert KubeApi.connect(Settings(kubernetes="off")) is None
