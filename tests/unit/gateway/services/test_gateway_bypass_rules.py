"""When the picker leaves a service to Envoy, and for which services it never does."""

import pytest
from support.gateway_pools import MODEL, Pools, endpoint

from trimtab.contract import Admission, Balancing
from trimtab_gateway.pool.models import parse_cards
from trimtab_gateway.profiles.catalog import shipped_profiles
from trimtab_gateway.request.headers import Request
from trimtab_gateway.runtime.lag import Lag
from trimtab_gateway.services.bypass import Bypass


class Gateway(Pools):
    def __init__(self, clock):
        super().__init__(clock, publish_direct_routes=self._receive)
        self.routes = []
        self.bypass = Bypass(self.directory)

    def _receive(self, routes):
        self.routes = routes

    def add(self, *arguments, **fields):
        service = super().add(*arguments, **fields)
        service._model_store.has_loaded = True
        service.hold_queue.poll()
        return service

    def direct(self):
        self.bypass.update()
        return [route.pool.removeprefix("service:models/") for route in self.routes]

    def wait(self, seconds=0.2, requests=10, gap_seconds=0.01):
        for _ in range(requests):
            self.clock.advance(gap_seconds)
            self.bypass.record_wait(seconds)


@pytest.fixture
def gateway(clock):
    return Gateway(clock)


def test_an_overload_is_acted_on_at_once_and_reported_with_the_remedy(gateway, caplog):
    service = gateway.add("web", [1, 2])
    assert gateway.direct() == []
    gateway.wait()
    assert [(route.names, route.is_permanent) for route in gateway.routes] == [(("models/web", "web"), False)]
    assert (service.overloads, service.is_bypassed) == (1, True)
    assert "Envoy balances models/web by itself" in caplog.text
    assert "add gateways" in caplog.text


@pytest.mark.parametrize(
    "waits",
    [{"seconds": 0.09, "requests": 100}, {"requests": 7, "gap_seconds": 1.0}, {"requests": 100, "gap_seconds": 0.0001}],
    ids=["short waits", "few requests", "a pause that is made up quickly"],
)
def test_the_picker_stays_without_a_standing_queue(gateway, waits):
    gateway.add("web", [1, 2])
    for _ in range(3):
        gateway.wait(**waits)
        gateway.wait(0.0, requests=1)
    assert gateway.direct() == []


def test_the_end_of_an_overload_is_recorded_for_drains(gateway, clock):
    gateway.add("web", [1, 2])
    gateway.wait()
    assert gateway.shared.bypassed_until > clock.monotonic() + 3600
    clock.advance(60)
    assert (gateway.direct(), gateway.shared.bypassed_until) == ([], clock.monotonic())


def test_the_picker_returns_later_after_each_failed_try_and_soon_after_a_recovery(gateway, clock):
    service = gateway.add("web", [1, 2])
    periods = []
    for calm_seconds in (0, 0, 0, 0, 60):
        clock.advance(calm_seconds)
        gateway.wait()
        started_at = clock.monotonic()
        while gateway.direct():
            clock.advance(0.25)
        periods.append(round(clock.monotonic() - started_at))
    assert periods == [2, 8, 32, 32, 2]
    assert not service.is_bypassed


@pytest.mark.parametrize(
    "fields",
    [{"admission": Admission(1.0)}, {"llm": True, "prefill": "other"}, {"asleep": True}, {"balancer": "picker"}],
    ids=str,
)
def test_a_service_that_needs_the_picker_waits_for_it(gateway, fields, caplog):
    gateway.add("web", [1, 2])
    gateway.add("guarded", [3, 4], **fields)
    gateway.wait()
    assert gateway.direct() == ["web"]
    assert "models/guarded waits" in caplog.text


@pytest.mark.parametrize("response_seconds", [None, 0.3], ids=["no response yet", "slow responses"])
def test_an_llm_keeps_the_picker_in_a_burst_but_not_in_a_lasting_overload(gateway, clock, response_seconds):
    gateway.add("llm", [1], llm=True).pool.engines[0].state.service_seconds = response_seconds
    for calm_seconds, direct in [(0, []), (2, ["llm"]), (60, [])]:
        clock.advance(calm_seconds)
        gateway.bypass.update()
        gateway.wait()
        assert gateway.direct() == direct


def test_a_fast_llm_is_left_to_envoy_at_once_even_if_the_lag_then_slows_its_responses(gateway):
    state = gateway.add("llm", [1], llm=True).pool.engines[0].state
    state.service_seconds = 0.2
    gateway.wait()
    state.service_seconds = 1.0
    assert gateway.direct() == ["llm"]


def load_adapter(pool):
    pool.models.record(endpoint(1), parse_cards([{"id": MODEL}, {"id": "adapter"}]))


def put_to_sleep(pool):
    for server in pool.servers:
        pool.health.record_sleep(server, is_asleep=True)


def add_unknown_server(pool):
    pool.models.set_endpoints([endpoint(1)], None)
    pool.models.set_endpoints([endpoint(1), endpoint(2)], None)


def swap_models(pool):
    vars(pool.models)["profiles"] = [shipped_profiles()["ollama"]]


@pytest.mark.parametrize("change", [load_adapter, put_to_sleep, add_unknown_server, swap_models])
def test_the_picker_takes_a_service_back_when_not_every_server_can_answer(gateway, change):
    service = gateway.add("llm", [1, 2], llm=True, balancer="envoy")
    assert gateway.direct() == ["llm"]
    change(service.pool)
    assert gateway.direct() == []


def test_a_policy_overrides_the_option_and_a_conflict_is_logged_once(gateway, caplog):
    gateway.shared.balancer = Balancing.ENVOY
    gateway.add("web", [1])
    gateway.add("kept", [2], balancer="picker")
    gateway.add("limited", [3], admission=Admission(1.0))
    assert gateway.direct() == gateway.direct() == ["web"]
    assert caplog.text.count("models/limited: balancer envoy does not apply") == 1


def test_a_policy_for_an_envoy_that_cannot_be_told_names_the_option(gateway, caplog):
    gateway.shared.publish_direct_routes = None
    service = gateway.add("web", [1], balancer="envoy")
    gateway.bypass.update()
    assert not service.is_bypassed
    assert "--envoy-dir" in caplog.text


def test_routes_that_cannot_be_written_are_reported_and_written_later(gateway, caplog):
    def fail(_):
        raise OSError("disk full")

    service = gateway.add("web", [1], balancer="envoy")
    publish, gateway.shared.publish_direct_routes = gateway.shared.publish_direct_routes, fail
    assert (gateway.direct(), service.is_bypassed) == ([], False)
    assert "disk full" in caplog.text
    gateway.shared.publish_direct_routes = publish
    assert gateway.direct() == ["web"]


def test_envoy_gets_the_weights_only_of_the_services_that_are_left_to_it(gateway):
    service = gateway.add("web", {1: 0.8, 2: 0.2}, balancer="envoy")
    gateway.add("other", {3: 0.8, 4: 0.2})
    assert gateway.directory.weights() == {"127.0.0.1:8000": 10, "127.0.0.2:8000": 2}
    gateway.publish(service, {1: 0.5, 2: 0.5}, balancer="envoy")
    assert set(gateway.directory.weights().values()) == {10}


def test_a_name_that_is_also_a_namespace_is_left_to_the_picker(gateway):
    assert gateway.directory.names_of(gateway.add("models", [1])) == ("models/models",)


def test_lag_counts_while_the_loop_is_late_and_until_the_backlog_is_read():
    lag = Lag()
    lag.wake_by = 10.0
    assert (lag.seconds(9.0), lag.seconds(12.0)) == (0.0, 2.0)
    lag.wake_by = 100.0
    lag.record(2.0, 12.0)
    lag.record(0.0, 12.1)
    assert (lag.seconds(13.0), lag.seconds(20.0)) == (2.0, 0.0)


def test_long_waits_count_even_if_the_picker_sees_them_all_at_once(gateway):
    gateway.add("web", [1])
    gateway.wait(0.3, gap_seconds=0.0)
    assert gateway.direct() == ["web"]


@pytest.mark.parametrize(
    ("headers", "has_several_services", "may_skip"),
    [
        ({}, False, True),
        ({}, True, False),
        ({":path": "/v1/responses"}, False, False),
        ({":path": "/sleep"}, False, False),
        ({"content-length": "1000000"}, False, False),
        ({"x-trimtab-priority": "low"}, False, False),
    ],
)
def test_only_a_request_that_envoy_would_now_balance_leaves_the_backlog_unrouted(
    gateway, headers, has_several_services, may_skip
):
    gateway.shared.routes_by_model = has_several_services
    gateway.add("llm", [1, 2], llm=True).pool.engines[0].state.service_seconds = 0.01
    request = Request({":path": "/v1/completions", "content-length": "9", **headers}, has_body=True)
    assert not gateway.bypass.may_skip(request)
    gateway.wait()
    assert gateway.bypass.may_skip(request) is may_skip


def test_an_overload_does_not_leave_servers_that_swap_models_to_envoy(gateway):
    gateway.add("images", [1, 2]).pool.load_time.seconds = 1.0
    gateway.wait()
    assert gateway.direct() == []
