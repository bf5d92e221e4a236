"""A backlog's figures, which `plan`, the journal and the dashboard all report in the same way."""

from typing import Any, NamedTuple

from trimtab_controller.model.backlog import BacklogView
from trimtab_controller.model.plan import format_rounded
from trimtab_controller.model.snapshot import Known, Reading, Unknown


class _Rates(NamedTuple):
    """The tasks per second that arrived and that left.

    Args:
        is_exact: False if tasks may have come and gone between two readings, so that both are lower bounds.
    """

    arriving_rps: float
    leaving_rps: float
    is_exact: bool

    def __str__(self) -> str:
        """State the rates, without a lower bound of 0, which says nothing."""
        rates = ((self.arriving_rps, "arrive"), (self.leaving_rps, "leave"))
        prefix = "" if self.is_exact else "at least "
        return ", ".join(f"{prefix}{format_rounded(rps)}/s {verb}" for rps, verb in rates if rps or self.is_exact)


def backlog_report(reading: Reading[BacklogView]) -> dict[str, Any] | None:
    """Return a backlog's size and rates as JSON, with a summary; None if the policy has no backlog."""
    if isinstance(reading, Unknown):
        return {"waiting": None, "details": reading.reason, "summary": f"not known: {reading.reason}"}
    if not isinstance(reading, Known):
        return None
    backlog = reading.value
    rates = _measure_rates(backlog)
    exact_rates = rates if rates and rates.is_exact else None
    details = _describe_tasks(backlog)
    if rates and (rates_text := str(rates)):
        details.append(rates_text)
    if backlog.why_only_length:
        details.append(f"only the length is known: {backlog.why_only_length}")
    return {
        "waiting": backlog.waiting,
        "prefetched": backlog.prefetched,
        "scheduled": backlog.scheduled,
        "running": backlog.running,
        "oldest_wait_seconds": backlog.oldest_wait_seconds,
        "max_wait_seconds": backlog.max_wait_seconds,
        "stranded": backlog.stranded,
        "arriving_rps": exact_rates and exact_rates.arriving_rps,
        "leaving_rps": exact_rates and exact_rates.leaving_rps,
        "details": "; ".join(details),
        "summary": "; ".join([f"{backlog.waiting:,} waiting", *details]),
    }


def _measure_rates(backlog: BacklogView) -> _Rates | None:
    """Return the rates since the previous reading; None if the tasks were not followed from there."""
    flow = backlog.flow
    if flow is None or backlog.arrived is None or flow.seconds <= 0.0:
        return None
    return _Rates(backlog.arrived / flow.seconds, flow.departed / flow.seconds, is_exact=flow.still_listed > 0)


def _describe_tasks(backlog: BacklogView) -> list[str]:
    """Describe what is known of the tasks, apart from how many wait."""
    parts = []
    if backlog.prefetched:
        parts.append(f"{backlog.prefetched:,} of them prefetched")
    if backlog.waiting and backlog.oldest_wait_seconds:
        parts.append(f"the oldest for at least {backlog.oldest_wait_seconds:.0f} s")
    if backlog.running is not None:
        parts.append(f"{backlog.running:,} running{' or prefetched' if backlog.running_includes_prefetched else ''}")
    if backlog.stranded:
        parts.append(f"{backlog.stranded:,} left by a worker that is gone")
    if backlog.scheduled:
        parts.append(f"{backlog.scheduled:,} not due yet")
    return parts
