"""A model's sleeping services are woken one by one while the chosen one has a queue and gains no server."""

import asyncio
from itertools import permutations

import pytest
from support.gateway_pools import MODEL, Pools

from lab.clock import loop
from trimtab.contract import Admission
from trimtab_gateway.server import PickerServer
from trimtab_gateway.services.service import Shared

STEP_SECONDS = 10
ONE_SLOT = {"limit": 1, "admission": Admission(queue="q", max_wait_seconds=3600.0)}


class Model:
    """The services `a`, `b` and `c` of one model, which all sleep at first. Requests pass through the picker."""

    def __init__(self, envoy):
        self.envoy = envoy
        self.services = {name: envoy.pools.add(name) for name in "cba"}
        self.seconds = 0
        self.asked_at = {}
        for name, service in self.services.items():
            service.pool.state.ask_for_servers = lambda name=name: self._record_wake_request(name)
            self.publish(name)

    def _record_wake_request(self, name):
        self.asked_at.setdefault(name, []).append(self.seconds)

    @property
    def woken_at(self):
        return {name: times[0] for name, times in self.asked_at.items()}

    def publish(self, name, servers=(), **fields):
        settings = ONE_SLOT if servers else {"asleep": True}
        self.envoy.set_servers(self.services[name], "vllm", servers, llm=True, models=[MODEL], **settings, **fields)
        self.envoy.picker.poll()

    def send(self, **headers):
        exchange = self.envoy.start("POST /v1/completions", {"model": MODEL, "prompt": "Hi"}, **headers)
        self.envoy.admit()
        self.envoy.directory.shortages.update()
        return exchange

    def fill(self, name, servers=(1,), **fields):
        """Let a service run with one request in flight, and one in its queue."""
        self.publish(name, servers, **fields)
        running = self.send()
        waiting = self.send()
        assert running.server
        assert not waiting.server
        return running, waiting

    def wait(self, seconds):
        for _ in range(seconds // STEP_SECONDS):
            self.envoy.clock.advance(STEP_SECONDS)
            self.seconds += STEP_SECONDS
            self.envoy.picker.poll()
            self.envoy.directory.shortages.update()


@pytest.fixture
def model(play):
    return Model(play(routes_by_model=True, wait_seconds=3600.0))


@pytest.mark.parametrize("names", list(permutations("abc")), ids="".join)
def test_the_services_of_a_model_are_in_order_of_name(clock, names):
    pools = Pools(clock)
    for name in names:
        pools.add(name, [], asleep=True, models=[MODEL])
        pools.directory.refresh()
    assert [service.policy for service in pools.directory.by_model(MODEL)] == ["models/a", "models/b", "models/c"]


def test_one_held_request_wakes_one_more_service_every_five_minutes(model, caplog):
    model.send()
    model.wait(1000)
    assert model.woken_at == {"a": 0, "b": 300, "c": 600}
    assert f"models/a: requests for {MODEL} have queued for 300 s without a new server; waking models/b" in caplog.text


def test_a_running_service_that_cannot_grow_wakes_the_sleeping_ones(model):
    model.fill("b")
    model.wait(600)
    assert model.woken_at == {"a": 300, "c": 600}


@pytest.mark.parametrize(("startup_seconds", "period"), [(60, 300), (420, 840), (720, 1440)])
def test_the_period_is_at_least_two_cold_starts_of_a_running_service(model, startup_seconds, period):
    model.fill("a", startup_seconds=startup_seconds)
    model.wait(period)
    assert model.woken_at == {"b": period}


@pytest.mark.parametrize("loading_service", ["a", "c"])
def test_no_service_is_woken_until_a_pod_of_the_model_stops_loading(model, loading_service):
    model.send()
    model.publish(loading_service, loading=True)
    model.wait(720)
    model.publish(loading_service)
    model.wait(290)
    assert model.woken_at == {"a": 0, "b": 730}


def test_an_expired_ranking_does_not_keep_a_pod_loading(model):
    model.send()
    model.publish("a", loading=True)
    model.wait(1000)
    model.services["a"].describe()
    model.wait(10)
    assert "b" in model.woken_at


def test_a_new_server_restarts_the_period(model):
    model.fill("a")
    model.wait(190)
    model.publish("a", [1, 2])
    model.wait(400)
    assert model.woken_at == {"b": 500}


def test_a_server_whose_readiness_flaps_is_gained_only_once(model):
    model.fill("a", [1, 2])
    for servers in ([1], [1, 2], [1]):
        model.publish("a", servers)
        model.wait(100)
    assert model.woken_at == {"b": 300}


def test_a_queue_that_empties_between_two_updates_restarts_the_period(model):
    running, waiting = model.fill("a")
    model.wait(200)
    model.envoy.clock.advance(1)
    running.respond().end()
    model.envoy.admit()
    assert waiting.server
    model.send()
    model.wait(400)
    assert model.woken_at == {"b": 500}


@pytest.mark.parametrize("priority", ["normal", "low"])
def test_a_request_that_joins_the_queue_does_not_restart_the_period(model, priority):
    model.fill("a")
    model.wait(200)
    model.envoy.clock.advance(1)
    model.send(x_trimtab_priority=priority)
    model.wait(100)
    assert model.woken_at == {"b": 300}


def test_no_period_is_spent_on_a_service_that_already_runs(model):
    model.publish("a", [1])
    model.publish("b", [2])
    assert {model.send().server for _ in range(6)} == {1, 2, None}
    model.wait(300)
    assert model.woken_at == {"c": 300}


def test_a_queue_left_from_a_failed_cold_start_wakes_no_third_service(model):
    model.send()
    model.wait(400)
    model.publish("b", [1])
    assert model.send().server == 1
    model.wait(1000)
    assert model.woken_at == {"a": 0, "b": 300}


@pytest.mark.parametrize(("pause_seconds", "is_woken"), [(60, True), (120, False)])
def test_clients_that_give_up_and_soon_retry_count_as_a_queue(model, pause_seconds, is_woken):
    for _ in range(6):
        exchange = model.send()
        model.wait(10)
        exchange.end()
        model.wait(pause_seconds)
    assert ("b" in model.woken_at) is is_woken


def test_requests_that_are_refused_at_once_count_as_a_queue(play):
    model = Model(play(routes_by_model=True, wait_seconds=0.0))
    for _ in range(12):
        assert model.send().error
        model.wait(30)
    assert model.woken_at.keys() == {"a", "b"}


def test_no_service_is_woken_after_the_last_client_has_left(model):
    exchange = model.send()
    model.wait(280)
    exchange.end()
    model.wait(600)
    assert model.woken_at == {"a": 0}


def test_requests_of_low_priority_wake_no_further_service(model):
    model.publish("a", [1])
    model.send()
    assert not model.send(x_trimtab_priority="low").server
    model.wait(600)
    assert not model.woken_at


def test_a_woken_service_is_kept_awake_until_the_queue_is_served(model):
    running, _ = model.fill("a")
    model.wait(400)
    running.respond().end()
    model.envoy.admit()
    model.wait(400)
    assert model.asked_at == {"b": list(range(300, 401, STEP_SECONDS))}


def test_removing_the_chosen_service_ends_its_shortage(model):
    model.send()
    model.wait(290)
    model.envoy.directory.remove(model.services["a"])
    model.wait(600)
    assert model.woken_at == {"a": 0}
    assert not model.envoy.directory.shortages.last_chosen


def test_the_picker_looks_for_shortages_every_second_without_any_request():
    updates = []

    async def run_picker():
        server = PickerServer(Shared(clock=loop.LoopClock()))
        server.directory.shortages.update = lambda: updates.append(True)
        now = asyncio.get_running_loop().time
        ends_at = now() + 4.5
        await server.run(until=lambda: now() >= ends_at)

    loop.run(run_picker())
    assert len(updates) == 5
