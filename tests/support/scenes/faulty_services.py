"""Services that lose requests, spread them badly or wait for nodes, and the run of a scene on one of them."""

from dataclasses import dataclass

from lab.models.servers.profile import ServerProfile
from lab.models.servers.server import Request, Server
from lab.simulations.scaling.scene import Result, Scene, Totals
from lab.simulations.scaling.service import COLD_START_SECONDS, SYNC_SECONDS, Replica, Scaler, Service, simulate_scaling
from lab.simulations.scaling.traces import Trace

DRAIN_SECONDS = 600.0
"""How long the last requests of a run may take before they count as lost."""
RESTART_SECONDS = 120.0
MAX_REQUESTS_IN_MEMORY = 12
MEAN_SECONDS_BETWEEN_CRASHES = 1200.0
NEW_NODE_SECONDS = 600.0
CONNECTED_REPLICAS = 4


class BalancedService(Service):
    """Chooses the less loaded of two replicas. It keeps its requests, since lost ones show in no server's counters."""

    def __init__(self, profile: ServerProfile, seed: int) -> None:
        super().__init__(profile, SYNC_SECONDS, seed)
        self.requests: list[Request] = []
        self.ready_counts: list[int] = []

    def send(self, request: Request) -> None:
        """Route a request, or lose it if no replica is ready."""
        self.requests.append(request)
        if self.ready:
            super().send(request)

    def scrape(self, until: float) -> None:
        """Take the scrapes that are due, and end the tick with its last second."""
        super().scrape(until)
        if until % SYNC_SECONDS == 0.0:
            self._end_tick(until)

    def _end_tick(self, at: float) -> None:
        self.update_ready(at)
        self.ready_counts.append(len(self.ready))


class RandomService(BalancedService):
    """Spreads the requests at random, as a Kubernetes Service does."""

    def _choose_replica(self, at: float) -> Replica:  # noqa: ARG002 - the load does not matter
        return self._rng.choice(self.ready)

    def _crash(self, pod: Replica, at: float) -> None:
        """Restart a pod's server, which loses its requests and its counters."""
        pod.ready_at = at + RESTART_SECONDS
        pod.scraped_at = pod.ready_at + 5.0
        pod.server = Server(self._profile, pod.ready_at)
        pod.scrapes.clear()
        self.update_ready(at)


class OutOfMemory(RandomService):
    """A server crashes when it holds more than `MAX_REQUESTS_IN_MEMORY` requests."""

    def send(self, request: Request) -> None:
        """Route a request, and crash the server that it overfills."""
        super().send(request)
        for pod in self.ready:
            if pod.server.in_flight > MAX_REQUESTS_IN_MEMORY:
                self._crash(pod, request.at)


class RandomCrashes(RandomService):
    """Each server crashes at random times, whatever its load."""

    def _end_tick(self, at: float) -> None:
        for pod in self.ready:
            if self._rng.random() < SYNC_SECONDS / MEAN_SECONDS_BETWEEN_CRASHES:
                self._crash(pod, at)
        super()._end_tick(at)


class NewNodes(RandomService):
    """Every pod after the initial ones waits for a new node."""

    def resize(self, replicas: int, at: float, warm_seconds: float = COLD_START_SECONDS) -> None:
        """Scale to this many replicas."""
        super().resize(replicas, at, NEW_NODE_SECONDS if self.pods else warm_seconds)


class PinnedConnections(RandomService):
    """Clients keep their connections to the first pods, as gRPC clients behind a Kubernetes Service do."""

    def _choose_replica(self, at: float) -> Replica:  # noqa: ARG002 - the load does not matter
        return self._rng.choice(self.ready[:CONNECTED_REPLICAS])


@dataclass(frozen=True)
class ClientResult(Result):
    """A run as its clients saw it: a late or lost request counts in the tick in which it was sent.

    Args:
        ready: the ready replicas at the end of each tick.
    """

    ready: list[int]


def run_on(service_type: type[BalancedService], scene: Scene, scaler: Scaler) -> ClientResult:
    """Simulate a scene on this kind of service."""
    service = service_type(scene.profile, scene.seed)
    seconds = SYNC_SECONDS * len(scene.loads)
    outcome = simulate_scaling(
        Trace("scene", [0.0, seconds], [0.0, 0.0]),
        scene.profile,
        scaler,
        initial_replicas=scene.initial_replicas,
        warm_seconds=scene.startup_seconds,
        service=service,
        requests=scene.requests(),
    )
    for pod in (*service.pods, *service.terminated):
        pod.server.advance_to(seconds + DRAIN_SECONDS)
    return ClientResult(outcome.replicas, _count_misses(scene, service.requests), service.ready_counts)


def _count_misses(scene: Scene, requests: list[Request]) -> list[Totals]:
    """Return the totals before the first tick and after each one."""
    misses_by_tick: list[list[bool]] = [[] for _ in scene.loads]
    for request in requests:
        is_miss = not request.finished_at or request.violates_slo(scene.profile, request.finished_at)
        misses_by_tick[int(request.at / SYNC_SECONDS)].append(is_miss)
    totals = [Totals()]
    for misses in misses_by_tick:
        totals.append(Totals(totals[-1].requests + len(misses), totals[-1].violations + sum(misses)))
    return totals
