"""Envoy balances by itself where any server gives a right answer: on request, or while the picker is overloaded."""

import json
import socket
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack
from types import SimpleNamespace

import pytest
import requests
from integration.gateway.model_fleet import NAMESPACE, Fleet, Handler, be_patient, post
from support.eventually import PATIENCE_SECONDS, eventually

from lab import gateway as lab_gateway
from lab.ports import free_port
from lab.serve import Serve
from trimtab.contract import Admission, Endpoint, GatewaySettings, Keys, ranking_document

ENVOY = GatewaySettings(balancer="envoy")
BACKLOG = 600


class Telling(Handler):
    """Says in each response whether the picker has chosen this server."""

    def reply(self, status, document):
        super().reply(status, document | {"is_picked": "x-gateway-destination-endpoint" in self.headers})


def start_gateway(fleet, *more_flags):
    """Run a gateway for the namespace, whose Envoy has the configuration that the picker has written."""
    folder = fleet.folder / "rendered"

    def use_rendered(config):
        rendered = json.loads((folder / "envoy.yaml").read_text())
        rendered["admin"] = config["admin"]
        own, resources = config["static_resources"], rendered["static_resources"]
        resources["listeners"][0]["address"] = own["listeners"][0]["address"]
        resources["clusters"][1] = own["clusters"][1]
        be_patient(config)
        config.update(rendered)

    flags = [f"--envoy-dir={folder}", f"--envoy-config={lab_gateway.CONFIG}", *more_flags]
    return fleet.gateway(f"--namespace={NAMESPACE}", *flags, change=use_rendered)


def is_picked(gateway, path, headers=None, **body):
    return post(gateway, path, headers, **body).json().get("is_picked", True)


@pytest.fixture(scope="module")
def scene(tmp_path_factory):
    with Fleet(tmp_path_factory.mktemp("direct")) as fleet:
        web = [fleet.server(f"web{n}", handler=Telling) for n in (1, 2)]
        fleet.publish("web", web, settings=ENVOY)
        llms = [fleet.server(f"llm{n}", ["m"], Telling) for n in (1, 2)]
        fleet.publish("llm", llms, settings=GatewaySettings(llm=True, balancer="envoy"))
        fleet.publish("other", [fleet.server("other1", handler=Telling)])
        gateway = start_gateway(fleet)
        eventually(lambda: not is_picked(gateway, "/services/web/predict"))
        eventually(lambda: not is_picked(gateway, "/services/llm/v1/completions"))
        yield SimpleNamespace(fleet=fleet, gateway=gateway, web=web)


@pytest.mark.parametrize(
    ("path", "headers", "size", "service", "picked"),
    [
        ("/services/web/predict?a=1", {}, 1, "web", False),
        ("/services/models/web/predict", {}, 3_000_000, "web", False),
        ("/predict", {"X-Trimtab-Service": "Web"}, 20_000, "web", False),
        ("/v1/chat/completions", {"X-Trimtab-Service": "models/llm"}, 1, "llm", False),
        ("/services/other/predict", {"X-Trimtab-Service": "web"}, 200_000, "other", True),
        ("/services/web/predict", {"X-Session-Id": "s"}, 1, "web", True),
        ("/services/llm/v1/completions", {"X-Trimtab-Priority": "low"}, 1, "llm", True),
        ("/services/llm/v1/responses", {}, 1, "llm", True),
        ("/v1/chat/completions", {}, 1, "llm", True),
    ],
)
def test_a_request_skips_the_picker_only_if_any_server_can_answer_it(scene, path, headers, size, service, picked):
    replies = [post(scene.gateway, path, headers, model="m", prompt="x" * size).json() for _ in range(6)]
    assert {(reply["server"][:-1], reply["is_picked"]) for reply in replies} == {(service, picked)}
    assert all(path.endswith(reply["path"]) and "services" not in reply["path"] for reply in replies)


def test_a_fleet_command_is_still_refused(scene):
    assert post(scene.gateway, "/services/llm/sleep").json()["error"]["code"] == "fleet_command"


def test_envoy_follows_the_weights(scene):
    rows = [Endpoint(s.url, s.url, 1, weight, "serving") for s, weight in zip(scene.web, (0.9, 0.1), strict=True)]
    keys = Keys(f"{NAMESPACE}/web")
    timing = {"seq": 100, "published_at": time.time(), "valid_for": 3600}
    document = ranking_document(policy=keys.policy, endpoints=rows, limit=None, panic=False, settings=ENVOY, **timing)
    scene.fleet.redis.set(keys.ranking, document)
    scene.fleet.redis.publish(keys.changed, 100)
    eventually(lambda: "::weight::10\n" in requests.get(f"{scene.gateway.admin_url}/clusters", timeout=9).text)

    def count_requests_to_web2():
        return Counter(post(scene.gateway, "/services/web/x").json()["server"] for _ in range(55))["web2"]

    eventually(lambda: 1 <= count_requests_to_web2() <= 10)


def test_serve_checks_keys_logs_requests_and_ejects_a_server_that_fails_quickly(tmp_path):
    (tmp_path / "keys").write_text("team: 0123456789abcdef0123456789abcdef\n")
    key = {"Authorization": "Bearer 0123456789abcdef0123456789abcdef"}
    with Fleet(tmp_path) as fleet:
        servers = [fleet.server(f"s{n}", handler=Telling) for n in range(4)]
        flags = ["--balancer=envoy", "--envoy-workers=3", "--server-header", f"--api-keys-file={tmp_path / 'keys'}"]
        flags += [f"--access-log={tmp_path / 'access'}", f"--metrics-listen=127.0.0.1:{free_port()}"]
        gateway = fleet.enter_context(Serve(tmp_path / "log", *flags, *(server.url for server in servers)))
        eventually(lambda: not is_picked(gateway, "/predict", key))
        assert post(gateway, "/predict").status_code == 401
        assert "127.0.0.1" in post(gateway, "/logged", key).headers["x-trimtab-server"]
        eventually(lambda: '"/logged"' in (tmp_path / "access").read_text())
        assert "balancer   Envoy sends" in gateway.output()
        servers[0].status = 500
        assert 0 < sum(not post(gateway, "/predict", key).ok for _ in range(200)) <= 10


@pytest.mark.realtime
def test_an_overloaded_picker_steps_aside_and_keeps_limits_cold_starts_and_large_uploads(tmp_path, monkeypatch):
    monkeypatch.delenv("PYTHONPATH")
    with Fleet(tmp_path) as fleet, ExitStack() as clients:
        fleet.publish("web", [fleet.server("web", handler=Telling)])
        admission = Admission(max_wait_seconds=PATIENCE_SECONDS, queue="jobs")
        fleet.publish("limited", [fleet.server("limited", handler=Telling)], limit=1, admission=admission)
        fleet.publish("cold", [], asleep=True, wake_seconds=PATIENCE_SECONDS)
        gateway = start_gateway(fleet)
        eventually(lambda: post(gateway, "/services/web/x").ok and post(gateway, "/services/limited/x").ok)
        pool = clients.enter_context(ThreadPoolExecutor())
        held = [pool.submit(post, gateway, "/services/cold/x")]
        eventually(lambda: fleet.redis.get(Keys(f"{NAMESPACE}/cold").wanted))

        gateway.picker.pause()
        for _ in range(BACKLOG):
            client = clients.enter_context(socket.create_connection(("127.0.0.1", gateway.port)))
            client.sendall(b"POST /services/web/x HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n")
        time.sleep(0.5)
        gateway.picker.resume()
        eventually(lambda: "the picker is overloaded" in "".join(gateway.picker.last_lines()))
        gateway.picker.pause()
        try:
            held.append(pool.submit(post, gateway, "/services/cold/x"))
            assert not is_picked(gateway, "/services/web/x")
            assert requests.get(f"{gateway.url}/services/web/x", timeout=PATIENCE_SECONDS).ok
            for path, size in (("limited", 1), ("web", 2_000_000)):
                with pytest.raises(requests.Timeout):
                    requests.post(f"{gateway.url}/services/{path}/x", b"x" * size, timeout=0.5)
        finally:
            gateway.picker.resume()
        assert not wait(held, timeout=0.5).done
        fleet.publish("cold", [fleet.server("cold", handler=Telling)])
        assert [reply.result().json()["server"] for reply in held] == ["cold", "cold"]
        assert fleet.metric(gateway, "overloads_total", "web") >= 1
        eventually(lambda: is_picked(gateway, "/services/web/x"))
        assert fleet.metric(gateway, "bypassed") == 0
