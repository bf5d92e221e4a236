"""The simulated services of a crossed scene, and what its trouble does to them."""

from collections import deque
from dataclasses import dataclass, field, replace
from math import inf
from random import Random
from typing import Any

from lab.models.servers.server import Request, Server
from lab.simulations.scaling.crossed.scenes import CrossedScene, Trouble, Wait
from lab.simulations.scaling.random.fronts import QueueService
from lab.simulations.scaling.scene import SceneService
from lab.simulations.scaling.scrapes import ScrapeAttempt, ScrapeModel
from lab.simulations.scaling.service import Replica
from trimtab_controller.model.traffic import EndpointTraffic, Traffic, TrafficTotals

DEPENDENCY_SHARE = 0.7
"""The share of the load that a saturated dependency lets through, however many replicas ask."""
POD_LOSS_INTERVAL_SECONDS = 8.0
"""The pods of a lost node turn unready one after another."""
SLOW_SCRAPE_PERIOD = 4
SLOW_SCRAPE_REQUESTS = 6.0
"""A slow scrape takes as long as this many requests, which is beyond the SLO."""
MAX_SLOW_SCRAPE_SECONDS = 9.0
"""Just below the scrape's timeout."""


@dataclass(frozen=True)
class TroubledScrapes(ScrapeModel):
    """During `Trouble.SLOW_SCRAPE`, every fourth scrape of each server is slow."""

    crossed: CrossedScene = field(kw_only=True)

    def attempt(self, server: Server, at: float, rng: Random) -> ScrapeAttempt:
        """Scrape a server that has been advanced to this time."""
        attempt = super().attempt(server, at, rng)
        crossed = self.crossed
        if not crossed.has(Trouble.SLOW_SCRAPE, at) or at // crossed.scrape_seconds % SLOW_SCRAPE_PERIOD:
            return attempt
        slow_seconds = min(SLOW_SCRAPE_REQUESTS * crossed.request_seconds, MAX_SLOW_SCRAPE_SECONDS)
        return attempt._replace(seconds=max(attempt.seconds, slow_seconds))


class TroubledService(SceneService):
    """A service that may lose a node, or share a saturated dependency.

    Args:
        arguments: those of the service that it extends.
    """

    def __init__(self, crossed: CrossedScene, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._crossed = crossed
        self._scrape_seconds = crossed.scrape_seconds
        self._lost: list[Replica] = []
        self._to_lose: list[Replica] | None = None

    @property
    def requests(self) -> int:
        """The requests that have arrived."""
        return self._requests

    def count_lost_pods(self, at: float) -> int:
        """Count the fleet's pods that were lost with their node, and are not back yet."""
        return sum(pod.ready_at > at and pod in self.pods for pod in self._lost)

    def scrape(self, until: float) -> None:
        """Take the scrapes that are due, and apply this second's trouble."""
        super().scrape(until)
        self._follow_ready_pods()
        if self._crossed.has(Trouble.LOST_NODE, until):
            self._lose_next_pod(until)
        if any(self._crossed.has(Trouble.DEPENDENCY, at) for at in (until, until - 1.0)):
            self._share_dependency(until)

    def _follow_ready_pods(self) -> None:
        """Adapt what stands in front of the servers. Here, nothing does."""

    def _lose_next_pod(self, at: float) -> None:
        """Make the next of half of the pods unready, until it has been evicted and replaced."""
        crossed = self._crossed
        if self._to_lose is None:
            self._to_lose = self.ready[: len(self.ready) // 2]
        is_due = at >= crossed.trouble_at + POD_LOSS_INTERVAL_SECONDS * len(self._lost)
        if not (self._to_lose and is_due and len(self.ready) > 1):
            return
        pod = self._to_lose.pop()
        self.terminated.append(replace(pod))  # its requests still finish
        pod.ready_at = pod.scraped_at = at + crossed.trouble_seconds + crossed.startup_seconds
        pod.server = Server(self._profile, pod.ready_at, on_finish=pod.server.on_finish)
        pod.scrapes = deque()
        pod.attempts = deque()
        self._lost.append(pod)
        self.update_ready(at)

    def _share_dependency(self, at: float) -> None:
        """Slow all running requests down to what the dependency passes, or restore their speed once it recovers."""
        crossed = self._crossed
        servers = [pod.server for pod in (*self.pods, *self.terminated)]
        for server in servers:
            server.advance_to(at)
        passed_slots = inf
        if crossed.has(Trouble.DEPENDENCY, at):
            passed_slots = DEPENDENCY_SHARE * min(crossed.offered_slots(at), crossed.workers)
        running = sum(server.batch_size for server in servers)
        for server in servers:
            server.speed = min(passed_slots / max(running, 1), 1.0)
            server.next_event_at = at


class TroubledQueue(TroubledService, QueueService):
    """The same behind a queue. Workers in the pods, like a gateway, run as many requests as the pods have slots."""

    def _follow_ready_pods(self) -> None:
        if self._crossed.wait in (Wait.POD_WORKERS, Wait.GATEWAY):
            self.handlers = self._crossed.slots * len(self.ready)


class TroubledGateway(TroubledQueue):
    """A gateway with stated slots, in which requests wait without a time limit."""

    def __init__(self, crossed: CrossedScene, *arguments: Any) -> None:
        super().__init__(crossed, *arguments)
        self._completions = self._late = 0
        self._completed_seconds = self._longest_seconds = 0.0

    def _finish(self, request: Request) -> None:
        super()._finish(request)
        seconds = request.finished_at - request.at
        self._completions += 1
        self._late += request.violates_slo(self._profile, request.finished_at)
        self._completed_seconds += seconds
        self._longest_seconds = max(self._longest_seconds, seconds)

    def report(self, at: float) -> Traffic:
        """Return the gateway's report."""
        ages = [at - request.at for server in self._busy_servers() for _, _, request in server.batch]
        totals = TrafficTotals(
            arrivals=self._requests,
            completions=self._completions,
            busy_seconds=self._completed_seconds + sum(ages),
            completed_seconds=self._completed_seconds,
            late=self._late,
        )
        return Traffic(
            totals,
            waiting=len(self._waiting),
            running=len(ages),
            slots=self._crossed.slots,
            slots_source="stated",
            longest_seconds=max([self._longest_seconds, *ages]),
            endpoints={f"http://{pod.name}": EndpointTraffic(pod.server.in_flight) for pod in self.ready},
        )
