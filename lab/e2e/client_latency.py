"""Judge a model's latency as its client sees it, including any wait that the server's own metrics leave out."""

import time
from collections.abc import Sequence

from lab.e2e.clients import PredictionLoad, Request
from lab.e2e.timeline import p95_seconds
from lab.e2e.verdict import OK, ScalingVerdict

STEADY_SECONDS = 60.0
"""The client's latency and the rate of its answers are judged over this time."""


def recent_requests(load: PredictionLoad, slo_seconds: float) -> list[Request]:
    """Return the last minute's requests that are old enough to have met or missed the SLO."""
    end = time.monotonic() - slo_seconds
    return load.sent_between(end - STEADY_SECONDS, end)


def missed_requests(sent: Sequence[Request], slo_seconds: float) -> list[Request]:
    """Return the requests that were late or failed."""
    return [request for request in sent if request.outcome != OK or request.latency_seconds > slo_seconds]


def judge_recovery(sent: Sequence[Request], recent: Sequence[Request], slo_seconds: float) -> ScalingVerdict:
    """Require that the overload violated the SLO, and that the most recent of its requests meet it."""
    missed = missed_requests(sent, slo_seconds)
    if not missed:
        return ScalingVerdict("SLO after scale-up", f"0 of {len(sent)} missed", "the load was no overload")
    missed_seconds = missed[-1].sent_at - sent[0].sent_at
    p95 = p95_seconds(recent)
    summary = f"{len(missed)} missed in the first {missed_seconds:.0f} s, then p95 {p95:.2f} s"
    failure = f"the p95 stayed above {slo_seconds:g} s" if p95 > slo_seconds else ""
    return ScalingVerdict("SLO after scale-up", summary, failure)
