"""The text that `trimtab queue` prints. Names, ids and reasons come from Redis, so none of them is trusted."""

import json
import math
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import Any

from trimtab.contract import JOBS_QUEUE
from trimtab.queue.counters import Running
from trimtab_common.queue_summary import QueueSummary
from trimtab_controller.commands.queue.external import ExternalSummary
from trimtab_controller.commands.table import table

MAX_RUNNING_ROWS = 5
MAX_BAR_COLUMNS = 50


def one_line(text: str) -> str:
    """Escape line breaks and all other control characters, so that text cannot pose as another row."""
    return "".join(char if char.isprintable() else json.dumps(char)[1:-1] for char in text)


def format_duration(seconds: float) -> str:
    """Format a duration in the largest unit that keeps it readable."""
    if seconds < 120:
        return f"{seconds:.0f} s"
    if seconds < 7200:
        return f"{seconds / 60:.0f} min"
    return f"{seconds / 3600:.1f} h" if seconds < 172_800 else f"{seconds / 86_400:.1f} days"


def format_throughput(summary: QueueSummary) -> str:
    """Format the completions per second, minute or hour, whichever gives a number of at least 1."""
    rate = summary.throughput_per_second
    if rate is None:
        return "unknown"
    seconds, unit = (1, "s") if rate >= 1 or not rate else (60, "min") if rate >= 1 / 60 else (3600, "h")
    number = f"{rate * seconds:,.0f}" if rate * seconds >= 10 else f"{rate * seconds:.2g}"
    return f"{'about ' if summary.throughput_is_estimate else ''}{number}/{unit}"


def format_time_left(summary: QueueSummary) -> str:
    """Format the time until the queue is empty."""
    if summary.paused:
        return "paused"
    return "unknown" if summary.seconds_left is None else format_duration(summary.seconds_left)


def format_summaries(summaries: Sequence[QueueSummary], external: Sequence[ExternalSummary] = ()) -> str:
    """Format one row for each queue."""
    header = ("POLICY", "QUEUE", "BACKLOG", "RUNNING", "THROUGHPUT", "TIME LEFT", "DEAD LETTERS")
    rows = [
        (
            one_line(summary.policy),
            one_line(summary.queue),
            _format_backlog(summary),
            f"{summary.running:,}",
            format_throughput(summary),
            format_time_left(summary),
            f"{summary.dead_letters:,}",
        )
        for summary in summaries
    ]
    return table(header, [*rows, *map(_format_external_row, external)])


def _format_external_row(summary: ExternalSummary) -> tuple[str | None, ...]:
    """Format the cells of a BullMQ queue or a backlog, whose completions are not read."""
    name = one_line(f"{summary.queue} ({summary.kind})")
    counts = map(_format_count, (summary.backlog, summary.running))
    time_left = None if summary.seconds_left is None else format_duration(summary.seconds_left)
    return one_line(summary.policy), name, *counts, None, "paused" if summary.paused else time_left, None


def format_external_progress(summary: ExternalSummary) -> str:
    """Format a BullMQ queue or a backlog as one line of a watch."""
    counts = f"backlog {_format_count(summary.backlog)}, running {_format_count(summary.running)}"
    details = ["paused"] if summary.paused else _describe_backlog(summary)
    state = summary.problem or "; ".join([", ".join([counts, *details]), *summary.warnings])
    return one_line(f"{summary.policy} {summary.queue} ({summary.kind}): {state}")


def format_backlog_details(summary: ExternalSummary) -> str:
    """Format the parts, the rates and the oldest wait of a backlog. It is empty if there is nothing to say."""
    details = _describe_backlog(summary)
    title = f"Tasks in {summary.policy} {summary.queue}:"
    return "\n  ".join(map(one_line, [title, *details])) if details else ""


def _describe_backlog(summary: ExternalSummary) -> list[str]:
    """Say what is known of a backlog's tasks besides their number."""
    counts = {"prefetched": summary.prefetched, "not due yet": summary.deferred, "of a lost worker": summary.stranded}
    details = [f"{count:,} {kind}" for kind, count in counts.items() if count]
    if summary.running and summary.running_includes_prefetched:
        details.append("running includes prefetched tasks")
    if summary.unseen_queues:
        details.append(f"no task, worker or declaration of {', '.join(summary.unseen_queues)} seen; check the name")
    if summary.why_only_length:
        details.append(f"rates and wait unknown: {summary.why_only_length}")
    if summary.backlog and summary.arrivals_per_second is not None:
        details.append(f"arrivals {summary.arrivals_per_second:,.1f}/s")
        details.append(f"departures {summary.departures_per_second:,.1f}/s")
    if summary.backlog and summary.oldest_wait_seconds is not None:
        details.append(f"oldest wait {_format_wait(summary.oldest_wait_seconds, summary.max_wait_seconds)}")
    return details


def _format_wait(min_seconds: float, max_seconds: float | None) -> str:
    """Format the bounds of a wait. A task from before the first reading may be much older than its lower bound."""
    if max_seconds is None:
        return f"unknown (at least {format_duration(min_seconds)})" if min_seconds >= 1 else "unknown"
    if min_seconds < 1:
        return f"at most {format_duration(math.ceil(max_seconds))}"
    return f"{format_duration(math.floor(min_seconds))} to {format_duration(math.ceil(max_seconds))}"


def _format_count(count: int | None) -> str:
    """Format a count that may be unknown."""
    return "unknown" if count is None else f"{count:,}"


def _format_backlog(summary: QueueSummary) -> str:
    """Format the backlog, with the parts of it that are not ready to start."""
    counts = {"delayed": summary.delayed, "deferred": summary.deferred}
    parts = ", ".join(f"{count:,} {kind}" for kind, count in counts.items() if count)
    return f"{summary.backlog:,} ({parts})" if parts else f"{summary.backlog:,}"


def _describe_pauses(summary: QueueSummary) -> list[str]:
    """Say why jobs are held back."""
    causes = {"paused": summary.pause_reason, "outage": summary.outage}
    return [one_line(f"{cause}: {reason}") for cause, reason in causes.items() if reason]


def format_states(summary: QueueSummary) -> str:
    """Format a queue's HTTP jobs by state, and why any are held back. It is empty if there is nothing to say."""
    lines = _describe_pauses(summary)
    if summary.queue == JOBS_QUEUE and any(summary.jobs.values()):
        lines.append(", ".join(f"{count:,} {state}" for state, count in summary.jobs.items()))
        if summary.running:
            lines.append("running includes the jobs that are next in line for a slot in a gateway")
    return "\n  ".join([one_line(f"Jobs in {summary.policy} {summary.queue}:"), *lines]) if lines else ""


def format_time(seconds: float) -> str:
    """Format a Unix time in UTC."""
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%d %H:%M:%S")


def format_jobs(jobs: Sequence[Mapping[str, Any]]) -> str:
    """Format one row for each HTTP job."""
    header = ("ID", "STATUS", "SERVICE", "TENANT", "CREATED (UTC)", "ATTEMPTS", "ERROR")
    rows = []
    for job in jobs:
        created_at = job["created_at"] and format_time(job["created_at"])
        error = job["error"] or job["last_error"]
        cells = (job["id"], job["status"], job["service"], job["tenant"], created_at, job["attempts"], error)
        rows.append([None if cell is None else one_line(str(cell)) for cell in cells])
    return table(header, rows)


def format_records(records: Sequence[Mapping[str, Any]]) -> str:
    """Format one row for each file or batch, with a column for each field."""
    header = [name.replace("_at", " (UTC)").upper() for name in records[0]]
    return table(header, [[_format_field(*field) for field in record.items()] for record in records])


def _format_field(name: str, value: Any) -> str | None:
    if isinstance(value, bool):
        return "yes" if value else "no"
    if value is None:
        return None
    return format_time(value) if name.endswith("_at") else one_line(str(value))


def format_running(summary: QueueSummary, running: Sequence[Running]) -> str:
    """Format the jobs of a queue that have been running the longest."""
    rows = [
        (
            one_line(job.id),
            format_duration(job.seconds),
            job.attempt,
            one_line(f"{job.host}:{job.pid}") if job.pid else None,
        )
        for job in running[:MAX_RUNNING_ROWS]
    ]
    title = one_line(f"Longest running in {summary.policy} {summary.queue}:")
    return f"{title}\n{table(('ID', 'TIME', 'ATTEMPT', 'WORKER'), rows, indent='  ')}"


def format_progress(summary: QueueSummary, ended: int, columns: int | None) -> str:
    """Format a queue's progress since the watch began: with a bar for a terminal of `columns`, or as one line."""
    total = ended + summary.backlog + summary.running
    name = one_line(f"{summary.policy} {summary.queue}")
    progress = f"{ended:,} of {total:,} ended"
    counts = f"backlog {summary.backlog:,}, running {summary.running:,}, dead letters {summary.dead_letters:,}"
    speed = f"throughput {format_throughput(summary)}, time left {format_time_left(summary)}"
    speed = ", ".join([speed, *_describe_pauses(summary)])
    if columns is None:
        return f"{name}: {progress}, {counts}, {speed}"
    width = max(10, min(MAX_BAR_COLUMNS, columns - len(progress) - 11))
    share = ended / total if total else 1.0
    bar = ("#" * int(share * width)).ljust(width, "-")
    return f"{name}\n  [{bar}] {int(share * 100):3d} % {progress}\n  {counts}\n  {speed}\n"
