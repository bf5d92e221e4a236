"""Measure what admission control keeps from the servers: the requests that gateways hold, refuse or make late.

The servers' own metrics stay healthy under admission control, so these figures are the only sign of an overload.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from math import fsum

from trimtab_common.policy.base import Slo
from trimtab_common.policy.schema import Spec
from trimtab_controller.decide.instances import MIN_REQUESTS_FOR_EVIDENCE, Member
from trimtab_controller.model.admission_state import AdmissionState, AdmissionTotals
from trimtab_controller.model.plan import AdmissionLevel, ServiceLevel
from trimtab_controller.model.reason import Code
from trimtab_controller.model.snapshot import AdmissionCounters, Known, ServiceSnapshot, Unknown
from trimtab_controller.model.state import PolicyState

REPORT_WINDOW_SECONDS = 60.0
"""The reported rates are means over this time."""
OVERLOAD_WINDOW_SECONDS = 30.0
"""Scaling judges an overload over this time. Shorter reacts sooner, but also to a single burst."""
COLD_START_INTERVALS = 1.5
"""The intervals after the last tick without a server in which the cold start's own backlog is still being admitted."""
MAX_PLAUSIBLE_RPS = 1e6
"""A counter that rises faster was overwritten, and only sets a new baseline."""
CLOCK_SKEW_SECONDS = 5.0
"""How much earlier than the previous reading a new set of counters may claim to have begun."""
NO_COUNTERS = AdmissionCounters(0.0)


@dataclass(frozen=True, slots=True)
class AdmissionView:
    """The gateways' admission control at one tick.

    Args:
        level: the figures to report.
        state: what to remember for the next tick.
        unseen: the requests since the last tick that no server has seen; negative while a backlog drains.
        recent: the counts of the report window.
        warm: the counts of the overload window, without a cold start.
        latest: the counts since the previous reading, without a cold start.
        is_cold: whether a cold start still affects the arrival rate.
        is_backlogged: whether more requests have waited than is harmless, in this tick and the one before.
        saturated_rps: the requests/s that one replica was admitted in the last interval, if the fleet was full
            throughout it; otherwise None.
    """

    level: AdmissionLevel
    state: AdmissionState
    unseen: float
    recent: AdmissionWindow
    warm: AdmissionWindow
    latest: AdmissionWindow
    is_cold: bool
    is_backlogged: bool
    saturated_rps: float | None


@dataclass(frozen=True, slots=True)
class AdmissionWindow:
    """The gateways' counts within `seconds`, in which at least `replicas` were serving."""

    seconds: float = 0.0
    arrived: int = 0
    admitted: int = 0
    refused: int = 0
    late: int = 0
    replicas: int = 0

    @property
    def violations(self) -> int:
        """Return how many requests missed the SLO because of admission control."""
        return self.refused + self.late

    @property
    def violation_ratio(self) -> float:
        """Return their share of the requests that were admitted or refused."""
        return min(self.violations / max(self.admitted + self.refused, 1), 1.0)

    @property
    def unseen_rps(self) -> float:
        """Return the rate of the requests that have arrived but reached no server."""
        return self.per_second(self.arrived - self.admitted)

    def per_second(self, count: int) -> float:
        """Convert one of the counts to a rate."""
        return count / self.seconds if self.seconds > 0.0 else 0.0


def measure_admission(
    spec: Spec, service: ServiceSnapshot, serving: Sequence[Member], memory: PolicyState
) -> AdmissionView | None:
    """Derive the gateways' rates from their counters; None if they hold no requests, or if Redis did not answer."""
    if not spec.queues_at_gateways or not isinstance(service.admission, Known):
        return None
    now, before = service.at, memory.replicas.admission
    counters = service.admission.value or NO_COUNTERS
    if before is None or not before.totals:  # the first reading is only a baseline
        before = AdmissionState(counters, (AdmissionTotals(now),))
    last = before.totals[-1]
    increase = counter_increase(before.counters, counters, last.at, now)
    replicas = sum(member.name not in service.others for member in serving)
    latest = AdmissionTotals(
        now,
        last.arrived + increase.arrived,
        last.admitted + increase.admitted,
        last.refused + increase.refused,
        last.late + increase.late,
        replicas,
    )
    totals = (*(point for point in before.totals if point.at < now), latest)
    totals = _last_seconds(totals, REPORT_WINDOW_SECONDS)
    warm_at = before.warm_at if serving else now + COLD_START_INTERVALS * spec.interval
    warm_totals = [point for point in totals if point.at >= warm_at]

    # After ticks without counters, only this tick's share counts, or the whole gap would look like one burst.
    unseen = increase.unseen_rps * min(increase.seconds, now - (memory.at or now))
    if last.at < warm_at:  # a new server's first sample hides the requests that it has taken from the backlog
        unseen = max(unseen, 0.0)
    in_flight = max(counters.in_flight, fsum(member.facts.in_flight or 0.0 for member in serving))
    recent = _window(totals)
    harmless = in_flight
    if spec.role is not None and spec.slo.ttft is not None:
        # Without `admission`, no counter shows late requests. By Little's law, a longer queue makes them late.
        harmless = spec.slo.ttft * recent.per_second(recent.admitted)
    has_backlog = now >= warm_at and counters.waiting > max(harmless, MIN_REQUESTS_FOR_EVIDENCE)
    is_backlogged = has_backlog and before.has_backlog
    return AdmissionView(
        level=_level(counters, recent),
        state=AdmissionState(counters, totals, warm_at, has_backlog),
        unseen=unseen,
        recent=recent,
        warm=_window(_last_seconds(warm_totals, OVERLOAD_WINDOW_SECONDS)),
        latest=_window(warm_totals[-2:]),
        is_cold=totals[0].at < warm_at,
        is_backlogged=is_backlogged,
        saturated_rps=_saturated_rps(warm_totals, is_backlogged=is_backlogged),
    )


def counter_increase(before: AdmissionCounters, after: AdmissionCounters, since: float, now: float) -> AdmissionWindow:
    """Return the counts between two readings, taken at `since` and `now`. They are 0 if they cannot be determined."""
    seconds = max(now - since, 0.0)
    counts = counter_increases(("arrived", "admitted", "refused", "late"), before, after, since, now)
    return AdmissionWindow(seconds, *counts or ())


def counter_increases(
    names: Sequence[str], before: AdmissionCounters, after: AdmissionCounters, since: float, now: float
) -> tuple[int, ...] | None:
    """Return how much each of these counters has grown between two readings; None if that cannot be determined."""
    if after.since != before.since:
        if after.since < since - CLOCK_SKEW_SECONDS:  # older counters are back, as after a failover
            return None
        before = NO_COUNTERS
    counts = {name: getattr(after, name) - getattr(before, name) for name in names}
    most_requests = MAX_PLAUSIBLE_RPS * max(now - since, 0.0)
    if any(count < 0 or (count > most_requests and not name.endswith("_bytes")) for name, count in counts.items()):
        return None
    return tuple(counts.values())


def add_to_service_level(
    level: ServiceLevel, slo: Slo, service: ServiceSnapshot, admission: AdmissionView | None
) -> ServiceLevel:
    """Add the gateways' figures and SLO violations to the servers' level. Unreadable counters are missing data."""
    if isinstance(service.admission, Unknown):
        return replace(level, missing=(*level.missing, f"admission counters: {service.admission.reason}"))
    if admission is None:
        return level
    shedding = None
    if admission.recent.violation_ratio > 1.0 - slo.quantile:
        shedding = Code.AdmissionViolations(share=admission.recent.violation_ratio, allowed=1.0 - slo.quantile)
    return replace(level, admission=admission.level, shedding=shedding)


def _saturated_rps(totals: Sequence[AdmissionTotals], *, is_backlogged: bool) -> float | None:
    """Return the last interval's admitted requests/s per replica, if the fleet was already full when it began."""
    previous, last = _window(totals[-3:-1]), _window(totals[-2:])
    was_full = is_backlogged or (previous.violations > 0 and last.violations > 0)
    return last.per_second(last.admitted) / last.replicas if was_full and last.replicas else None


def _level(counters: AdmissionCounters, window: AdmissionWindow) -> AdmissionLevel:
    """Return the figures to report. The rates are unknown until there are two readings."""
    level = AdmissionLevel(
        counters.waiting,
        counters.in_flight,
        low_priority_waiting=counters.low_priority_waiting,
        low_priority_in_flight=counters.low_priority_in_flight,
    )
    if window.seconds <= 0.0:
        return level
    refused_rps, late_rps = window.per_second(window.refused), window.per_second(window.late)
    return replace(level, refused_rps=refused_rps, late_rps=late_rps, violation_ratio=window.violation_ratio)


def _last_seconds(totals: Sequence[AdmissionTotals], seconds: float) -> tuple[AdmissionTotals, ...]:
    """Return the fewest newest totals that span `seconds`, or all of them."""
    old = [index for index, point in enumerate(totals) if point.at <= totals[-1].at - seconds]
    return tuple(totals[max(old, default=0) :])


def _window(totals: Sequence[AdmissionTotals]) -> AdmissionWindow:
    """Return the counts from the first to the last of these totals."""
    if not totals:
        return AdmissionWindow()
    first, last = totals[0], totals[-1]
    return AdmissionWindow(
        last.at - first.at,
        last.arrived - first.arrived,
        last.admitted - first.admitted,
        last.refused - first.refused,
        last.late - first.late,
        min(point.replicas for point in totals),
    )
