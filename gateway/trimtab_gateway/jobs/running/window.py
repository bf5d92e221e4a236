"""How many of a queue's jobs this gateway keeps open, and which start next. This module is pure."""

from collections import Counter, deque
from collections.abc import Mapping

from trimtab.queue.lanes import Backlog
from trimtab.queue.protocol import MAX_BATCH
from trimtab_gateway.jobs.lanes import Lane, parse_lane
from trimtab_gateway.jobs.running.model_runs import MIN_RUN_JOBS, RUN_LOADS, ModelRuns
from trimtab_gateway.jobs.running.turns import Turns
from trimtab_gateway.jobs.services import Services, Swapping

PREFETCH_SHARE = 0.5
"""The part of the last second's completions that waits in the gateway, to hide the round trip to Redis."""
DURATION_WEIGHT = 0.2
"""The last job's weight in the mean duration. A higher one follows a change sooner, and is noisier."""


class Window:
    """One queue's open jobs. Times are monotonic.

    Attributes:
        open_jobs: those that are in the hold queue or on a server. The caller keeps this current.
    """

    def __init__(self, policy: str, services: Services) -> None:
        self._policy = policy
        self._services = services
        self._turns = Turns()
        self._runs: ModelRuns | None = None
        self._completed_at: deque[float] = deque()
        self._mean_seconds = 0.0
        self.open_jobs: Counter[Lane] = Counter()

    def record_success(self, sent_at: float, now: float) -> None:
        """Note a job that has just succeeded."""
        self._completed_at.append(now)
        self._mean_seconds += DURATION_WEIGHT * (now - sent_at - self._mean_seconds)

    def plan_starts(self, backlog: Backlog, allowed: Mapping[str, float], now: float) -> Mapping[str, int]:
        """Return how many jobs to start from each lane, given the most for each lane that has a service."""
        while self._completed_at and self._completed_at[0] < now - 1:
            self._completed_at.popleft()
        models = {lane.model for lane in (*map(parse_lane, allowed), *self.open_jobs)}
        swapping = self._services.swapping(self._policy, models)
        slots = self._services.capacity(self._policy, models).job_slots
        # A waiting job would take the next free server, whichever model that holds.
        prefetched = 0 if swapping else min(slots, int(PREFETCH_SHARE * len(self._completed_at)))
        size = slots + prefetched
        room = min(size - self.open_jobs.total(), MAX_BATCH)
        if room <= 0:
            return {}
        self._update_runs(swapping, backlog.deadline_seconds, size, now)
        lanes = [lane for lane in backlog.lanes if lane.name in allowed]
        return self._turns.assign(lanes, allowed, room, self._mean_seconds / size, self._runs)

    def _update_runs(self, swapping: Swapping | None, deadline_seconds: float, size: int, now: float) -> None:
        """Group the jobs by model while that saves loads, and no job would expire within a run."""
        if swapping is None or deadline_seconds < RUN_LOADS * swapping.load_seconds + MIN_RUN_JOBS * self._mean_seconds:
            self._runs = None
            return
        self._runs = self._runs or ModelRuns()
        self._runs.update(swapping, Counter(lane.model for lane in self.open_jobs.elements()), size, now)
