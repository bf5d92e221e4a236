"""Time slices for servers that swap models: each server gets a run of jobs for one model. This module is pure.

The picker chooses a job's server. The runs only keep the open jobs in the proportions for which it needs no load.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean

from trimtab.queue.lanes import LaneState
from trimtab_gateway.jobs.lanes import parse_lane
from trimtab_gateway.jobs.services import Swapping

RUN_LOADS = 16.0
"""A run lasts this many load times. More spends less time on loads, and other models and tenants wait longer."""
MIN_RUN_JOBS = 3
"""A run has at least this many jobs for each slot. The first show the time with a load, and the others without."""
SPREAD_FACTOR = 2.0
"""A server moves to a model that others run if that has this many times the jobs for each. Less causes more loads."""


@dataclass(slots=True, eq=False)
class ModelRun:
    """The jobs that one server gets without a load, from a monotonic time on.

    Attributes:
        model: None if the server holds none.
        tenant: whose turn it is; None if the server already held the model.
        is_minor: whether that tenant gives the turn to work that normally waits.
    """

    model: str | None
    started_at: float
    tenant: str | None = None
    is_minor: bool = False
    jobs_per_slot: float = 0.0


class ModelRuns:
    """One run for each server that this gateway's jobs can fill."""

    def __init__(self) -> None:
        self.runs: list[ModelRun] = []
        self._open_jobs: Counter[str | None] = Counter()
        self._slots_by_model: dict[str | None, float] = {}  # of one server
        self._mean_slots = 1.0
        self._run_seconds = self._now = 0.0

    def update(self, swapping: Swapping, open_jobs: Mapping[str, int], window: int, now: float) -> None:
        """Take in the servers, the open jobs by model, and how many jobs should be open."""
        self._now = now
        self._run_seconds = RUN_LOADS * swapping.load_seconds
        self._open_jobs = Counter(dict(open_jobs.items()))
        slots_by_model: dict[str | None, list[int]] = {}
        for model, slots in swapping.servers:
            slots_by_model.setdefault(model, []).append(slots)
        self._slots_by_model = {model: fmean(slots) for model, slots in slots_by_model.items()}
        self._mean_slots = fmean(slots for _, slots in swapping.servers)

        count = min(len(swapping.servers), window)
        if len(self.runs) < count:
            held = Counter(model for model, _ in swapping.servers) - Counter(run.model for run in self.runs)
            self.runs += [ModelRun(model, now) for model in held.elements()]
        while len(self.runs) > count:
            self.runs.remove(self.find_vacant()[0])

    def find_vacant(self) -> list[ModelRun]:
        """Return the runs whose model has the fewest open jobs for its slots, oldest first."""
        servers = Counter(run.model for run in self.runs)
        usage = {model: self._open_jobs[model] / count / self._slots(model) for model, count in servers.items()}
        lowest = min(usage.values())
        return [run for run in self.runs if usage[run.model] == lowest]

    def is_over(self, run: ModelRun) -> bool:
        """Return whether a run has had its time."""
        return self._now >= run.started_at + self._run_seconds and run.jobs_per_slot >= MIN_RUN_JOBS

    def choose_lane(self, lanes: Sequence[LaneState], ended: ModelRun) -> LaneState:
        """Return the first lane whose model no other server runs, or else the one with the most jobs per server."""
        servers = Counter(run.model for run in self.runs if run is not ended)
        jobs_per_server = []
        for lane in lanes:
            model = parse_lane(lane.name).model
            if not servers[model]:
                return lane
            weight = SPREAD_FACTOR if model == ended.model else 1.0
            jobs_per_server.append(weight * lane.queued / (servers[model] + 1))
        return lanes[jobs_per_server.index(max(jobs_per_server))]

    def replace(self, ended: ModelRun, model: str, tenant: str, *, is_minor: bool) -> ModelRun:
        """Start a run in place of another."""
        self.runs.remove(ended)
        self.runs.append(ModelRun(model, self._now, tenant, is_minor))
        return self.runs[-1]

    def record_start(self, run: ModelRun) -> None:
        """Count one more job of a run."""
        run.jobs_per_slot += 1.0 / self._slots(run.model)
        self._open_jobs[run.model] += 1

    def _slots(self, model: str | None) -> float:
        return self._slots_by_model.get(model, self._mean_slots)
