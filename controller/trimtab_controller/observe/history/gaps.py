"""Periods of a history that could not be read, and the messages that report them."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime

from trimtab_common.errors import DependencyError, Rejected, TimedOut
from trimtab_controller.model.metric_history import MINUTE, Column
from trimtab_controller.observe.prometheus.client import PartialAnswer
from trimtab_controller.observe.prometheus.retry import MIN_TIMEOUT_SECONDS

MAX_LISTED_PERIODS = 3


@dataclass(frozen=True, slots=True)
class Gap:
    """Minutes that are NaN because their query failed, rather than because Prometheus has no data.

    Args:
        first: the end of the first minute, in Unix time.
        last: the end of the last minute.
        column: the affected column; None for all of them.
        reason: the error's message.
        advice: what a user of `trimtab replay` can do about it.
    """

    first: int
    last: int
    column: Column | None
    reason: str
    advice: str

    @classmethod
    def after(cls, error: DependencyError, first: int, last: int, column: Column | None) -> Gap:
        """Create the gap that an error left."""
        advice = "Try again; with --save FILE, only the incomplete days are read again"
        if isinstance(error, TimedOut):
            advice = f"Try again, or set --prometheus-timeout-seconds above {MIN_TIMEOUT_SECONDS:.0f}"
        elif isinstance(error, Rejected) and not isinstance(error, PartialAnswer):
            advice = "Check the store's query limits and the policy's `signals`"
        return cls(first, last, column, error.message, advice)


def describe_gaps(gaps: Iterable[Gap]) -> list[str]:
    """Return one sentence for each set of columns that lack the same periods."""
    by_column: dict[Column | None, list[Gap]] = {}
    for gap in sorted(gaps, key=lambda gap: gap.first):
        by_column.setdefault(gap.column, []).append(gap)
    names_by_failure: dict[tuple[str, str], list[str]] = {}
    for column, column_gaps in by_column.items():
        last = column_gaps[-1]
        failure = (_format_periods(column_gaps), f"{last.reason}. {last.advice}")
        names_by_failure.setdefault(failure, []).append(column or "the history")
    return [
        f"{', '.join(names)} could not be read {periods}: {reason}"
        for (periods, reason), names in names_by_failure.items()
    ]


def _format_periods(gaps: Sequence[Gap]) -> str:
    """Format gaps, sorted by their start, as a list of periods in which adjacent ones are joined."""
    periods: list[tuple[int, int]] = []
    for gap in gaps:
        start = gap.first - MINUTE
        if periods and start <= periods[-1][1]:
            periods[-1] = (periods[-1][0], max(periods[-1][1], gap.last))
        else:
            periods.append((start, gap.last))
    texts = [f"from {_format_time(start)} to {_format_time(end)} UTC" for start, end in periods[:MAX_LISTED_PERIODS]]
    if len(periods) > MAX_LISTED_PERIODS:
        texts.append(f"and later ({len(periods)} periods in all)")
    return ", ".join(texts)


def _format_time(at: int) -> str:
    """Format a Unix time as a date and a minute in UTC."""
    return f"{datetime.fromtimestamp(at, UTC):%Y-%m-%d %H:%M}"
