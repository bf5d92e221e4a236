"""The simulated service of a step scene: a load balancer that knows no load, its clients, and a dependency."""

from math import inf

from lab.models.servers.server import Request
from lab.simulations.scaling.scene import Scene, SceneService
from lab.simulations.scaling.steps.scenes import DEPENDENCY_SECONDS, EVENT_AT, Clients, Event, ServerKind, StepScene

DEPENDENCY_SHARE = 0.7
"""The share of the load that a full dependency lets through, however many replicas ask."""
POOL_TARGETS = 4
"""A pool has connections for as many requests as the first fleet finishes within this many latency targets."""
RANDOM_TURNS = 10**6


class StepService(SceneService):
    """A service behind a round-robin or random load balancer. A request that finds no free connection is late."""

    def __init__(self, step: StepScene, scene: Scene) -> None:
        super().__init__(scene.profile, scene.seed, scene.scrapes)
        self._step = step
        self._scrape_seconds = step.scrape_seconds
        self._refused = 0

    def send(self, request: Request) -> None:
        """Count a request, and give it to the server whose turn it is."""
        self._requests += 1
        if self._step.clients is Clients.POOL and self._is_pool_exhausted(request.at):
            self._refused += 1
            return
        is_random = self._step.balancer == "random"
        turn = self._rng.randrange(RANDOM_TURNS) if is_random else self._requests - self._refused
        server = self.ready[turn % len(self.ready)].server
        server.advance_to(request.at)
        if self._step.server is not ServerKind.BLOCKING:  # a thread's timer includes its wait for a dependency
            request.at -= request.queued_seconds
            request.queued_seconds = 0.0
        server.submit(request)

    def _is_pool_exhausted(self, at: float) -> bool:
        for pod in self.ready:
            if pod.server.next_event_at <= at:
                pod.server.advance_to(at)
        connections = POOL_TARGETS * self._step.slo_requests * self._step.replicas
        return sum(pod.server.in_flight for pod in self.ready) >= connections

    def finished_violations(self) -> int:
        """Count the late requests that have ended, and the refused ones."""
        return super().finished_violations() + self._refused

    def slo_violations(self, at: float) -> int:
        """Count the requests that are late by this time, and the refused ones."""
        return super().slo_violations(at) + self._refused

    def scrape(self, until: float) -> None:
        """Take the scrapes that are due, and let the servers share a full dependency."""
        super().scrape(until)
        ends_at = EVENT_AT + DEPENDENCY_SECONDS
        if self._step.event is Event.FULL_DEPENDENCY and EVENT_AT <= until <= ends_at:
            self._share_dependency(
                until, DEPENDENCY_SHARE * self._step.busy_replicas(until) if until < ends_at else inf
            )

    def _share_dependency(self, at: float, passed_replicas: float) -> None:
        """Slow the busy servers down until they do the work of this many together."""
        servers = [pod.server for pod in (*self.pods, *self.terminated)]
        for server in servers:
            server.advance_to(at)
        busy = sum(bool(server.batch) for server in servers)
        for server in servers:
            server.speed = min(passed_replicas / max(busy, 1), 1.0)
            server.next_event_at = at
