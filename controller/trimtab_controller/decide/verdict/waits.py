"""Measure how long requests wait before the servers time them, and how many the gateways have seen to be late."""

from collections.abc import Sequence
from dataclasses import dataclass
from math import fsum
from statistics import fmean

from trimtab_controller.decide.instances import Member
from trimtab_controller.model.client_history import ClientHistory, ClientReading
from trimtab_controller.model.objective import Wait, WaitPlace
from trimtab_controller.model.plan import AdmissionLevel
from trimtab_controller.model.snapshot import Known, ServiceSnapshot, Unknown, known

MIN_COVERED_SHARE = 0.8
"""The gateways have seen all requests if they count this share of the servers' rate, which is only an estimate."""


@dataclass(frozen=True, slots=True)
class ClientDelays:
    """What the clients have experienced outside the servers during the last rate window.

    Args:
        waits: the requests that wait now, by place.
        wait_seconds: their mean wait, by Little's law.
        is_wait_known: if not, they wait at least that long.
        late_share: the share of all requests that the gateways have answered late or refused.
        is_late_share_complete: whether the gateways have timed every request.
        overdue_share: the share of the requests that are deferred, and wait beyond their due time.
    """

    waits: tuple[Wait, ...] = ()
    wait_seconds: float = 0.0
    is_wait_known: bool = True
    late_share: float = 0.0
    is_late_share_complete: bool = False
    overdue_share: float = 0.0


def measure_delays(
    service: ServiceSnapshot,
    serving: Sequence[Member],
    admission: AdmissionLevel | None,
    before: ClientHistory | None,
    window_seconds: float,
) -> tuple[ClientDelays, ClientHistory | None]:
    """Return the clients' delays and the next history, which is None without a queue or a gateway."""
    sources = (service.queue, service.jobs, service.traffic, service.admission)
    is_readable = not any(isinstance(source, Unknown) for source in sources)
    if not any(isinstance(source, Known) and source.value is not None for source in sources):
        return ClientDelays(is_wait_known=is_readable), None
    waiting = _count_waiting(service, admission)
    latest = _take_reading(service, sum(waiting.values()))
    before = before or ClientHistory()
    readings = _extend(before.readings, latest, window_seconds)
    first = readings[0]
    seconds = latest.at - first.at
    served_rps = fsum(member.facts.served for member in serving)
    answered = latest.answered - first.answered
    counted_rps = max(latest.dequeued - first.dequeued, answered) / seconds if seconds else 0.0
    finished_rps = max(served_rps, counted_rps)

    stalled_since = None
    if finished_rps:
        wait_seconds = fmean(reading.waiting for reading in readings) / finished_rps
    elif latest.waiting and _is_throughput_measured(service, serving):
        stalled_since = latest.at if before.stalled_since is None else before.stalled_since
        wait_seconds = latest.at - stalled_since
    else:
        wait_seconds = 0.0

    refused = 0 if admission is not None else latest.refused - first.refused  # admission control reports its own
    requests = max(answered, served_rps * seconds) + refused
    overdue = _count_overdue(service)
    waits = (
        Wait(place, count / finished_rps if finished_rps else None, count) for place, count in waiting.items() if count
    )
    delays = ClientDelays(
        tuple(waits),
        wait_seconds,
        is_wait_known=is_readable and bool(finished_rps or not latest.waiting),
        late_share=(latest.late - first.late + refused) / requests if requests else 0.0,
        is_late_share_complete=answered > MIN_COVERED_SHARE * served_rps * seconds and _has_only_callers(service),
        overdue_share=overdue / (overdue + finished_rps * window_seconds) if overdue else 0.0,
    )
    return delays, ClientHistory(readings, stalled_since)


def _count_waiting(service: ServiceSnapshot, admission: AdmissionLevel | None) -> dict[WaitPlace, int]:
    """Count the requests in each place. Deferred ones, batch lines and those of low priority are meant to wait."""
    queue = known(service.queue)
    jobs = known(service.jobs)
    traffic = known(service.traffic)
    held = 0 if traffic is None else max(traffic.waiting - traffic.open_jobs, 0)
    return {
        WaitPlace.QUEUE: 0 if queue is None else queue.depth,
        WaitPlace.JOBS: 0 if jobs is None else jobs.depth,
        WaitPlace.GATEWAYS: held if admission is None else admission.waiting,
    }


def _count_overdue(service: ServiceSnapshot) -> int:
    """Count the deferred requests and batch lines that still wait after their due time."""
    queues = filter(None, (known(service.queue), known(service.jobs)))
    return sum(step.requests for queue in queues for step in queue.due if step.at < service.at)


def _take_reading(service: ServiceSnapshot, waiting: int) -> ClientReading:
    """Return this tick's totals."""
    queue = known(service.queue)
    counters = None if queue is None else queue.counters
    dequeued = 0 if counters is None else counters.completions + counters.failures
    traffic = known(service.traffic)
    if traffic is None:
        return ClientReading(service.at, waiting, dequeued)
    totals = traffic.totals
    return ClientReading(service.at, waiting, dequeued, totals.completions, totals.late, totals.refusals)


def _extend(
    readings: Sequence[ClientReading], latest: ClientReading, window_seconds: float
) -> tuple[ClientReading, ...]:
    """Add a reading to those of the window, which starts again if a total has been reset or has just appeared."""
    earlier = [reading for reading in readings if reading.at < latest.at]
    if not earlier or not _continues(earlier[-1], latest):
        return (latest,)
    recent = [reading for reading in earlier if reading.at >= latest.at - window_seconds]
    return (*(recent or earlier[-1:]), latest)


def _continues(before: ClientReading, after: ClientReading) -> bool:
    """Return whether two readings have the same counters. A total that was unreadable is 0."""
    pairs = ((before.dequeued, after.dequeued), (before.answered, after.answered))
    has_fallen = after.late < before.late or after.refused < before.refused
    return not has_fallen and all(0 < earlier <= later or earlier == later for earlier, later in pairs)


def _is_throughput_measured(service: ServiceSnapshot, serving: Sequence[Member]) -> bool:
    """Return whether a throughput of zero is a measurement, rather than missing data."""
    queue = known(service.queue)
    has_counters = known(service.traffic) is not None or (queue is not None and queue.counters is not None)
    return has_counters or (service.instances_complete and all(member.facts.rate == 0.0 for member in serving))


def _has_only_callers(service: ServiceSnapshot) -> bool:
    """Return whether all gateways report, and none of their completions is a job's, which they never call late."""
    traffic = known(service.traffic)
    jobs = known(service.jobs)
    has_jobs = jobs is not None and bool(jobs.depth or jobs.in_flight or jobs.due)
    return traffic is not None and traffic.is_complete and not (has_jobs or traffic.open_leased)
