"""Compare the controller's verdict on the SLO with what the clients saw, in periods of five minutes."""

from collections import Counter
from collections.abc import Iterator, Sequence
from enum import StrEnum

from lab.simulations.scaling.crossed.judge import Tick
from lab.simulations.scaling.service import SYNC_SECONDS

PERIOD_TICKS = round(300.0 / SYNC_SECONDS)
CLEARLY_LATE_SHARE = 3 * 0.05
"""Three times the share that the scenes' SLO allows to be late."""


class Finding(StrEnum):
    """How a period's verdict compares with its clients."""

    RIGHT = "right"
    UNKNOWN = "unknown"
    FALSELY_MET = "falsely met"
    FALSELY_VIOLATED = "falsely violated"


def compare_periods(ticks: Sequence[Tick]) -> Iterator[Finding]:
    """Yield the finding for each period. Its verdict is the one that most of its ticks have reported."""
    for start in range(0, len(ticks) - PERIOD_TICKS, PERIOD_TICKS):
        first, *period = ticks[start : start + PERIOD_TICKS + 1]
        late = period[-1].late_requests - first.late_requests
        requests = period[-1].requests - first.requests
        ((status, _),) = Counter(tick.slo_status for tick in period).most_common(1)
        if status == "over":
            yield Finding.RIGHT if late > 0 else Finding.FALSELY_VIOLATED
        elif status == "unknown":
            yield Finding.UNKNOWN
        else:
            yield Finding.FALSELY_MET if late > CLEARLY_LATE_SHARE * requests else Finding.RIGHT
