"""`trimtab serve --slots` and its warnings, with a real Envoy and Redis."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from integration.gateway.model_fleet import Fleet, post
from support.eventually import eventually

from lab.ports import free_port
from lab.serve import Serve


@pytest.fixture
def fleet(tmp_path):
    with Fleet(tmp_path) as made:
        yield made


def serve(fleet, servers, *flags):
    gateway = fleet.enter_context(Serve(fleet.folder / f"{free_port()}.log", *(each.url for each in servers), *flags))
    fleet.metrics_ports[gateway] = f"{gateway.port}/metrics"
    eventually(lambda: gateway.output().count("is up") == len(servers))
    return gateway


@pytest.mark.parametrize("models", [None, ["m"]], ids=["plain servers", "servers that list a model"])
def test_two_gateways_give_each_server_one_request_at_a_time(fleet, models):
    servers = [fleet.server(name, models) for name in "abc"]
    flags = ["--slots=1", f"--redis-url={fleet.redis_server.url}", "--redis-timeout-seconds=60"]
    gateways = [serve(fleet, servers, *flags) for _ in range(2)]
    fleet.gate.clear()
    with ThreadPoolExecutor(8) as threads:
        answers = [threads.submit(post, gateway, "/v1/embeddings", model="m") for gateway in gateways * 4]
        eventually(lambda: fleet.running == 3)
        fleet.await_waiting(5, *gateways)
        assert sorted(name for name, _ in fleet.arrivals) == ["a", "b", "c"]
        fleet.gate.set()
        assert [answer.result().status_code for answer in answers] == [200] * 8
    assert fleet.most_running == 3


def test_a_target_that_cannot_be_enforced_is_logged_once(fleet):
    gateway = serve(fleet, [fleet.server("a")], "--slo=ttft=1s")
    eventually(lambda: "ttft and itl are not enforced" in gateway.output())
    assert post(gateway, "/predict").status_code == 200
    assert gateway.output().count("are not enforced") == 1


def test_envoy_answers_504_when_a_server_exceeds_the_timeout(fleet):
    gateway = serve(fleet, [fleet.server("a")], "--timeout=200ms")
    fleet.gate.clear()
    response = post(gateway, "/predict")
    fleet.gate.set()
    assert (response.status_code, response.json()["error"]["code"]) == (504, "response_timeout")
