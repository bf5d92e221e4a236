"""Compare autoscaling with and without an endless low-priority batch job.

A fleet runs in a closed loop at a light load, which steps to a multiple of its capacity and later falls back. Both runs
get the same interactive requests and the same policy. A model of the gateway gives the job the spare capacity.
"""

import random
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from math import inf
from statistics import fmean
from typing import Any, NamedTuple

from support.scenes.gateway import LlmService
from support.scenes.observed_server import prompt_bytes

from lab.models.servers.profile import ServerProfile
from lab.models.servers.server import Request, Server
from lab.simulations.scaling.profiles import PROFILES
from lab.simulations.scaling.scalers import Trimtab
from lab.simulations.scaling.service import SYNC_SECONDS, Observation, generate_requests, simulate_scaling
from lab.simulations.scaling.traces import Trace
from trimtab_controller.hpa_model.replica_calculator import Metric, Read
from trimtab_controller.model.snapshot import AdmissionCounters, Known
from trimtab_gateway.admission import room

REPLICAS = 4
HISTORY_SECONDS = 2400.0
"""A run with history first has this long without the job, including an overload from which it learns the capacity."""
PHASE_SECONDS = {"before": 1500.0, "peak": 900.0, "after": 1500.0}
PACING_SECONDS = 0.2
"""A server gets at most one of the job's requests in this time. It saves CPU time; the gateway has no such limit."""
JOB_WAITING = 500


class Rise(NamedTuple):
    """The interactive load, in multiples of the capacity of `REPLICAS`."""

    base_load: float = 0.6
    peak_load: float = 2.0
    ramp_seconds: float = 1.0


STEP = Rise()


class Job(NamedTuple):
    """The sizes of a batch job's requests, as multiples of the interactive ones."""

    input_factor: float
    output_factor: float


JOBS = {"small": Job(0.25, 0.25), "large": Job(3.0, 3.0), "prompts": Job(4.0, 0.2), "answers": Job(0.2, 3.0)}


@dataclass(slots=True)
class BatchRequest(Request):
    """A request with low priority."""


class BatchService(LlmService):
    """An LLM service whose gateway fills spare capacity with a job's requests, from `job_at` on."""

    def __init__(self, profile: ServerProfile, seed: int, job: Job | None, job_at: float) -> None:
        super().__init__(profile, SYNC_SECONDS, seed)
        self._job = job
        self._paced_at = inf if job is None else job_at
        self._job_at = self._paced_at
        self._job_rng = random.Random(f"{seed}:job")
        self._measure_from = job_at
        self._measured_arrivals = 0
        self._measured_admissions: list[tuple[float, Request]] = []

    def send(self, request: Request) -> None:
        """Count and queue an interactive request."""
        self._measured_arrivals += request.at >= self._measure_from
        super().send(request)

    def interactive_miss_ratio(self, at: float) -> float:
        """Return the share of the interactive requests since `job_at` that were refused or missed the SLO.

        Latency includes the wait at the gateway.
        """
        admitted = [replace(request, at=arrived_at) for arrived_at, request in self._measured_admissions]
        late = sum(request.violates_slo(self._profile, at) for request in admitted)
        refused = self._measured_arrivals - len(admitted) - len(self._waiting)
        return (late + refused) / max(self._measured_arrivals, 1)

    def counters(self) -> AdmissionCounters:
        """Return what the gateways would have written to Redis, with the job's requests counted apart."""
        counters = super().counters()
        low_priority = sum(_count_batch_requests(pod.server) for pod in self.ready)
        return replace(
            counters,
            in_flight=counters.in_flight - low_priority,
            low_priority_in_flight=low_priority,
            low_priority_waiting=JOB_WAITING if self._paced_at > self._job_at else 0,
        )

    def _run_until(self, until: float) -> None:
        """Admit interactive requests, and offer each server one of the job's at every pacing step."""
        while self._paced_at < until:
            at = self._paced_at
            super()._run_until(at)
            self._admit(at)
            if not self._waiting:
                self._submit_batch_requests(at)
            self._paced_at += PACING_SECONDS
        super()._run_until(until)

    def _submit(self, server: Server, request: Request, arrived_at: float) -> None:
        """Send an interactive request, and count its prefill."""
        self._totals["prefill_bytes"] += prompt_bytes(request)
        if arrived_at >= self._measure_from:
            self._measured_admissions.append((arrived_at, request))
        super()._submit(server, request, arrived_at)

    def _submit_batch_requests(self, at: float) -> None:
        """Send the job's next requests, one to each server that has room for background traffic."""
        for server, observed in self._observed.items():
            if self._has_room(server, room.BACKGROUND):
                request = self._draw_batch_request(at)
                self._totals["low_priority_admitted"] += 1
                self._totals["low_priority_prefill_bytes"] += prompt_bytes(request)
                observed.submit(request, at)

    def _draw_batch_request(self, at: float) -> BatchRequest:
        """Return a request of the job with random lengths."""
        assert self._job is not None
        input_tokens = self._job.input_factor * self._profile.input_tokens * self._job_rng.uniform(0.5, 1.5)
        output_tokens = self._job.output_factor * self._profile.output_tokens * self._job_rng.uniform(0.5, 1.5)
        return BatchRequest(at, input_tokens, output_tokens, output_tokens)


def _count_batch_requests(server: Server) -> int:
    """Return how many of a server's requests in flight are the job's."""
    requests = (*(request for _, _, request in server.batch), *server.queue, server.prefilling)
    return sum(isinstance(request, BatchRequest) for request in requests)


class Run(NamedTuple):
    """The result of one simulation.

    Args:
        replicas: the replicas at each sync, by phase.
        batch_requests: the job's requests that were served.
        needed_replicas: the replicas whose capacity covers the peak load.
        miss_ratio: the share of the interactive requests that were refused or missed the SLO.
    """

    replicas: dict[str, list[int]]
    batch_requests: int
    miss_ratio: float

    @property
    def mean_replicas(self) -> float:
        """The mean number of replicas over all phases."""
        return fmean(count for counts in self.replicas.values() for count in counts)


def run_job(
    fleet: str,
    job: Job | None,
    seed: int,
    *,
    has_history: bool,
    phases: Mapping[str, float] = PHASE_SECONDS,
    rise: Rise = STEP,
) -> Run:
    """Simulate a fleet through the phases.

    Args:
        phases: the seconds before, during and after the peak.
    """
    profile = PROFILES[fleet]
    job_at = HISTORY_SECONDS if has_history else 0.0

    def edit_spec(spec: dict[str, Any]) -> None:
        spec["admission"] = {}

    trimtab = Trimtab(profile, SYNC_SECONDS, edit_spec=edit_spec)
    service = BatchService(profile, seed, job, job_at)

    def scale(observation: Observation) -> tuple[int, int, Metric, Read]:
        trimtab.admission = Known(service.counters())
        return trimtab(observation)

    trace = _load_trace(profile, job_at, phases, rise)
    requests = generate_requests(trace, profile, seed)
    outcome = simulate_scaling(trace, profile, scale, initial_replicas=REPLICAS, service=service, requests=requests)
    replicas = {}
    start = round(job_at / SYNC_SECONDS)
    for phase, seconds in phases.items():
        end = start + round(seconds / SYNC_SECONDS)
        replicas[phase] = outcome.replicas[start:end]
        start = end
    miss_ratio = service.interactive_miss_ratio(trace.seconds)
    return Run(replicas, service.counters().low_priority_admitted, miss_ratio)


def _load_trace(profile: ServerProfile, job_at: float, phases: Mapping[str, float], rise: Rise) -> Trace:
    """Return the interactive load: any history, then the phases."""
    history = [(300.0, rise.base_load, 1.0), (600.0, STEP.peak_load, 1.0), (job_at - 900.0, rise.base_load, 1.0)]
    steps = [
        *(history if job_at else ()),
        (phases["before"], rise.base_load, 1.0),
        (phases["peak"], rise.peak_load, rise.ramp_seconds),
        (phases["after"], rise.base_load, 1.0),
    ]
    times: list[float] = []
    loads: list[float] = []
    at = 0.0
    for seconds, load, ramp_seconds in steps:
        times += [at + ramp_seconds if at else 0.0, at + seconds]
        loads += [load, load]
        at += seconds
    return Trace("step", times, loads, REPLICAS * profile.knee.rps)


def added_replicas(pairs: Iterable[tuple[Run, Run]]) -> float:
    """Return the replicas that a job adds on average, over pairs of runs without and with it."""
    return fmean(beside.mean_replicas - without.mean_replicas for without, beside in pairs)
