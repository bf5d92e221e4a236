"""`make bench-queue.due`: simulate 10,000 jobs due in 8 hours alongside a daily cycle of interactive requests.

Servers, Prometheus and the HPA come from `bench/scaling`. As in the real queue, interactive requests start first and
jobs fill the spare capacity. The baseline is an ideal plan: it runs the replicas that interactive requests alone would
get, uses all their idle capacity for jobs, and adds exactly what is still needed.

Settings: BENCH_HOURS (8), BENCH_JOBS (10000), BENCH_LOAD (2, the mean replicas kept busy by interactive requests) and
BENCH_SEED (1).
"""

from __future__ import annotations

import math
import os
import sys
from collections import deque
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field

from bench.report import Report
from bench.scaling.profiles import PROFILES
from bench.scaling.scalers import Trimtab
from bench.scaling.service import COLD_START_SECONDS, SYNC_SECONDS, Observation, Service, generate_requests
from bench.scaling.traces import Trace
from lab.sim.server import Request, Server
from trimtab_controller.hpa_model.behavior import History
from trimtab_controller.hpa_model.replica_calculator import Pod, Replicas
from trimtab_controller.hpa_model.sync import Hpa, SyncInputs, sync
from trimtab_controller.model.snapshot import DueWork, Known, QueueView

HOURS, JOBS = float(os.environ.get("BENCH_HOURS", "8")), int(os.environ.get("BENCH_JOBS", "10000"))
LOAD, SEED = float(os.environ.get("BENCH_LOAD", "2")), int(os.environ.get("BENCH_SEED", "1"))
KIND = PROFILES["cache"]
SLOTS_PER_REPLICA = 24
"""The requests in flight per replica at which it just meets the SLO."""
RESERVED_FRACTION = 0.1
"""The fraction of slots that `next.lua` reserves for interactive requests."""
STEP_SECONDS, ENQUEUE_AT_SECONDS = 0.25, 600.0
"""The simulation step, and the time at which the jobs are enqueued."""
MAX_EXTRA_VIOLATIONS = 0.001


def overnight_trace() -> Trace:
    """Build a load trace that falls from an evening peak and rises to a morning peak."""
    at = [60.0 * minute for minute in range(int(60 * HOURS) + 2)]
    shape = [1.0 + 0.8 * math.cos(2.0 * math.pi * seconds / (HOURS * 3600.0)) for seconds in at]
    return Trace("evening", at, shape).scaled_to_mean(LOAD * KIND.knee.rps)


@dataclass
class NightResult:
    """The results of one simulated night."""

    hours: float = 0.0
    idle: float = 0.0
    """Replica-hours that interactive requests left unused."""
    interactive_requests: list[Request] = field(default_factory=list)
    late: int = 0
    done_after: float = 0.0
    peak_replicas: int = 0

    @property
    def violation_ratio(self) -> float:
        """The fraction of interactive requests whose time to first token violated the SLO."""
        waited = [r.first_token_at - r.at if r.first_token_at else math.inf for r in self.interactive_requests]
        return sum(seconds > KIND.ttft_slo_seconds for seconds in waited) / len(waited)


class Queue:
    """A simulated queue that starts interactive requests first, and jobs in the spare capacity."""

    def __init__(self, service: Service, night: NightResult) -> None:
        self._service, self._night = service, night
        self._waiting_requests: deque[Request] = deque()
        self._running_jobs: dict[int, tuple[float, Request]] = {}
        self._starts = self._done = 0
        self._seconds = 0.0
        self.jobs = 0
        """The number of jobs that have not started."""

    def add(self, request: Request) -> None:
        """Enqueue an interactive request."""
        self._waiting_requests.append(request)
        self._night.interactive_requests.append(request)

    def start(self, now: float) -> None:
        """Dispatch as many requests and jobs as there are free slots."""
        service = self._service
        for pod in (*service.ready, *service.terminated):
            pod.server.advance_to(now)
        free = SLOTS_PER_REPLICA * len(service.ready) - sum(pod.server.in_flight for pod in service.ready)
        while self._waiting_requests and free > 0:
            service.send(self._waiting_requests.popleft())
            free -= 1
        for _ in range(min(self.jobs, free - int(RESERVED_FRACTION * SLOTS_PER_REPLICA * len(service.ready)))):
            job = Request(now, KIND.input_tokens, KIND.output_tokens, KIND.output_tokens)
            service.send(job)
            self._running_jobs[id(job)] = now, job
            self.jobs, self._starts = self.jobs - 1, self._starts + 1

    def settle(self, now: float) -> None:
        """Mark the jobs that have left their servers as done."""
        pods = (*self._service.pods, *self._service.terminated) if self._running_jobs else ()
        there = {id(request) for pod in pods for request in _requests(pod.server)}
        for name in self._running_jobs.keys() - there:
            self._seconds, self._done = self._seconds + now - self._running_jobs.pop(name)[0], self._done + 1
            self._night.done_after = now / 3600.0

    def view(self, due_at: float) -> QueueView:
        """Return the queue's state as the controller observes it."""
        due = (DueWork(due_at, self.jobs),) if self.jobs else ()
        takes = self._seconds / self._done if self._done else 0.0
        return QueueView(len(self._waiting_requests), len(self._running_jobs), True, due, self._starts, takes)

    @property
    def left(self) -> int:
        """Jobs that are not done."""
        return self.jobs + len(self._running_jobs)


def simulate_night(jobs: int) -> NightResult:
    """Simulate one night with the given number of jobs."""
    trace, night, scaler = overnight_trace(), NightResult(), Trimtab(KIND)
    service, history, end, at = Service(KIND, 15.0, SEED), History(), HOURS * 3600.0, 0.0
    service.resize(math.ceil(trace(0.0) / KIND.knee.rps / 0.7), -COLD_START_SECONDS, 0.0)
    queue, arrivals = Queue(service, night), generate_requests(trace, KIND, SEED)
    request = next(arrivals, None)
    while at < end:
        queue.jobs = jobs if at == ENQUEUE_AT_SECONDS else queue.jobs
        night.hours += len(service.pods) * SYNC_SECONDS / 3600.0
        night.idle += max(len(service.ready) - trace(at) / KIND.knee.rps, 0.0) * SYNC_SECONDS / 3600.0
        for step in range(1, int(SYNC_SECONDS / STEP_SECONDS) + 1):
            now = at + step * STEP_SECONDS
            while request is not None and request.at <= now:
                queue.add(request)
                request = next(arrivals, None)
            queue.start(now)
            if step % 4 == 0:
                queue.settle(now)
            service.scrape(now)
            service.update_ready(now)
        at += SYNC_SECONDS
        scaler.queue = Known(queue.view(end))
        night.peak_replicas = max(night.peak_replicas, len(service.pods))
        history = sync_hpa(service, scaler, history, at)
    night.late = queue.left
    return night


def sync_hpa(service: Service, scaler: Trimtab, history: History, at: float) -> History:
    """Run one HPA sync within the bounds that Trimtab sets."""
    replicas = len(service.pods)
    low, high, metric, read = scaler(Observation(at, service.pods))
    pods = tuple(
        Pod(p.name, ready=p.ready_at <= at, started_at=p.created_at, ready_changed_at=min(p.ready_at, at))
        for p in service.pods
    )
    result, history = sync(
        Hpa((metric,), low, high), SyncInputs(Replicas(replicas, replicas), pods, (read,)), history, at=at
    )
    if result.desired != replicas:
        service.resize(result.desired, at)
    return history


def _requests(server: Server) -> list[Request]:
    """Return the requests that are running or queued on a server."""
    running = [request for _, _, request in server.batch]
    waiting = [request for request in (*server.queue, server.prefilling) if request]
    return running + waiting


def main() -> int:
    """Simulate no jobs, as many as fit into idle capacity, and ten times as many; return the exit code."""
    report = Report("queue-due")
    with ProcessPoolExecutor(2) as pool:
        alone, *others = pool.map(simulate_night, (0, JOBS, 10 * JOBS))
    report.row(jobs=0, replica_hours=round(alone.hours, 1), over_slo_percent=round(100 * alone.violation_ratio, 2))
    for jobs, night in zip((JOBS, 10 * JOBS), others, strict=True):
        # The ideal plan runs the jobs on replicas that are loaded right up to the SLO.
        plan = alone.hours + max(jobs / KIND.knee.rps / 3600.0 - alone.idle, 0.0)
        ratio, extra_violations = night.hours / plan, night.violation_ratio - alone.violation_ratio
        report.row(
            jobs=jobs,
            replica_hours=round(night.hours, 1),
            over_slo_percent=round(100 * night.violation_ratio, 2),
            of_the_plan=round(plan, 1),
            most_replicas=night.peak_replicas,
            last_job_after_hours=round(night.done_after, 2),
        )
        report.check(f"{jobs} jobs: late", night.late, "0", night.late == 0)
        report.check(f"{jobs} jobs: replica-hours / of the plan", round(ratio, 3), "<= 1.1", ratio <= 1.1)
        report.check(
            f"{jobs} jobs: added SLO violations of interactive requests",
            round(extra_violations, 4),
            f"<= {MAX_EXTRA_VIOLATIONS}",
            extra_violations <= MAX_EXTRA_VIOLATIONS,
        )
    return report.finish()


if __name__ == "__main__":
    sys.exit(main())
