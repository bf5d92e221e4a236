"""A service of model servers under a trace: who gets each request, what Prometheus scrapes, and what an autoscaler makes of it.

Every request is simulated (`lab/sim/server.py`). A new replica takes `COLD_START_SECONDS` until it serves, and shows nothing before it was scraped. Arrivals
and sizes of requests come from the seed, and are the same for every scaler.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import count
from math import ceil, exp, inf
from typing import Protocol

from bench.scaling.traces import Trace
from lab.sim.metrics import ServerMetrics
from lab.sim.profile import ServerProfile
from lab.sim.server import Request, Server
from trimtab_controller.hpa_model.behavior import History
from trimtab_controller.hpa_model.replica_calculator import Metric, Pod, Read, Replicas
from trimtab_controller.hpa_model.sync import Controller, Hpa, SyncInputs, sync

SYNC_SECONDS = 15.0
COLD_START_SECONDS = 180.0
RETENTION_SECONDS = 600.0
"""Of scrapes."""
MIN_REPLICAS, MAX_REPLICAS = 1, 60
BUSY_CORES = 1.3
"""Of a vLLM pod, whatever its load."""
LONG_PROMPT_FACTOR = 2.5
"""How much longer prompts are during a profile's `long_prompt_interval`."""
INPUT_SIGMA = 0.98
"""Spread of the lengths of prompts, as a logarithm: Azure's conversations of 2023."""


@dataclass(slots=True)
class Replica:
    """One pod. `scraped_at`: when it is scraped next."""

    name: str
    created_at: float
    ready_at: float
    scraped_at: float
    server: Server
    scrapes: deque[ServerMetrics] = field(default_factory=deque)


@dataclass(frozen=True, slots=True)
class Observation:
    """What may be seen at one instant: pods as Kubernetes lists them, the oldest first, each with what Prometheus has of it."""

    at: float
    pods: Sequence[Replica]

    @property
    def ready(self) -> list[Replica]:
        """Those that serve."""
        return [pod for pod in self.pods if pod.ready_at <= self.at]


@dataclass
class Outcome:
    """Replica-hours (asked for, so warming ones cost too), requests, those over the SLO, and replicas at each sync."""

    hours: float = 0.0
    requests: int = 0
    slo_violations: int = 0
    replicas: list[int] = field(default_factory=list)

    @property
    def violation_ratio(self) -> float:
        return self.slo_violations / max(self.requests, 1)

    @property
    def wasted_starts(self) -> int:
        """Replicas that were stopped again before they served."""
        started, count = [-inf] * self.replicas[0], 0
        for number, replicas in enumerate(self.replicas):
            count += sum((number - at) * SYNC_SECONDS < COLD_START_SECONDS for at in started[replicas:])
            started = started[:replicas] + [number] * (replicas - len(started))
        return count

    def overshoot(self, trace: Trace, profile: ServerProfile) -> float:
        """The most replicas at any time over those that the load needs from seven minutes before until ten after, but for the first quarter of an hour."""
        need = [ceil(trace(SYNC_SECONDS * n) / (0.9 * profile.knee.rps)) for n in range(len(self.replicas) + 1)]
        most = (max(need[max(n - 28, 0) : n + 41]) for n in range(60, len(self.replicas)))
        return max((count / max(of, 1) for count, of in zip(self.replicas[60:], most, strict=True)), default=0.0)


class Scaler(Protocol):
    """The HPA's bounds for the next sync, its metric, and what that shows."""

    def __call__(self, observation: Observation) -> tuple[int, int, Metric, Read]: ...


OutageSchedule = Callable[[float], bool]
"""Whether Prometheus is down at an instant."""


def generate_requests(trace: Trace, profile: ServerProfile, seed: int) -> Iterator[Request]:
    """The arrivals: by chance, around the trace's rate."""
    rng, at = random.Random(seed), 0.0
    peak_rps = 1.2 * max(trace.rate) * trace.scale
    median_input, median_output = (
        profile.input_tokens / exp(INPUT_SIGMA**2 / 2.0),
        profile.output_tokens / exp(profile.output_sigma**2 / 2.0),
    )
    while at < trace.seconds:
        at += rng.expovariate(peak_rps)
        if at < trace.seconds and rng.random() * peak_rps < trace(at):
            tokens = max(1.0, rng.lognormvariate(0.0, profile.output_sigma) * median_output)
            prompt_factor = (
                LONG_PROMPT_FACTOR if profile.long_prompt_interval[0] <= at < profile.long_prompt_interval[1] else 1.0
            )
            yield Request(at, rng.lognormvariate(0.0, INPUT_SIGMA) * median_input * prompt_factor, tokens, tokens)


class Service:
    """The replicas, and the way of a request to one of them."""

    def __init__(self, profile: ServerProfile, scrape_seconds: float, seed: int) -> None:
        self._profile, self._scrape_seconds, self._rng = profile, scrape_seconds, random.Random(f"{seed}:service")
        self._names = count()
        self.pods: list[Replica] = []
        self.terminated: list[Replica] = []
        self.ready: list[Replica] = []
        self.down: OutageSchedule = lambda _: False

    def resize(self, replicas: int, at: float, warm_seconds: float = COLD_START_SECONDS) -> None:
        """The youngest go first, as a ReplicaSet has it; they finish what they have."""
        while len(self.pods) > replicas:
            self.terminated.append(self.pods.pop())
        while len(self.pods) < replicas:
            ready_at = at + warm_seconds * self._rng.uniform(0.9, 1.1)
            scraped_at = max(ready_at, 0.0) + self._rng.uniform(0.0, self._scrape_seconds)
            server = Server(self._profile, ready_at)
            self.pods.append(Replica(f"m-{next(self._names)}", at, ready_at, scraped_at, server))
        self.update_ready(at)

    def step_rollout(self, since: float, at: float, warm_seconds: float = COLD_START_SECONDS) -> None:
        """The next step of a roll-out: once all serve, the oldest of those from before it is replaced."""
        if len(self.ready) == len(self.pods) and self.pods[0].created_at < since:
            self.terminated.append(self.pods.pop(0))
            self.resize(len(self.pods) + 1, at, warm_seconds)

    def update_ready(self, at: float) -> None:
        """Replicas whose time has come."""
        self.ready = [pod for pod in self.pods if pod.ready_at <= at]

    def send(self, request: Request) -> None:
        """To the one of two with fewer requests inside."""
        at, ready, rng = request.at, self.ready, self._rng
        one, other = ready[int(rng.random() * len(ready))].server, ready[int(rng.random() * len(ready))].server
        for server in (one, other):
            if server.next_event_at <= at:
                server.advance_to(at)
        chosen = other if other.in_flight < one.in_flight else one
        chosen.advance_to(at)
        chosen.submit(request)

    def slo_violations(self, at: float) -> int:
        """Requests over the SLO until then, with those that are still inside."""
        servers = [pod.server for pod in (*self.pods, *self.terminated)]
        for server in servers:
            server.advance_to(at)
        return sum(server.slo_violations + server.overdue for server in servers)

    def scrape(self, until: float) -> None:
        """All scrapes that are due."""
        for pod in self.ready:
            while pod.scraped_at <= until:
                if not self.down(pod.scraped_at):
                    pod.server.advance_to(pod.scraped_at)
                    pod.scrapes.append(pod.server.scrape())
                    while pod.scrapes[0].at < pod.scraped_at - RETENTION_SECONDS:
                        pod.scrapes.popleft()
                pod.scraped_at += self._scrape_seconds


def simulate_scaling(
    trace: Trace,
    profile: ServerProfile,
    scaler: Scaler,
    *,
    initial_replicas: int,
    seed: int = 1,
    scrape_seconds: float = 15.0,
    warm_seconds: float = COLD_START_SECONDS,
    down: OutageSchedule | None = None,
    rollout_at: float = inf,
    controller: Controller | None = None,
) -> Outcome:
    """What a scaler makes of a trace, over an HPA. `initial_replicas`: replicas that serve at the start; `rollout_at`: when a roll-out begins."""
    service, outcome, history = Service(profile, scrape_seconds, seed), Outcome(), History()
    service.down = down or service.down
    service.resize(initial_replicas, -2.0 * COLD_START_SECONDS, warm_seconds)
    service.update_ready(0.0)
    arrivals = generate_requests(trace, profile, seed)
    request: Request | None = next(arrivals, None)
    at = 0.0
    while at < trace.seconds:
        outcome.hours += len(service.pods) * SYNC_SECONDS / 3600.0
        # Scrapes fall between requests: a second is short enough.
        for _ in range(int(SYNC_SECONDS)):
            at += 1.0
            while request is not None and request.at <= at:
                service.send(request)
                outcome.requests += 1
                request = next(arrivals, None)
            service.scrape(at)
            service.update_ready(at)
        replicas = len(service.pods)
        outcome.replicas.append(replicas)
        min_replicas, max_replicas, metric, read = scaler(Observation(at, service.pods))
        pods = () if isinstance(read, int) else tuple(_hpa_pod(pod, at) for pod in service.pods)
        result, history = sync(
            Hpa((metric,), min_replicas, max_replicas),
            SyncInputs(Replicas(replicas, replicas), pods, (read,)),
            history,
            at=at,
            controller=controller,
        )
        if result.desired != replicas:
            service.resize(result.desired, at, warm_seconds)
        if at >= rollout_at:
            service.step_rollout(rollout_at, at, warm_seconds)
    outcome.slo_violations = service.slo_violations(at)
    return outcome


def _hpa_pod(pod: Replica, at: float) -> Pod:
    return Pod(pod.name, ready=pod.ready_at <= at, started_at=pod.created_at, ready_changed_at=min(pod.ready_at, at))
