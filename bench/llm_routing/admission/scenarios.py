"""The workloads of the admission benchmark, with their measured capacities."""

from __future__ import annotations

from dataclasses import dataclass, replace

from bench.llm_routing.workloads import HOT_PREFIX, WORKLOADS, TracePaths, Workload, generate_short
from lab.sim.batching import PrefillBatchingServer
from lab.sim.server import Server


@dataclass(frozen=True)
class Scenario:
    """A workload, and how to run it.

    Args:
        capacity: agents or requests per second with synthetic traffic, as `capacity.py` measures it.
        trace_capacity: the same with the recorded trace that docs/results.md names, if the workload uses one.
        speedup: simulated seconds per real second. It is lower at higher request rates, to keep the CPU mostly idle.
        peer_speedup: the same for the peers. It is also their queue timeout in simulated seconds, because the shortest
            that they accept is one real second.
        peer_limits: the concurrency limits to try for the peers. Without any, the workload runs only below capacity.
        is_closed_loop: whether users wait for each response, and retry a request that is refused.
    """

    workload: Workload
    capacity: float
    trace_capacity: float | None = None
    speedup: float = 10.0
    peer_speedup: float = 3.0
    peer_limits: tuple[int, ...] = ()
    is_closed_loop: bool = False
    engine_type: type[Server] = Server

    def capacity_for(self, paths: TracePaths) -> float:
        """Return the capacity with these traces."""
        trace = paths.agents if self.is_closed_loop else paths.chats
        return self.trace_capacity if trace and self.trace_capacity else self.capacity


def _shortened(name: str, seconds: float) -> Workload:
    return replace(WORKLOADS[name], seconds=seconds)


SCENARIOS = {
    scenario.workload.name: scenario
    for scenario in (
        Scenario(
            _shortened("agents", 360.0),
            capacity=94,
            trace_capacity=71,
            peer_limits=(32, 56, 72, 88),
            is_closed_loop=True,
        ),
        Scenario(_shortened("chats", 300.0), capacity=2.59, trace_capacity=1.61, peer_limits=(24, 32, 42, 56, 72)),
        Scenario(_shortened("unshared", 300.0), capacity=2.04, trace_capacity=1.27, peer_limits=(18, 24, 32, 42, 56)),
        Scenario(
            _shortened("system-prompts", 150.0),
            capacity=17.3,
            speedup=3.0,
            peer_speedup=2.0,
            peer_limits=(220, 270, 320, 400),
        ),
        Scenario(_shortened(HOT_PREFIX, 90.0), capacity=18.9, speedup=3.0),
        Scenario(
            Workload("short", generate_short, load=200.0, seconds=12.0),
            capacity=245,
            speedup=0.6,
            engine_type=PrefillBatchingServer,
        ),
    )
}
