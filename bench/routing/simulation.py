"""Simulate one scenario with one load balancer. For a given seed, every balancer receives the same arrivals."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from math import ceil, log, sqrt
from random import Random

from bench.routing.baselines import Balancer
from bench.routing.event_loop import EventLoop
from bench.routing.scrape import Scraper
from bench.routing.servers import MEAN_SECONDS, SLOTS, BatchServer, Job, Server, SlotServer

UNEQUAL = (1.0,) * 4 + (0.7,) * 3 + (0.5,) * 2 + (0.25,)
MEAN_SLOW_SECONDS = 30.0
MEAN_NORMAL_SECONDS = 60.0
SLOWDOWN_FACTOR = 0.5
FAILED_SECONDS = 60.0
"""The latency that is charged for a failed request, as if the client had waited for a timeout."""
HPA_SECONDS, HPA_TARGET = 15.0, 0.7
WORK_SIGMA = sqrt(log(2.0))
PARETO_SHAPE = 1.5


@dataclass(frozen=True)
class Scenario:
    """The fleet, the load and the incidents of a run."""

    speeds: tuple[float, ...] = UNEQUAL
    antagonists: bool = True
    """Whether noisy neighbours slow each server down at random times."""
    load: float = 0.75
    """The arrival rate, as a fraction of the fleet's mean capacity."""
    clients: int = 20
    scrape: float = 5.0
    """The scrape interval in seconds."""
    seconds: float = 420.0
    warmup_seconds: float = 100.0
    batching: bool = False
    heavy_tailed: bool = False
    standby_servers: int = 0
    """The number of servers at the end of `speeds` that are inactive at the start."""
    events: tuple[tuple[float, str, int], ...] = ()
    """(time, event, server index) for each incident; see `Simulation._apply_event`."""
    routing: tuple[tuple[str, object], ...] = ()
    long_cpu_window: bool = False
    """Whether utilisation is averaged over twice the window of the rate."""
    surge: tuple[float, float] = (0.0, 1.0)
    """(time, factor) of a load step, after which an HPA activates the standby servers."""


@dataclass
class Result:
    """Latencies in seconds, the fraction of requests that failed, and the number left unfinished."""

    p50: float = 0.0
    p99: float = 0.0
    p999: float = 0.0
    mean: float = 0.0
    failed: float = 0.0
    unfinished: int = 0
    peak: float = 0.0
    """The largest traffic share of any server in any 5 s, relative to its share of the capacity."""
    shares: dict[int, list[int]] = field(default_factory=dict)
    """Requests per server, by 5 s interval of arrival."""


class Simulation:
    """One run: the servers, the scraper and the balancer on one event loop."""

    def __init__(self, scenario: Scenario, balancer_class: Callable[..., Balancer], seed: int) -> None:
        self.scenario = scenario
        self.loop = EventLoop()
        kind = BatchServer if scenario.batching else SlotServer
        self.servers: list[Server] = [kind(self.loop, i, v, self._finished) for i, v in enumerate(scenario.speeds)]
        for server in self.servers[len(self.servers) - scenario.standby_servers :] if scenario.standby_servers else ():
            server.active = False
        self._arrivals = Random(f"arrivals {seed}")
        self._rng = Random(f"chooser {seed}")
        self._slowdown_rng = Random(f"antagonists {seed}")
        self.window = 4.0 * scenario.scrape
        longer, rng = 2.0 * self.window if scenario.long_cpu_window else 0.0, Random(f"scrape {seed}")
        self.scraper = Scraper(self.loop, self.servers, scenario.scrape, self.window, rng, utilisation_window=longer)
        self.interval = min(scenario.scrape, 15.0)
        self.balancer = balancer_class(self.loop, self.servers, scenario.clients, self.scraper, self._rng)
        self._latencies: list[float] = []
        self._failures = self._measured = 0
        self._in_flight: dict[int, Job] = {}
        self._busy: dict[int, float] = {}
        self.result = Result()

    def run(self) -> Result:
        """Schedule the load and the incidents, run to the end, and return the measurements."""
        scenario, loop = self.scenario, self.loop
        self._rate = scenario.load * sum(s.speed for s in self.servers if s.active) * SLOTS / MEAN_SECONDS
        if scenario.antagonists:
            self._rate *= 1.0 - SLOWDOWN_FACTOR * MEAN_SLOW_SECONDS / (MEAN_SLOW_SECONDS + MEAN_NORMAL_SECONDS)
            for server in self.servers:
                loop.call_at(self._slowdown_rng.expovariate(1.0 / MEAN_NORMAL_SECONDS), self._toggle_slowdown, server)
        for when, event, server_index in scenario.events:
            loop.call_at(when, self._apply_event, event, server_index)
        if scenario.surge[0]:
            loop.call_at(scenario.surge[0], self._surge)
            loop.call_every(HPA_SECONDS, HPA_SECONDS, self._scale_out)
        loop.call_every(self._rng.uniform(0.0, self.interval), self.interval, self.balancer.tick)
        loop.call_at(self._arrivals.expovariate(self._rate), self._arrive)
        loop.run_until(scenario.seconds)
        return self._measure()

    def _arrive(self) -> None:
        """Route one new request, and schedule the next arrival."""
        loop, draw = self.loop, self._arrivals
        if self.scenario.heavy_tailed:
            # Pareto of mean MEAN_SECONDS, cut at 100 times it, which changes the mean by a few percent only.
            work = min(
                MEAN_SECONDS * (PARETO_SHAPE - 1.0) / PARETO_SHAPE * draw.paretovariate(PARETO_SHAPE),
                100.0 * MEAN_SECONDS,
            )
        else:
            work = MEAN_SECONDS * draw.lognormvariate(-WORK_SIGMA * WORK_SIGMA / 2.0, WORK_SIGMA)
        job = Job(loop.now, work, draw.randrange(self.scenario.clients))
        self._in_flight[id(job)] = job
        index = self.balancer.choose(job)
        slot = int(loop.now / 5.0)
        counts = self.result.shares.get(slot)
        if counts is None:
            counts = self.result.shares[slot] = [0] * len(self.servers)
        counts[index] += 1
        self.servers[index].accept(job)
        loop.call_at(loop.now + draw.expovariate(self._rate), self._arrive)

    def _finished(self, job: Job, ok: bool) -> None:
        del self._in_flight[id(job)]
        seconds = self.loop.now - job.arrived
        self.balancer.on_finished(job, ok, seconds)
        if job.arrived >= self.scenario.warmup_seconds:
            self._measured += 1
            self._failures += not ok
            self._latencies.append(seconds if ok else FAILED_SECONDS)

    def _toggle_slowdown(self, server: Server) -> None:
        """Start or end a server's slowdown, and schedule the next change."""
        slow = server.speed_factor != SLOWDOWN_FACTOR
        server.set_speed_factor(SLOWDOWN_FACTOR if slow else 1.0)
        mean = MEAN_SLOW_SECONDS if slow else MEAN_NORMAL_SECONDS
        self.loop.call_at(self.loop.now + self._slowdown_rng.expovariate(1.0 / mean), self._toggle_slowdown, server)

    def _surge(self) -> None:
        self._rate *= self.scenario.surge[1]

    def _scale_out(self) -> None:
        """Run one HPA sync on the mean utilisation since the last. New servers are ready before the next sync."""
        active = [s for s in self.servers if s.active]
        busy = {s.index: s.busy_seconds() for s in active}
        utilisation = sum(busy[i] - self._busy.get(i, 0.0) for i in busy) / HPA_SECONDS / len(active)
        self._busy = busy
        if utilisation > 1.1 * HPA_TARGET:
            idle = [s for s in self.servers if not s.active]
            for server in idle[: ceil(len(active) * utilisation / HPA_TARGET) - len(active)]:
                self.loop.call_at(self.loop.now + HPA_SECONDS - 1.0, self._apply_event, "come", server.index)

    def _apply_event(self, event: str, server_index: int) -> None:  # noqa: C901 - one case per event
        """Apply one of the scenario's incidents."""
        server = self.servers[server_index]
        match event:
            case "slow":
                server.set_speed_factor(0.25)
            case "usual":
                server.set_speed_factor(1.0)
                server.engine.failing = False
            case "fail":
                server.engine.failing = True
            case "dark":
                self.scraper.blackout = True
            case "light":
                self.scraper.blackout = False
            case "come":
                server.active = True
                self.balancer.on_membership_change()
            case "cold":
                # A cold cache: a quarter of the speed for its first 30 s.
                server.active = True
                server.set_speed_factor(0.25)
                self.loop.call_at(self.loop.now + 30.0, server.set_speed_factor, 1.0)
                self.balancer.on_membership_change()
            case "go":
                server.active = False
                self.balancer.on_membership_change()
            case "redis down" | "redis up":
                if hasattr(self.balancer, "redis_up"):
                    self.balancer.redis_up = event == "redis up"
            case "more" | "less":
                self._rate *= 2.0 if event == "more" else 0.5
            case _:
                raise ValueError(event)

    def _measure(self) -> Result:
        """Summarise the requests after the warm-up. Unfinished requests count with their age."""
        scenario, result = self.scenario, self.result
        waiting = [
            scenario.seconds - j.arrived for j in self._in_flight.values() if j.arrived >= scenario.warmup_seconds
        ]
        latencies = sorted(self._latencies + waiting)
        count = len(latencies)
        result.unfinished = len(waiting)
        result.mean = sum(latencies) / count
        result.p50, result.p99, result.p999 = (latencies[min(count - 1, int(q * count))] for q in (0.5, 0.99, 0.999))
        result.failed = self._failures / max(1, self._measured)
        total = sum(s.speed for s in self.servers)
        fair = [s.speed / total for s in self.servers]
        for slot, counts in result.shares.items():
            if slot * 5.0 >= scenario.warmup_seconds and (whole := sum(counts)):
                result.peak = max(result.peak, *(c / whole / f for c, f in zip(counts, fair, strict=True)))
        return result


def run_scenario(scenario: Scenario, balancer_class: Callable[..., Balancer], seed: int) -> Result:
    """Simulate one scenario with one balancer. A controller-based balancer gets the scenario's policy settings."""
    if hasattr(balancer_class, "interval"):
        fields = {
            "interval": min(scenario.scrape, 15.0),
            "window": 4.0 * scenario.scrape,
            "routing": {**dict(balancer_class.routing), **dict(scenario.routing)},  # type: ignore[attr-defined]
        }
        balancer_class = type(balancer_class.__name__, (balancer_class,), fields)  # type: ignore[arg-type]
    return Simulation(scenario, balancer_class, seed).run()
