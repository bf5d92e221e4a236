"""Simulate the workers of a list. A task's course is fixed when a worker takes it, since no later task overtakes it."""

from bisect import bisect_right
from collections import deque
from dataclasses import dataclass, field
from heapq import heapify, heappush, heapreplace
from itertools import count
from math import ceil

from lab.simulations.scaling.backlog.scenes import WARM_UP_SECONDS, BacklogScene
from trimtab_controller.model.backlog import BacklogFlow, BacklogView


@dataclass(slots=True)
class Worker:
    """One replica.

    Args:
        consumes_at: when it has loaded its model, and asks for its first task.
        free_at: a heap of the times at which its threads are free.
        starts: the start of each of its latest tasks, as many as it prefetches.
        tasks: (start, end) of the tasks that it has taken, if its metrics are needed.
        taken: how many tasks it has taken.
    """

    name: str
    created_at: float
    ready_at: float
    consumes_at: float
    free_at: list[float]
    starts: deque[float]
    tasks: list[tuple[float, float]] = field(default_factory=list)
    taken: int = 0

    def count_running(self, now: float) -> int:
        """Return its busy threads."""
        return sum(end > now for end in self.free_at) if self.consumes_at <= now else 0

    def count_started(self, now: float) -> int:
        """Return the tasks that it has started, once it consumes."""
        return self.taken - sum(start > now for start in self.starts)


class WorkerFleet:
    """The replicas and their list. A removed replica finishes what it holds.

    Attributes:
        stopping: the removed replicas that still work.
        taken: the tasks that have left the list.
        late: those of them that arrived after the warm-up, and end after the target.
    """

    def __init__(self, scene: BacklogScene, replicas: int, *, has_metrics: bool = False) -> None:
        self.scene = scene
        self.now = 0.0
        self.workers: list[Worker] = []
        self.stopping: list[Worker] = []
        self.taken = self.late = 0
        self._has_metrics = has_metrics
        self._names = count()
        self._asks_at: list[tuple[float, int]] = []  # a heap of when each replica next asks for a task
        self._dependency = [0.0] * scene.dependency_slots
        self._prefetched: list[tuple[int, float]] = []  # each task's number, and when it is acknowledged
        self._add_workers(replicas, -scene.startup_seconds - scene.load_seconds)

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
        busy = [worker for worker in removed if worker.count_running(self.now)]
        self.stopping += busy
        return sum(max(worker.free_at) - self.now for worker in busy)

    def _add_workers(self, replicas: int, at: float) -> None:
        scene = self.scene
        ready_at = at + scene.startup_seconds
        consumes_at = ready_at + scene.load_seconds
        for _ in range(replicas):
            heappush(self._asks_at, (consumes_at, len(self.workers)))
            free_at = [consumes_at] * scene.threads
            starts = deque([consumes_at] * scene.prefetch, scene.prefetch)
            self.workers.append(Worker(f"m-{next(self._names)}", at, ready_at, consumes_at, free_at, starts))

    def run_until(self, now: float) -> None:
        """Let the workers take tasks up to a time."""
        self.now = now
        arrivals, durations, asks_at = self.scene.arrivals, self.scene.durations, self._asks_at
        target_seconds = self.scene.target_seconds
        acks_late = self.scene.late_multiplier > 0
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
            worker.taken += 1
            acknowledged_at = end if acks_late else start
            if acknowledged_at > now:
                self._prefetched.append((number, acknowledged_at))
            if self._has_metrics:
                worker.tasks.append((start, end))
            self.late += end - arrived_at > target_seconds and arrived_at > WARM_UP_SECONDS
            self.taken = number + 1
        self._prefetched = [task for task in self._prefetched if task[1] > now]
        self.stopping = [worker for worker in self.stopping if worker.count_running(now)]

    def read_backlog(self, before: BacklogView | None, seconds: float) -> BacklogView:
        """Return what Redis shows, `seconds` after the last reading. Only Celery's keys show prefetched tasks."""
        prefetched = self._prefetched if self.scene.broker == "celery" else []
        if before is None:
            return BacklogView(self.listed, len(prefetched), running=self._count_shown_running())
        arrived_before = bisect_right(self.scene.arrivals, self.now - seconds)
        flow = BacklogFlow(
            seconds,
            before.waiting,
            still_listed=max(arrived_before - self.taken, 0),
            still_prefetched=sum(number < arrived_before for number, _ in prefetched),
        )
        oldest_seconds = 0.0
        if self.listed or prefetched:  # like the real reader, count from the reading that first saw the task
            oldest = prefetched[0][0] if prefetched and self.scene.late_multiplier else self.taken - len(prefetched)
            oldest_seconds = self.now - seconds * ceil(self.scene.arrivals[oldest] / seconds)
        running = self._count_shown_running()
        return BacklogView(self.listed, len(prefetched), running=running, flow=flow, oldest_wait_seconds=oldest_seconds)

    def _count_shown_running(self) -> int | None:
        """Return the running tasks that a key shows. Dramatiq's count includes the prefetched ones."""
        if self.scene.broker not in {"rq", "dramatiq"}:
            return None
        return len(self._prefetched) + sum(each.count_running(self.now) for each in self.workers + self.stopping)
