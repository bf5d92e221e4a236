"""Simulate servers with slots behind one queue, event by event. A stopping pod has a grace period."""

from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from heapq import heappop, heappush
from itertools import count
from math import inf
from operator import attrgetter
from random import Random
from typing import Protocol

from lab.models.servers.server import Request
from lab.simulations.scaling.scene import HOUR, Scene
from lab.simulations.scaling.service import SYNC_SECONDS
from trimtab_gateway.capacity.estimate import Sample
from trimtab_gateway.capacity.learner import Learner

DEFAULT_GRACE_SECONDS = 30.0
HALF_HOUR = HOUR / 2.0


@dataclass(eq=False, slots=True)
class Pod:
    """One server. All requests of its batch advance together, and each ends at a value of `progress`."""

    name: str
    created_at: float
    ready_at: float
    in_flight: int = 0
    batch: list[tuple[float, int, Request]] = field(default_factory=list)
    queue: deque[Request] = field(default_factory=deque)
    progress: float = 0.0
    progress_at: float = 0.0
    version: int = 0


class JobWindows:
    """How many jobs the gateway lets into each server whose slots are not configured, by its real learner."""

    def __init__(self) -> None:
        self._learners: dict[Pod, Learner] = defaultdict(Learner)
        self._samples: dict[int, Sample] = {}

    def has_room(self, pod: Pod) -> bool:
        """Return whether a server may get another job."""
        return pod.in_flight < self._learners[pod].backlog_window(has_foreground=False)

    def record_sent(self, pod: Pod, job: Request, at: float) -> None:
        """Note that a server has got a job."""
        self._samples[id(job)] = self._learners[pod].record_sent(at, is_backlog=True)

    def record_completion(self, pod: Pod, job: Request, at: float) -> None:
        """Learn from a job that has succeeded."""
        learner = self._learners[pod]
        learner.record_end(self._samples.pop(id(job)), at, succeeded=True)
        learner.update()


class Autoscaler(Protocol):
    """Returns the replicas for a fleet, every `period_seconds`."""

    period_seconds: float

    def __call__(self, fleet: Fleet) -> int: ...


class Fleet:
    """The pods of one scene, and the counters that a gateway would have.

    Args:
        slot_scene: the scene, the slots of one server, and whether its requests are stored jobs.
        stops_idle_first: whether pods have a deletion cost. Otherwise the newest stops first.
        enforces_slots: whether requests wait for a slot in the common queue. Otherwise they wait in the servers,
            except for the jobs beyond each server's window.
    """

    def __init__(
        self,
        slot_scene: tuple[Scene, int, bool],
        *,
        grace_seconds: float = DEFAULT_GRACE_SECONDS,
        stops_idle_first: bool = True,
        enforces_slots: bool = True,
    ) -> None:
        self.scene, self.slots, self.are_jobs = slot_scene
        self.enforces_slots = enforces_slots
        self.grace_seconds = grace_seconds
        self._stops_idle_first = stops_idle_first
        self._step_seconds = self.scene.profile.step_seconds
        self._rng = Random(f"{self.scene.seed}:fleet")
        self._ids = count()
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._cut_jobs: set[int] = set()
        self._job_windows = JobWindows() if self.are_jobs and not enforces_slots else None
        self.at = self.busy_seconds = self.completed_seconds = self.open_seconds = self.hours = 0.0
        self.arrived = self.completed = self.on_time = self.cut = self.refused = self.running = 0
        self._sent_at: dict[int, float] = {}
        self._longest_seconds: dict[float, float] = {}
        self.is_paused = False
        self.waiting: deque[Request] = deque()
        self.pods = [self._new_pod(-HOUR) for _ in range(self.scene.initial_replicas)]
        self.ready = list(self.pods)
        self.stopping: list[Pod] = []
        self.sizes: list[int] = []

    @property
    def miss_ratio(self) -> float:
        """The share of the requests that were late, refused, cut or never finished."""
        return 1.0 - self.on_time / self.arrived if self.arrived else 0.0

    @property
    def missed(self) -> int:
        """The requests that have ended late or were refused."""
        return self.completed - self.on_time + self.refused

    @property
    def longest_seconds(self) -> float:
        """The longest time on a server in this half hour and the last, including running requests."""
        finished = (self._longest_seconds.get(self.at // HALF_HOUR - age, 0.0) for age in (0, 1))
        return max(*finished, self.at - min(self._sent_at.values(), default=self.at))

    def run(self, autoscaler: Autoscaler, requests: Sequence[Request] | None = None, max_late: float = inf) -> Fleet:
        """Run the scene until its end, or until more than `max_late` requests were late or refused."""
        arrivals = deque(self.scene.requests() if requests is None else requests)
        period = autoscaler.period_seconds
        for step in range(1, int(SYNC_SECONDS * len(self.scene.loads) / period) + 1):
            while arrivals and arrivals[0].at <= step * period:
                self._run_until(arrivals[0].at)
                self.arrived += 1
                self.waiting.append(arrivals.popleft())
                self._dispatch()
            self._run_until(step * period)
            if self.missed > max_late:
                return self
            self._resize(autoscaler(self))
        hours = self.hours
        self._run_until(self.at + self.scene.profile.latency_slo_seconds)
        self.hours = hours
        return self

    def _new_pod(self, at: float) -> Pod:
        return Pod(f"m-{next(self._ids)}", at, at + self.scene.startup_seconds * self._rng.uniform(0.9, 1.1))

    def _schedule(self, at: float, action: Callable[[], None]) -> None:
        heappush(self._events, (at, next(self._ids), action))

    def _run_until(self, until: float) -> None:
        while self._events and self._events[0][0] <= until:
            at, _, action = heappop(self._events)
            self._advance_clock(at)
            action()
            self._dispatch()
        self._advance_clock(until)

    def _advance_clock(self, at: float) -> None:
        seconds = at - self.at
        self.busy_seconds += self.running * seconds
        self.open_seconds += (self.running + len(self.waiting)) * seconds
        self.hours += (len(self.pods) + len(self.stopping)) * seconds / HOUR
        self.at = at

    def _dispatch(self) -> None:
        """Send waiting requests to the least loaded pods, with ties broken at random."""
        while self.waiting and self.ready and not self.is_paused:
            pod = self._choose_pod()
            if pod is None:
                return
            self._send(self.waiting.popleft(), pod)

    def _choose_pod(self) -> Pod | None:
        """Return the least loaded pod that may get a request; None if all are full."""
        first = int(self._rng.random() * len(self.ready))
        pods = self.ready[first:] + self.ready[:first]
        if self._job_windows is not None:
            return min(filter(self._job_windows.has_room, pods), key=attrgetter("in_flight"), default=None)
        pod = min(pods, key=attrgetter("in_flight"))
        return None if self.enforces_slots and pod.in_flight >= self.slots else pod

    def _send(self, request: Request, pod: Pod) -> None:
        self._advance(pod)
        pod.queue.append(request)
        self._sent_at[id(request)] = self.at
        if self._job_windows is not None:
            self._job_windows.record_sent(pod, request, self.at)
        pod.in_flight += 1
        self.running += 1
        self._fill_batch(pod)

    def _advance(self, pod: Pod) -> None:
        if pod.batch:
            pod.progress += (self.at - pod.progress_at) / self._step_seconds[len(pod.batch)]
        pod.progress_at = self.at

    def _fill_batch(self, pod: Pod) -> None:
        """Start the requests that fit into a pod's batch, and schedule its next completion."""
        while pod.queue and len(pod.batch) < self.scene.profile.max_batch_size:
            request = pod.queue.popleft()
            heappush(pod.batch, (pod.progress + request.output_tokens, next(self._ids), request))
        pod.version += 1
        if pod.batch:
            seconds = (pod.batch[0][0] - pod.progress) * self._step_seconds[len(pod.batch)]
            self._schedule(self.at + seconds, partial(self._complete, pod, pod.version))
        elif pod in self.stopping:
            self.stopping.remove(pod)

    def _complete(self, pod: Pod, version: int) -> None:
        if version != pod.version:
            return
        self._advance(pod)
        request = heappop(pod.batch)[2]
        pod.in_flight -= 1
        self.running -= 1
        if self._job_windows is not None:
            self._job_windows.record_completion(pod, request, self.at)
        self._record_completion(request, self.at - self._sent_at.pop(id(request)))
        self._fill_batch(pod)

    def _record_completion(self, request: Request, server_seconds: float) -> None:
        self.completed += 1
        self.completed_seconds += server_seconds
        period = self.at // HALF_HOUR
        self._longest_seconds[period] = max(self._longest_seconds.get(period, 0.0), server_seconds)
        is_in_time = self.at - request.at <= self.scene.profile.latency_slo_seconds
        self.on_time += is_in_time and id(request) not in self._cut_jobs

    def _resize(self, replicas: int) -> None:
        replicas = min(max(replicas, self.scene.min_replicas), self.scene.max_replicas)
        self.sizes.append(replicas)
        while len(self.pods) < replicas:
            self.pods.append(self._new_pod(self.at))
            self._schedule(self.pods[-1].ready_at, self._update_ready)
        while len(self.pods) > replicas:
            pod = max(self.pods, key=self._deletion_rank)
            self.pods.remove(pod)
            self._update_ready()
            if pod.in_flight:
                self.stopping.append(pod)
                self._schedule(self.at + self.grace_seconds, partial(self._kill, pod))

    def _deletion_rank(self, pod: Pod) -> tuple[bool, int, float]:
        """Order pods as a ReplicaSet does: unready, then by deletion cost, then the newest."""
        return pod.ready_at > self.at, -pod.in_flight * self._stops_idle_first, pod.ready_at

    def _update_ready(self) -> None:
        self.ready = [pod for pod in self.pods if pod.ready_at <= self.at]

    def _kill(self, pod: Pod) -> None:
        requests = [*(entry[2] for entry in pod.batch), *pod.queue]
        for request in requests:
            del self._sent_at[id(request)]
        self.cut += len(requests)
        self.running -= len(requests)
        if self.are_jobs:
            self._cut_jobs.update(map(id, requests))
            self.waiting.extendleft(requests)
        pod.batch.clear()
        pod.queue.clear()
        self._fill_batch(pod)
