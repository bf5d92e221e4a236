"""Which servers are probed, and when they get requests again."""

import asyncio

import pytest
from support.gateway_pools import Pools, answer, namespace_with, number_of, pod

from lab.clock import VirtualEventLoop
from trimtab_gateway.pool.health_check import ProbeResult
from trimtab_gateway.pool.pod_membership import PodMembership
from trimtab_gateway.pool.pod_membership import PodRule as Rule
from trimtab_gateway.pool.watcher import INTERVAL_SECONDS

REFUSED = ProbeResult("Connection refused", is_connected=False)
HANGS = ProbeResult("no answer within 3 s")
UNHEALTHY = ProbeResult("GET /health answers 503")


class Fleet(Pools):
    """One service, whose servers give the probe the results in `faults`, and fail requests if they are in `failing`."""

    def __init__(self, clock):
        super().__init__(clock, send_probe=self._probe)
        self.faults = {}
        self.failing = set()
        self.probes = []
        self.service = self.add("llm", [1, 2, 3])

    async def _probe(self, upstream, path):
        self.probes.append((number_of(upstream.address), path))
        return self.faults.get(number_of(upstream.address), ProbeResult())

    async def send(self, seconds):
        """Send ten short requests a second, and return their servers."""
        servers = []
        for _ in range(round(10 * seconds)):
            assignment = self.route()
            servers.append(number_of(assignment.address))
            answer(assignment, 500 if servers[-1] in self.failing else 200)
            await asyncio.sleep(0.1)
        return servers


@pytest.fixture
def run(clock):
    async def with_watcher(scenario):
        fleet = Fleet(clock)
        watcher = asyncio.create_task(fleet.service.watcher.run())
        await scenario(fleet)
        assert not watcher.done()
        watcher.cancel()

    with asyncio.Runner(loop_factory=lambda: VirtualEventLoop(clock)) as runner:
        yield lambda scenario: runner.run(with_watcher(scenario))


def test_healthy_servers_are_probed_only_when_they_are_new(run):
    async def scenario(fleet):
        assert set(await fleet.send(60)) == {1, 2, 3}
        assert fleet.probes == [(number, "/health") for number in (1, 2, 3)]

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("fault", [REFUSED, HANGS, UNHEALTHY], ids=["refuses", "hangs", "reports an error"])
def test_a_dead_server_costs_one_request_and_returns_as_soon_as_it_is_up(run, fault):
    async def scenario(fleet):
        fleet.faults[1] = fault
        fleet.failing.add(1)
        assert (await fleet.send(300)).count(1) == 1
        assert f"127.0.0.1:8000 is down ({fault.error})" in fleet.service.pool.health.problems()[0]
        assert "127.0.0.1:8000" not in fleet.directory.pools(), "Envoy must not retry there"
        fleet.faults.clear()
        fleet.failing.clear()
        await asyncio.sleep(INTERVAL_SECONDS)
        probes = len(fleet.probes)
        assert (await fleet.send(10)).count(1) > 20
        assert len(fleet.probes) == probes

    run(scenario)


@pytest.mark.slow(except_for=["hangs"])
@pytest.mark.parametrize("fault", [HANGS, UNHEALTHY], ids=["hangs", "reports an error"])
def test_a_health_route_that_fails_on_every_server_takes_none_out(run, fault):
    async def scenario(fleet):
        fleet.faults = dict.fromkeys((1, 2, 3), fault)
        fleet.failing.add(1)
        await fleet.send(2)
        fleet.failing.clear()
        assert fleet.probes
        await fleet.send(120)
        assert set(await fleet.send(5)) == {1, 2, 3}

    run(scenario)


def test_a_server_that_passes_the_probe_but_fails_requests_is_still_avoided(run):
    async def scenario(fleet):
        fleet.failing.add(1)
        assert (await fleet.send(100)).count(1) < 15

    run(scenario)


def test_requests_are_still_sent_when_every_server_is_down(run):
    async def scenario(fleet):
        fleet.faults = dict.fromkeys((1, 2, 3), REFUSED)
        fleet.failing = {1, 2, 3}
        assert len(await fleet.send(5)) == 50

    run(scenario)


def test_a_new_pod_gets_requests_once_it_accepts_a_connection(run):
    async def scenario(fleet):
        pool = fleet.service.pool
        namespace = namespace_with(fleet.clock, [pod(n) for n in range(1, 6)])
        pool.members.sources = (PodMembership(namespace, Rule()), *pool.members.sources)
        fleet.faults[5] = REFUSED  # like the worker of a multi-node replica
        namespace.pods.items = {
            name: each._replace(ready_at=fleet.clock.time()) for name, each in namespace.pods.items.items()
        }
        pool.update()
        fleet.publish(fleet.service, [1, 2, 3])
        await asyncio.sleep(0.01)
        assert set(await fleet.send(10)) == {1, 2, 3, 4}
        assert {path for number, path in fleet.probes if number == 5} == {None}

    run(scenario)


@pytest.mark.parametrize("head_start_seconds", [0, 120], ids=["all at once", "one is ejected first"])
def test_after_an_outage_of_the_whole_service_all_servers_return_as_soon_as_one_answers(run, head_start_seconds):
    async def scenario(fleet):
        fleet.failing = {1}
        await fleet.send(head_start_seconds)
        fleet.failing = {1, 2, 3}
        await fleet.send(80)
        fleet.failing.clear()
        assert set(await fleet.send(3)) == {1, 2, 3}

    run(scenario)


def test_a_peer_that_flaps_gives_an_ejected_server_only_one_extra_trial(run):
    async def scenario(fleet):
        fleet.failing = {1}
        await fleet.send(60)
        servers = []
        for _ in range(10):
            for fleet.failing in ({1, 2}, {1}):
                servers += await fleet.send(3)
        assert servers.count(1) <= 6

    run(scenario)
