"""Simulate the workers of a list. A task's course is fixed when a worker takes it, since no later task overtakes it."""

from bisect import bisect_right
from collections import deque
from dataclasses import dataclass, field
from heapq import heapify, heappush, heapreplace
from itertools import count

from lab.simulations.scaling.backlog.scenes import WARM_UP_SECONDS, BacklogScene
from trimtab_controller.model.backlog import BacklogFlow, BacklogView


@dataclass(slots=True)
class Worker:
    """One replica.

    Args:
        free_at: a heap of the times at which its threads are free.
        starts: the start of each of its latest tasks, as many as it prefetches.
        tasks: (start, end) of the tasks that it has taken, if its metrics are needed.
    """

    name: str
    created_at: float
    ready_at: float
    free_at: list[float]
    starts: deque[float]
    tasks: list[tuple[float, float]] = field(default_factory=list)


class WorkerFleet:
    """The replicas and their list. A removed replica finishes what it holds.

    Attributes:
        taken: the tasks that have left the list.
        late: those of them that arrived after the warm-up, and end after the target.
    """

    def __init__(self, scene: BacklogScene, replicas: int, *, has_metrics: bool = False) -> None:
        self.scene = scene
        self.now = 0.0
        self.workers: list[Worker] = []
        self.taken = self.late = 0
        self._has_metrics = has_metrics
        self._names = count()
        self._asks_at: list[tuple[float, int]] = []  # a heap of when each replica next asks for a task
        self._dependency = [0.0] * scene.dependency_slots
        self._prefetched: list[tuple[int, float]] = []  # each task's number, and its start
        self._add_workers(replicas, -scene.startup_seconds)

    @property
    def arrived(self) -> int:
        """The tasks that have been pushed so far."""
        return bisect_right(self.scene.arrivals, self.now)

    @property
    def listed(self) -> int:
        """The length of the list."""
        return self.arrived - self.taken

    def resize(self, replicas: int) -> float:
        """Start replicas, or remove the newest. Return the seconds for which the removed ones still work."""
        removed = self.workers[replicas:]
        if removed:
            del self.workers[replicas:]
            self._asks_at = [entry for entry in self._asks_at if entry[1] < replicas]
            heapify(self._asks_at)
        self._add_workers(replicas - len(self.workers), self.now)
        return sum(max(max(worker.free_at) - self.now, 0.0) for worker in removed if worker.ready_at <= self.now)

    def _add_workers(self, replicas: int, at: float) -> None:
        scene = self.scene
        ready_at = at + scene.startup_seconds
        for _ in range(replicas):
            heappush(self._asks_at, (ready_at, len(self.workers)))
            starts = deque([ready_at] * scene.prefetch, scene.prefetch)
            self.workers.append(Worker(f"m-{next(self._names)}", at, ready_at, [ready_at] * scene.threads, starts))

    def run_until(self, now: float) -> None:
        """Let the workers take tasks up to a time."""
        self.now = now
        arrivals, durations, asks_at = self.scene.arrivals, self.scene.durations, self._asks_at
        target_seconds = self.scene.target_seconds
        for number in range(self.taken, self.arrived):
            asked_at, index = asks_at[0]
            if asked_at > now:
                break
            worker, arrived_at = self.workers[index], arrivals[number]
            taken_at = max(arrived_at, asked_at)
            start = max(taken_at, worker.free_at[0])
            end = (max(start, self._dependency[0]) if self._dependency else start) + durations[number]
            if self._dependency:
                heapreplace(self._dependency, end)
            heapreplace(worker.free_at, end)
            worker.starts.append(start)
            heapreplace(asks_at, (max((worker.starts or worker.free_at)[0], taken_at), index))
            if start > now:
                self._prefetched.append((number, start))
            if self._has_metrics:
                worker.tasks.append((start, end))
            self.late += end - arrived_at > target_seconds and arrived_at > WARM_UP_SECONDS
            self.taken = number + 1
        self._prefetched = [task for task in self._prefetched if task[1] > now]

    def read_backlog(self, before: BacklogView | None, seconds: float) -> BacklogView:
        """Return what Redis shows, `seconds` after the last reading. Only Celery's keys show prefetched tasks."""
        prefetched = self._prefetched if self.scene.broker == "celery" else []
        if before is None:
            return BacklogView(self.listed, len(prefetched))
        arrived_before = bisect_right(self.scene.arrivals, self.now - seconds)
        flow = BacklogFlow(
            seconds,
            before.waiting,
            still_listed=max(arrived_before - self.taken, 0),
            still_prefetched=sum(number < arrived_before for number, _ in prefetched),
        )
        return BacklogView(self.listed, len(prefetched), flow=flow)
