"""What the controller learns about requests: from the picker's handler, through a real Redis with the shipped ACL."""

import asyncio
import re
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
from redis import Redis
from support.played_envoy import PlayedEnvoy

from lab.clock import VirtualEventLoop
from trimtab.contract import Admission, GatewaySettings, Keys
from trimtab_common.policy.schema import LoadPolicy
from trimtab_controller.model.snapshot import Unknown, known
from trimtab_controller.model.traffic import EndpointTraffic, TrafficTotals
from trimtab_controller.observe.redis import read_redis
from trimtab_controller.observe.traffic import SILENT, UNREADABLE, UNREPORTED
from trimtab_gateway.engines.tasks import TASK_SECONDS
from trimtab_gateway.reporting.meter import DOWNLOAD_SECONDS
from trimtab_gateway.reporting.reporter import LEFT_TO_ENVOY, LOST_COUNTS, TrafficReporter
from trimtab_gateway.services.bypass import Bypass

ACL = Path(__file__).parents[4] / "manifests/redis/users.acl"
SERVER = "http://127.0.0.1:8000"
KEYS = Keys("models/app")
POLICY = LoadPolicy.model_validate(
    {
        "apiVersion": "trimtab/v1",
        "kind": "LoadPolicy",
        "metadata": {"name": "app", "namespace": "models"},
        "spec": {"instances": {"selector": {"service": "app"}}, "routing": {}},
    }
)


class Gateway:
    """Its calls to Redis block, so that no virtual time passes during them."""

    def __init__(self, clock, redis, profile, settings):
        self._redis = redis
        self.calls = 0
        self.is_cut_off = False
        self.envoy = PlayedEnvoy(clock)
        self.service = service = self.envoy.add(profile, [1], **settings)
        service.reporter = TrafficReporter(service.hold_queue.meter, service.pool.state, self, 1.0, clock)
        self.upkeep = asyncio.create_task(service.pool.upkeep.run())
        self.task = asyncio.create_task(service.reporter.run())

    def register_script(self, text):
        async def call(keys, args):
            self.calls += 1
            if self.is_cut_off:
                raise ConnectionError("refused")
            return self._redis.register_script(text)(keys, args)

        return call


class World:
    def __init__(self, clock, redis, as_gateway):
        self.clock = clock
        self.redis = redis
        self._as_gateway = as_gateway
        self.gateways = []

    def gateway(self, profile="http", **settings):
        self.gateways.append(Gateway(self.clock, self._as_gateway, profile, settings))
        return self.gateways[-1]

    def view(self):
        return read_redis(self.redis, [POLICY])[0][POLICY.key]

    async def traffic_after(self, seconds=1.5):
        await asyncio.sleep(seconds)
        return known(self.view().traffic)

    def run(self, scenario):
        async def main():
            try:
                await scenario()
            finally:
                tasks = [task for gateway in self.gateways for task in (gateway.task, gateway.upkeep)]
                for task in tasks:
                    task.cancel()
                await asyncio.wait(tasks)

        with closing(VirtualEventLoop(self.clock)) as loop:
            loop.run_until_complete(main())


@pytest.fixture
def world(clock, virtual_redis):
    rules = re.findall(r"\(.*?\)|\S+", ACL.read_text().partition("user gateway ")[2].partition("\n")[0])
    with Redis("127.0.0.1", virtual_redis.port, decode_responses=True) as redis:
        redis.execute_command("ACL", "SETUSER", "gateway", *rules)
        with Redis("127.0.0.1", virtual_redis.port, username="gateway", password="GATEWAY-PASSWORD") as as_gateway:
            yield World(clock, redis, as_gateway)
        redis.acl_deluser("gateway")


@pytest.mark.parametrize(
    ("status", "seconds", "counts"),
    [
        pytest.param(200, 3, {"completions": 1, "completed_seconds": 3}, id="in time"),
        pytest.param(200, 5, {"completions": 1, "completed_seconds": 5, "late": 1}, id="late"),
        pytest.param(500, 5, {"failures": 1}, id="failed"),
        pytest.param(429, 1, {"refusals": 1}, id="refused"),
        pytest.param(400, 1, {}, id="invalid"),
    ],
)
def test_each_outcome_is_counted_without_admission_control(world, status, seconds, counts):
    async def scenario():
        request = world.gateway(settings=GatewaySettings(response_seconds=4.0)).envoy.start("POST /draw", {})
        await asyncio.sleep(seconds)
        request.respond({}, status).end()
        traffic = await world.traffic_after()
        assert replace(traffic.totals, since=0) == TrafficTotals(arrivals=1, busy_seconds=seconds, **counts)
        assert (traffic.open_requests, traffic.longest_seconds, traffic.missing) == (0, seconds, "")

    world.run(scenario)


def test_transfers_are_use_but_neither_work_nor_lateness(world):
    async def scenario():
        envoy = world.gateway(settings=GatewaySettings(response_seconds=4.0)).envoy
        request = envoy.start("POST /draw", b"audio", content_type="audio/wav", upload_id="a")
        traffic = await world.traffic_after(30)
        assert (traffic.transfers, traffic.open_requests) == (1, 0)
        envoy.report_upload("a")
        await asyncio.sleep(3)
        request.respond({})
        traffic = await world.traffic_after(30)
        assert (traffic.transfers, traffic.open_requests, traffic.on(SERVER).is_idle) == (1, 0, False)
        request.end()
        traffic = await world.traffic_after()
        assert (traffic.transfers, traffic.on(SERVER).is_idle) == (0, True)
        expected = TrafficTotals(arrivals=1, completions=1, busy_seconds=3, completed_seconds=3)
        assert replace(traffic.totals, since=0) == expected

    world.run(scenario)


def test_running_requests_of_all_gateways_count_before_they_end(world):
    async def scenario():
        for _ in range(2):
            world.gateway().envoy.start("POST /draw", {})
        traffic = await world.traffic_after(100.5)
        assert (traffic.running, traffic.totals.busy_seconds, traffic.longest_seconds) == (2, 200, 100)
        assert traffic.endpoints == {SERVER: EndpointTraffic(running=2)}
        assert world.view().activity[SERVER].busy_seconds == pytest.approx(2, rel=0.05)

    world.run(scenario)


def test_a_waiting_request_and_the_stated_slots_are_reported(world):
    async def scenario():
        request = world.gateway(admission=Admission(slots=3)).envoy.start("POST /draw", {})  # no round admits it
        traffic = await world.traffic_after()
        assert (traffic.waiting, traffic.running, traffic.slots, traffic.slots_source) == (1, 0, 3, "stated")
        request.end()
        traffic = await world.traffic_after()
        assert (traffic.waiting, traffic.totals.refusals) == (0, 1)

    world.run(scenario)


def test_a_job_is_an_arrival_and_an_open_request(world):
    async def scenario():
        envoy = world.gateway().envoy
        envoy.pools.shared.jobs = object()
        envoy.start("POST /draw", {}, x_trimtab_job="run")
        traffic = await world.traffic_after()
        assert (traffic.totals.arrivals, traffic.open_requests, traffic.open_jobs) == (1, 1, 1)

    world.run(scenario)


def test_a_job_that_returns_to_its_queue_is_not_unmet_demand(world):
    async def scenario():
        gateway = world.gateway()
        gateway.envoy.pools.shared.jobs = object()
        first, *_ = [gateway.envoy.start("POST /draw", {}, x_trimtab_job="run") for _ in range(8)]
        gateway.envoy.admit()
        waiting = (await world.traffic_after()).waiting
        assert 0 < waiting < 8
        gateway.service.hold_queue.refuse_all()
        first.respond({}, 429).end()
        totals = (await world.traffic_after()).totals
        assert (totals.refusals, totals.returned_jobs) == (0, waiting + 1)

    world.run(scenario)


@pytest.mark.parametrize(("status", "share"), [(401, 1), (404, 1), (200, 0), (409, 0), (429, 0), (500, 0)])
def test_a_4xx_is_reported_as_a_rejection_unless_the_server_is_busy(world, status, share):
    async def scenario():
        request = world.gateway().envoy.start("POST /draw", {})
        await asyncio.sleep(1)
        request.respond({}, status).end()
        await asyncio.sleep(2)
        rates = world.view().activity[SERVER]
        assert rates.rejected / rates.finished == share

    world.run(scenario)


def test_a_servers_rates_keep_the_whole_duration_of_a_request_that_began_before_their_window(world):
    async def scenario():
        request = world.gateway().envoy.start("POST /draw", {})
        await asyncio.sleep(100)
        request.respond({}, 200).end()
        await asyncio.sleep(2)
        rates = world.view().activity[SERVER]
        assert rates.finished_seconds / rates.finished == pytest.approx(100)

    world.run(scenario)


@pytest.mark.parametrize(
    ("profile", "line", "running", "has_state"),
    [
        pytest.param("http", "GET /healthz", 0, False, id="a probe"),
        pytest.param("gradio", "GET /config", 0, True, id="a session"),
        pytest.param("comfyui", "POST /prompt", 1, True, id="a task"),
    ],
)
def test_tasks_are_work_and_sessions_only_state(world, profile, line, running, has_state):
    async def scenario():
        world.gateway(profile).envoy.call(line, {} if "POST" in line else None, {"prompt_id": "a"})
        traffic = await world.traffic_after()
        assert traffic.on(SERVER) == EndpointTraffic(running, has_state, tasks=running)
        assert traffic.totals.arrivals == running
        assert (await world.traffic_after(200)).on(SERVER) == EndpointTraffic(0, has_state)
        assert (await world.traffic_after(200)).endpoints == world.view().activity == {}

    world.run(scenario)


async def report_queue(gateway, count, seconds):
    """Play the poller of a server that has this much unfinished work."""
    for _ in range(2 * seconds):
        await asyncio.sleep(0.5)
        gateway.service.pool.engines[0].state.tasks.record_report(count, gateway.envoy.clock.monotonic(), is_full=True)


def test_a_task_completes_when_it_leaves_the_servers_queue_and_its_wait_there_is_no_work(world):
    async def scenario():
        gateway = world.gateway("comfyui", settings=GatewaySettings(response_seconds=60.0))
        await asyncio.sleep(2)
        for name in "ab":
            gateway.envoy.call("POST /prompt", {}, {"prompt_id": name})
        await report_queue(gateway, 2, 40)
        traffic = await world.traffic_after(0)
        assert (traffic.running, traffic.open_tasks, traffic.totals.completions) == (2, 2, 0)
        assert [traffic.longest_seconds, traffic.totals.busy_seconds] == pytest.approx([40, 40], abs=1.5)
        await report_queue(gateway, 1, 40)
        await report_queue(gateway, 0, 1)
        traffic = await world.traffic_after()
        assert (traffic.running, traffic.totals.completions, traffic.totals.late) == (0, 2, 1)
        assert traffic.totals.completed_seconds == traffic.totals.busy_seconds == 80.25

    world.run(scenario)


def test_the_polled_tasks_of_all_gateways_add_up_and_end_between_their_last_two_polls(world):
    async def scenario():
        envoys = {name: world.gateway().envoy for name in ("9f1c04be7a52", "7be03d91c5af")}
        for name, envoy in envoys.items():
            envoy.start("POST /tasks", {}).respond({"id": name}, 202).end()
        for _ in range(10):
            assert (await world.traffic_after(2)).running == 2
            for name, envoy in envoys.items():
                envoy.call(f"GET /tasks/{name}")
        traffic = await world.traffic_after(DOWNLOAD_SECONDS + 2)
        assert (traffic.totals.completions, traffic.totals.completed_seconds, traffic.endpoints) == (2, 2 * 19, {})

    world.run(scenario)


def test_polled_tasks_that_end_unnoticed_are_estimated_by_the_delay_of_earlier_ones(world):
    async def scenario():
        envoy = world.gateway().envoy
        names = [f"9f1c04be7a{number:02}" for number in range(50)]
        for number, name in enumerate(names):  # one arrives every 2 s, and is polled three times
            envoy.start("POST /tasks", {}).respond({"id": name}, 202).end()
            for earlier in names[max(number - 3, 0) : number]:
                envoy.call(f"GET /tasks/{earlier}")
            server = (await world.traffic_after(2)).on(SERVER)
        assert server.ended_tasks >= 2
        assert 2 <= server.tasks - server.ended_tasks <= 3

    world.run(scenario)


def test_a_task_ends_with_the_stream_that_awaits_it(world):
    async def scenario():
        envoy = world.gateway("gradio").envoy
        envoy.call("POST /gradio_api/call/draw", {}, {"event_id": "a"})
        stream = envoy.start("GET /gradio_api/call/draw/a")
        assert (await world.traffic_after(30)).running == 1
        stream.respond().end()
        traffic = await world.traffic_after()
        assert (traffic.running, traffic.totals.completions, traffic.totals.completed_seconds) == (0, 1, 30)

    world.run(scenario)


def test_a_task_of_which_nothing_is_heard_counts_for_a_bounded_time(world):
    async def scenario():
        world.gateway().envoy.start("POST /tasks", {}).respond({"id": "9f1c04be7a52"}, 202).end()
        traffic = await world.traffic_after(TASK_SECONDS + 2)
        assert (traffic.running, traffic.totals.completions, traffic.totals.completed_seconds) == (0, 1, TASK_SECONDS)

    world.run(scenario)


def test_a_result_is_state_only_until_it_is_fetched(world):
    async def scenario():
        gateway = world.gateway("comfyui")
        gateway.envoy.call("POST /prompt", {}, {"prompt_id": "a"}, x_session_id="flow")
        await report_queue(gateway, 0, 1)
        assert (await world.traffic_after(100)).on(SERVER) == EndpointTraffic(has_state=True)
        gateway.envoy.call("GET /history/a", answer={"filename": "1.png"}, x_session_id="flow")
        gateway.envoy.call("GET /view?filename=1.png", x_session_id="flow")
        assert (await world.traffic_after(DOWNLOAD_SECONDS + 2)).on(SERVER).is_idle

    world.run(scenario)


@pytest.mark.parametrize(
    ("profile", "line", "work"),
    [
        pytest.param("http", "GET /listen", EndpointTraffic(running=1, sockets=1), id="a session that may work"),
        pytest.param("comfyui", "GET /ws?clientId=a", EndpointTraffic(has_state=True), id="a status socket"),
    ],
)
def test_a_websocket_is_told_from_a_request(world, profile, line, work):
    async def scenario():
        world.gateway(profile).envoy.start(line, upgrade="websocket", sec_websocket_key="a", sec_websocket_version="13")
        traffic = await world.traffic_after(20)
        assert (traffic.on(SERVER), replace(traffic.totals, since=0)) == (work, TrafficTotals())

    world.run(scenario)


def test_a_websocket_with_a_stated_slot_is_a_request(world):
    async def scenario():
        envoy = world.gateway(admission=Admission(slots=1)).envoy
        envoy.start("GET /listen", upgrade="websocket", sec_websocket_key="a", sec_websocket_version="13")
        envoy.admit()
        traffic = await world.traffic_after(20.5)
        assert (traffic.running, traffic.open_sockets, traffic.totals.busy_seconds) == (1, 0, 20)

    world.run(scenario)


def test_the_totals_survive_a_restart(world):
    async def scenario():
        first = world.gateway()
        before = await world.traffic_after()
        first.envoy.call("POST /draw", {})
        first.task.cancel()
        assert await world.traffic_after() is None
        world.gateway().envoy.call("POST /draw", {})
        after = await world.traffic_after(60)
        assert (after.totals.since, after.totals.completions, after.missing) == (before.totals.since, 2, "")

    world.run(scenario)


def test_an_idle_gateway_reports_three_times_a_minute_and_a_request_at_once(world):
    async def scenario():
        gateway = world.gateway()
        assert (await world.traffic_after(590)).is_complete
        assert gateway.calls == 30
        for _ in range(20):
            gateway.envoy.start("POST /draw", {})
        assert ((await world.traffic_after(0.1)).running, gateway.calls) == (20, 31)

    world.run(scenario)


def test_a_silent_gateway_is_missing_data_until_it_counts_as_gone(world):
    async def scenario():
        world.gateway()
        lost = world.gateway()
        await asyncio.sleep(1)
        lost.is_cut_off = True
        assert (await world.traffic_after(31)).missing == SILENT
        assert (await world.traffic_after(320)).is_complete
        assert sum(name.startswith("gateway:") for name in world.redis.hkeys(KEYS.traffic)) == 1

    world.run(scenario)


def test_counts_that_were_lost_are_missing_data_and_no_later_surge(world):
    async def scenario():
        gateway = world.gateway()
        gateway.is_cut_off = True
        gateway.envoy.call("POST /draw", {})
        await asyncio.sleep(0.5)
        assert "cannot report the requests" in " ".join(gateway.service.describe()[1])
        gateway.is_cut_off = False
        traffic = await world.traffic_after()
        assert (traffic.totals.arrivals, traffic.missing) == (0, LOST_COUNTS)
        assert (await world.traffic_after(80)).is_complete

    world.run(scenario)


def test_requests_that_are_left_to_envoy_are_missing_data(world):
    async def scenario():
        gateway = world.gateway(balancer="envoy")
        assert (await world.traffic_after()).is_complete
        gateway.envoy.pools.shared.publish_direct_routes = lambda _: None
        Bypass(gateway.envoy.directory).update()
        assert (await world.traffic_after()).missing == LEFT_TO_ENVOY

    world.run(scenario)


@pytest.mark.parametrize(
    ("key", "field", "age", "text", "missing"),
    [
        pytest.param(KEYS.inflight, "old", -3, "{}", UNREPORTED, id="a client that only sends heartbeats"),
        pytest.param(KEYS.inflight, "old", 60, "{}", "", id="one that has left"),
        pytest.param(KEYS.inflight, None, -3, "{}", "", id="the gateway's own heartbeat"),
        pytest.param(KEYS.traffic, "gateway:b", -9, '{"v":2}', UNREADABLE, id="a later version"),
        pytest.param(KEYS.traffic, "gateway:b", -9, '{"v":1,"new":1}', "", id="a new field"),
        pytest.param(KEYS.traffic, "gateway:b", -9, '{"v":1,"slots":NaN}', UNREADABLE, id="not a number"),
    ],
)
def test_requests_that_no_readable_report_covers_are_missing_data(world, key, field, age, text, missing):
    async def scenario():
        own_id = world.gateway().service.pool.state.client_id
        world.redis.hset(key, field or own_id, f"{1000 * (world.clock.time() - age):.0f} {text}")
        assert (await world.traffic_after()).missing == missing

    world.run(scenario)


def test_a_damaged_total_makes_only_the_traffic_unknown(world):
    world.redis.hset(KEYS.traffic, "at", "nan")
    view = world.view()
    assert "delete the key" in view.traffic.reason
    assert not isinstance(view.published, Unknown)


def test_a_gateway_without_a_controller_counts_nothing(envoy, clock):
    meter = envoy.add().hold_queue.meter
    envoy.call("POST /predict", {}, seconds=1.0)
    assert meter.take_report(clock.monotonic())[1] == {}
