"""A backlog's figures, which `plan`, the journal and the dashboard all report in the same way."""

from typing import Any

from trimtab_controller.model.backlog import BacklogView
from trimtab_controller.model.plan import format_rounded
from trimtab_controller.model.snapshot import Known, Reading, Unknown


def backlog_report(reading: Reading[BacklogView]) -> dict[str, Any] | None:
    """Return a backlog's size and rates as JSON, with a summary; None if the policy has no backlog."""
    if isinstance(reading, Unknown):
        return {"waiting": None, "details": reading.reason, "summary": f"not known: {reading.reason}"}
    if not isinstance(reading, Known):
        return None
    backlog = reading.value
    rates = _measure_rates(backlog)
    arriving_rps, leaving_rps = rates or (None, None)
    details = _describe_tasks(backlog)
    if rates is not None:
        details.append(f"{format_rounded(rates[0])}/s arrive, {format_rounded(rates[1])}/s leave")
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
        "arriving_rps": arriving_rps,
        "leaving_rps": leaving_rps,
        "details": "; ".join(details),
        "summary": "; ".join([f"{backlog.waiting:,} waiting", *details]),
    }


def _measure_rates(backlog: BacklogView) -> tuple[float, float] | None:
    """Return the tasks per second that arrived and that left; None if some may have passed between two readings."""
    flow = backlog.flow
    if flow is None or backlog.arrived is None or not flow.still_listed or flow.seconds <= 0.0:
        return None
    return backlog.arrived / flow.seconds, flow.departed / flow.seconds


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
