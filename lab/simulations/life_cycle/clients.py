"""Requests that follow the ranking, go to the Service, or wait in a queue, and what the servers report of them."""

from dataclasses import dataclass
from itertools import count
from math import inf, nan

from lab.clock import VirtualClock
from lab.simulations.life_cycle.cluster import KEY, Cluster, Pod
from lab.simulations.life_cycle.queues import BullMq, Queue
from lab.simulations.life_cycle.redis import Redis
from trimtab.contract import WANTED_SECONDS, Keys, parse_ranking
from trimtab_common.signals import Signal

PATIENCE_SECONDS = 600.0
"""How long a client waits. A job waits for ever."""
DELAY_SECONDS = 200.0
WINDOW_SECONDS = 60.0
SLOTS = 4
"""A server with more requests than this misses the SLO."""
SLO_SECONDS = 100.0


@dataclass
class Request:
    """One request, with Unix times. A delayed job arrives when it is due."""

    id: str
    arrived_at: float
    seconds: float
    pod: Pod | None = None
    ends_at: float = inf


class Clients:
    """The service's callers, or the producers and workers of its queue.

    Attributes:
        follow_ranking: whether they use the gateway or the client library. Neither serves an observed policy.
        is_asleep: whether the ranking tells them to wait.
        limit: that of the queue, as of the last `refresh`.
    """

    def __init__(self, cluster: Cluster, redis: Redis, queue: Queue | None, clock: VirtualClock) -> None:
        self._cluster = cluster
        self._redis = redis.client
        self._queue = queue
        self._clock = clock
        self._ids = map(str, count())
        self._sent: list[Request] = []
        self._leased: list[Request] = []
        self._delayed: list[Request] = []
        self._ranked: set[str] = set()
        self.waiting: list[Request] = []
        self.follow_ranking = True
        self.is_asleep = False
        self.limit: int | None = None

    @property
    def ranked_pods(self) -> list[Pod]:
        """The ready pods in the ranking."""
        return [pod for pod in self._cluster.ready_pods if pod.name in self._ranked]

    @property
    def has_due_requests(self) -> bool:
        """Whether a request waits, or a delayed job is due that no worker has promoted yet."""
        return bool(self.waiting) or any(request.arrived_at <= self._clock.time() for request in self._delayed)

    def refresh(self) -> None:
        """Read the ranking and the limit."""
        text = self._redis.get(Keys(KEY).ranking)
        ranking = parse_ranking(text) if text else None
        self._ranked = {row.instance for row in ranking.endpoints} if ranking else set()
        self.is_asleep = bool(ranking and ranking.asleep)
        self.limit = self._queue.read_limit() if self._queue else None

    def send(self, number: int, seconds: float, kind: str) -> None:
        """Begin requests, which are jobs of one of `JOB_KINDS` if there is a queue."""
        is_delayed = kind == "delayed"
        due_at = self._clock.time() + (DELAY_SECONDS if is_delayed else 0.0)
        for _ in range(number):
            request = Request(next(self._ids), due_at, seconds)
            (self._delayed if is_delayed else self.waiting).append(request)
            if self._queue:
                self._queue.add(request.id, kind, due_at)

    def dispatch(self) -> None:
        """Send the waiting requests if there is a server, and otherwise ask for one."""
        now = self._clock.time()
        self._sent = [request for request in self._sent if now < request.ends_at + WINDOW_SECONDS]
        if self._queue:
            self._work(self._queue)
            return
        self.waiting = [request for request in self.waiting if now < request.arrived_at + PATIENCE_SECONDS]
        pods = self.ranked_pods if self.follow_ranking else self._cluster.ready_pods
        while self.waiting and pods:
            self._start(self.waiting[0], pods)
        if self.waiting and self.follow_ranking and self.is_asleep:
            self._redis.set(Keys(KEY).wanted, self.waiting[0].arrived_at, ex=WANTED_SECONDS)

    def count_running(self, pod: Pod | None = None) -> int:
        """Return the requests on a pod, or on all that exist."""
        pods = self._cluster.pods if pod is None else (pod,)
        return sum(request.pod in pods and request.ends_at > self._clock.time() for request in self._sent)

    def read_signals(self, pod: Pod) -> dict[Signal, float]:
        """Return a ready server's metrics, as Prometheus would."""
        running = self.count_running(pod)
        completed = sum(request.pod == pod for request in self._sent) - running
        latency = SLO_SECONDS * max(running, 1) / SLOTS if completed or running else nan
        return {
            Signal.RATE: completed / WINDOW_SECONDS,
            Signal.IN_FLIGHT: float(running),
            Signal.LATENCY: latency,
            Signal.LATENCY_QUANTILE: latency,
            Signal.ERRORS: 0.0 if completed else nan,
        }

    def _work(self, queue: Queue) -> None:
        """End and start jobs. Workers take none while no server is ready, so none fails."""
        now = self._clock.time()
        if ended := [request.id for request in self._leased if request.ends_at <= now]:
            queue.complete(ended)
            self._leased = [request for request in self._leased if request.id not in ended]
        while isinstance(queue, BullMq) and self._delayed and self._delayed[0].arrived_at <= now:
            queue.promote(self._delayed[0].id)
            self.waiting.append(self._delayed.pop(0))
        pods = self._cluster.ready_pods
        if self.waiting and pods:
            taken = queue.take(len(self.waiting))
            for request in [request for request in self.waiting if request.id in taken]:
                self._start(request, pods)
                self._leased.append(request)

    def _start(self, request: Request, pods: list[Pod]) -> None:
        self.waiting.remove(request)
        request.pod = min(pods, key=self.count_running)
        request.ends_at = self._clock.time() + request.seconds
        self._sent.append(request)
