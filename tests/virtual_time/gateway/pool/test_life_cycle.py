"""Servers start, drain and go in the same way, whether they are ranked URLs or pods."""

import asyncio

import pytest
from support.gateway_pools import endpoint, namespace_with, number_of, pod
from support.played_envoy import PlayedEnvoy

from lab.clock import VirtualEventLoop
from trimtab.contract import Admission, GatewaySettings
from trimtab_gateway.engines.tasks import MAX_POLL_GAP_SECONDS
from trimtab_gateway.envoy.eds import ServerList
from trimtab_gateway.pool.health_check import PATH, ProbeResult
from trimtab_gateway.pool.life_cycle import DRAIN_SECONDS, START_SECONDS
from trimtab_gateway.pool.pod_membership import PodMembership, PodRule
from trimtab_gateway.pool.watcher import BYPASS_SECONDS

ID = "0b5d1c7e-53a2-4f0e-9c41-7d2e8a6b3f10"
POLL = f"GET /tasks/{ID}"
DRAINED = "is drained and idle"
QUIET_SECONDS = MAX_POLL_GAP_SECONDS + 10
RULE = PodRule(service="llm", endpoint_of=lambda each: f"http://{each.ip}:8000")
only_pods = pytest.mark.parametrize("run", ["pods"], indirect=True)


class Site(PlayedEnvoy):
    """One service with its watcher. Servers in `loading` answer /health with 503."""

    def __init__(self, clock, source, profile, settings):
        super().__init__(clock, send_probe=self._probe)
        self.loading = set()
        self.connect_errors = {}
        self.health_calls = 0
        self.profile = profile
        self.settings = settings
        self.service = self.pools.add("app")
        self.pool = self.service.pool
        self.namespace = namespace_with(clock, [], llm={"app": "llm"})
        if source == "pods":
            self.pool.members.sources = (PodMembership(self.namespace, RULE),)

    async def _probe(self, upstream, path):
        number = number_of(upstream.address)
        self.health_calls += path == PATH
        if number in self.connect_errors:
            return ProbeResult(self.connect_errors[number], is_connected=False)
        return ProbeResult("GET /health answers 503" if path and number in self.loading else "")

    async def keep(self, *numbers):
        """List these servers. The pods of any others are terminating, and no longer ready."""
        pods = self.namespace.pods
        leaving = {name: each._replace(is_terminating=True, is_ready=False) for name, each in pods.items.items()}
        pods.replace(leaving | {each.name: each for each in map(pod, numbers)})
        self.set_servers(self.service, self.profile, numbers, **self.settings)
        await asyncio.sleep(0.01)

    async def submit(self):
        """Have server 1 accept a task."""
        await self.keep(1)
        assert self.start("POST /tasks", {}).respond({"id": ID}, 202).end().server == 1

    def takers(self):
        """Return the servers that get new work."""
        exchanges = [self.start("POST /predict", {}) for _ in range(12)]
        return {exchange.end().server for exchange in exchanges}


@pytest.fixture(params=["ranking", "pods"])
def run(request, clock, caplog):
    async def main(scene, profile="http", **settings):
        site = Site(clock, request.param, profile, settings)
        async with asyncio.TaskGroup() as tasks:
            parts = (site.service.watcher, site.service.exchange, site.service.pool.upkeep)
            running = [tasks.create_task(each.run()) for each in parts]
            await scene(site)
            for task in running:
                task.cancel()

    caplog.set_level("INFO")
    with asyncio.Runner(loop_factory=lambda: VirtualEventLoop(clock)) as runner:
        yield lambda *arguments, **settings: runner.run(main(*arguments, **settings))


def test_a_new_server_gets_no_work_while_its_health_route_answers_503_and_no_probes_afterwards(run):
    async def scene(site):
        site.loading = {2}
        await site.keep(1, 2)
        await asyncio.sleep(START_SECONDS / 2)
        assert site.takers() == {1}
        assert list(site.directory.pools()) == ["127.0.0.1:8000"]
        site.loading.clear()
        await asyncio.sleep(2)
        calls = site.health_calls
        await asyncio.sleep(600)
        assert site.health_calls == calls
        assert site.takers() == {1, 2}

    run(scene)


def test_servers_whose_health_route_never_works_all_get_requests_at_once(run):
    async def scene(site):
        site.loading = {1, 2, 3}
        await site.keep(1, 2)
        site.call("POST /predict", {}, {})
        assert site.takers() == {1, 2}
        await asyncio.sleep(3)
        await site.keep(1, 2, 3)
        assert site.takers() == {1, 2, 3}

    run(scene)


def test_a_start_is_bounded_in_time(run):
    async def scene(site):
        site.loading = {2}
        await site.keep(1, 2)
        await asyncio.sleep(START_SECONDS + 2)
        assert site.takers() == {1, 2}

    run(scene)


@pytest.mark.parametrize("others", [(2,), ()], ids=["beside another", "the last"])
def test_a_removed_server_gets_only_follow_ups_and_is_drained_once_they_end(run, caplog, others):
    async def scene(site):
        await site.submit()
        await site.keep(*others)
        assert site.takers() == (set(others) or {None})
        assert site.directory.pools()["127.0.0.1:8000"] == ["follow-ups"]
        await asyncio.sleep(3 * QUIET_SECONDS)
        for _ in range(5):
            assert site.call(POLL).server == 1
            await asyncio.sleep(MAX_POLL_GAP_SECONDS / 2)
        assert DRAINED not in caplog.text
        await asyncio.sleep(QUIET_SECONDS)
        assert caplog.text.count(DRAINED) == 1

    run(scene)


def test_a_drain_is_certain_only_some_time_after_requests_have_skipped_the_picker(run, caplog):
    async def scene(site):
        await site.keep(1)
        site.pools.shared.bypassed_until = site.clock.monotonic()
        await site.keep(2)
        await asyncio.sleep(BYPASS_SECONDS - 5)
        assert (caplog.text.count("check before you stop it"), caplog.text.count(DRAINED)) == (1, 0)
        await asyncio.sleep(10)
        assert caplog.text.count(DRAINED) == 1

    run(scene)


def test_a_server_that_reports_a_running_task_is_not_drained(run, caplog):
    async def scene(site):
        await site.keep(1)
        tasks = site.pool.engines[0].state.tasks
        await site.keep(2)
        for _ in range(30):
            tasks.record_report(1, site.clock.monotonic())
            await asyncio.sleep(5)
        assert DRAINED not in caplog.text
        await asyncio.sleep(QUIET_SECONDS)
        assert DRAINED in caplog.text

    run(scene)


@pytest.mark.parametrize(("error", "seconds"), [("", DRAIN_SECONDS), ("Connection refused", 1), ("no answer", 3)])
def test_a_drain_ends_when_the_server_stops_or_its_time_is_over(run, caplog, error, seconds):
    async def scene(site):
        await site.submit()
        await site.keep(2)
        site.connect_errors[1] = error
        await asyncio.sleep(seconds + 0.5)
        await site.keep(2)
        assert site.call(POLL).server == 2
        assert list(site.directory.pools()) == ["127.0.0.2:8000"]
        assert f"{endpoint(1)} is gone" in caplog.text
        assert DRAINED not in caplog.text

    run(scene)


def test_a_server_that_is_listed_again_gets_work_and_keeps_its_unfetched_task(run, caplog):
    async def scene(site):
        await site.submit()
        await site.keep()
        await site.keep(1)
        assert site.takers() == {1}
        await site.keep()
        await asyncio.sleep(2 * QUIET_SECONDS)
        assert DRAINED not in caplog.text

    run(scene)


def test_a_session_fetches_from_its_draining_server_and_takes_new_work_elsewhere(run, caplog):
    async def scene(site):
        await site.keep(1)
        site.call("POST /queue/join", {"session_hash": "abc"}, {"event_id": ID})
        await site.keep(2)
        assert site.call("GET /queue/data?session_hash=abc").server == 1
        assert site.call("POST /queue/join", {"session_hash": "abc"}).server == 2
        await asyncio.sleep(2 * QUIET_SECONDS)
        assert DRAINED in caplog.text

    run(scene, "gradio")


@pytest.mark.parametrize("others", [(2,), ()], ids=["beside another", "the last"])
def test_follow_ups_that_run_the_model_keep_to_a_draining_servers_slots(run, others):
    async def scene(site):
        await site.submit()
        site.settings = {"admission": Admission(slots=1, max_wait_seconds=60)}
        await site.keep(*others)
        first, second = (site.start("POST /upscale", {"source": ID}) for _ in range(2))
        await asyncio.sleep(5)
        assert (first.server, second.server) == (1, None)
        first.respond({}).end()
        await asyncio.sleep(1)
        assert second.end().server == 1

    run(scene)


def test_a_sticky_client_reads_from_its_draining_server_until_it_sends_new_work(run):
    async def scene(site):
        await site.keep(1)
        cookie = site.call("POST /tasks", {}, {"id": ID}).cookie
        await site.keep(2)
        assert site.call("GET /result", cookie=cookie).server == 1
        moved = site.call("POST /tasks", {}, cookie=cookie)
        poll = site.call(POLL, cookie=moved.cookie)
        assert (moved.server, poll.server, poll.cookie) == (2, 1, "")

    run(scene, settings=GatewaySettings(sticky="cookie"))


def test_a_follow_up_needs_no_cold_start_after_a_scale_to_zero(run):
    async def scene(site):
        await site.submit()
        site.settings = {"asleep": True}
        await site.keep()
        servers = ServerList(site.directory)
        assert servers.version()
        assert set(servers.pools) == {"waking", "127.0.0.1:8000"}
        assert site.call(POLL).server == 1

    run(scene)


@only_pods
def test_a_pod_that_its_service_no_longer_selects_drains_until_it_is_deleted(run):
    async def scene(site):
        await site.submit()
        site.namespace.pods.replace({"pod-1": pod(1, app="old"), "pod-2": pod(2)})
        site.pool.update()
        assert (site.call(POLL).server, site.takers()) == (1, {2})
        site.namespace.pods.update("pod-1", None)
        site.pool.update()
        assert site.call(POLL).server == 2

    run(scene)


@only_pods
def test_a_gateway_that_starts_during_a_rollout_knows_the_terminating_pods(run):
    async def scene(site):
        site.namespace.pods.update("pod-1", pod(1))
        await site.keep(2)
        assert site.directory.pools()["127.0.0.1:8000"] == ["follow-ups"]

    run(scene)


@pytest.mark.parametrize("run", ["ranking"], indirect=True)
@pytest.mark.parametrize("answers", [[(2,)], [(1, 2), (2,)], [(1, 2), (1,)], [(2, 3)]], ids=str)
def test_a_task_stays_reachable_while_the_addresses_of_its_host_name_change(run, monkeypatch, answers):
    numbers = [1]

    async def look_up(*_, **__):
        return [(0, 0, 0, "", (f"127.0.0.{number}", 0)) for number in numbers]

    async def scene(site):
        await site.submit()
        for answer in answers:
            numbers[:] = answer
            await asyncio.sleep(11)
            assert site.takers() == set(answer)
            assert {site.call(POLL).server for _ in range(8)} == {1}

    monkeypatch.setattr(VirtualEventLoop, "getaddrinfo", look_up)
    monkeypatch.setattr("support.gateway_pools.endpoint", lambda _: "http://app:8000")
    run(scene)
