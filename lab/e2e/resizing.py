"""Judge how a fleet grows for a load that its CPU does not show, and how it shrinks afterwards."""

import time
from collections import Counter
from collections.abc import Iterator, Sequence

from lab.e2e.client_latency import STEADY_SECONDS, recent_requests
from lab.e2e.clients import PredictionLoad, Request
from lab.e2e.commands import report
from lab.e2e.fleet import replace_once
from lab.e2e.timeline import Sample, Timeline, p95_seconds
from lab.e2e.verdict import OK, ScalingVerdict, format_counts

MANIFEST_WARNING = "#migrate-an-existing-manifest"
"""`plan` is right to give this warning, because the HPA in config/model.yaml states its minimum."""
FIRST_REPLICAS = 2
SETTLED_REPLICAS = 3
"""The most that may remain for the first load. After an overload, the controller keeps a wider margin than before."""
CPU_TARGET_PERCENT = 70
"""That of the HPA in config/model.yaml."""
SCALE_DOWN_TIMEOUT_SECONDS = 1080.0


def shorten_cooldown(policy: str) -> str:
    """Let a policy from `init` lower its minimum every 30 s. By default, each further step takes five minutes."""
    return replace_once(policy, r"^  scaling:$", "  scaling:\n    steps: {lowerEvery: 30s}")


def follow_overload(timeline: Timeline, load: PredictionLoad, slo_seconds: float, seconds: float) -> Iterator[Sample]:
    """Yield samples until the client's p95 has met the SLO for a minute of this load, or for this long."""
    judged_from = time.monotonic() + STEADY_SECONDS + slo_seconds
    for sample in timeline.follow(load, seconds):
        yield sample
        if time.monotonic() > judged_from and p95_seconds(recent_requests(load, slo_seconds)) <= slo_seconds:
            return


def check_scale_down(timeline: Timeline, load: PredictionLoad, slo_seconds: float) -> list[ScalingVerdict]:
    """Wait until the fleet has shrunk for a load that has just fallen, and judge it a minute later."""
    report(f"waiting for the scale-down at {load.rps:g} requests/s")
    started_at = time.monotonic()
    counts = [timeline.sample(load).replicas]
    for sample in timeline.follow(load, SCALE_DOWN_TIMEOUT_SECONDS):
        counts.append(sample.replicas)
        if _has_settled(counts):
            break
    seconds = time.monotonic() - started_at
    counts += [sample.replicas for sample in timeline.follow(load, STEADY_SECONDS + slo_seconds)]
    sent = load.sent_between(started_at, time.monotonic() - slo_seconds)
    return [
        judge_scale_down(counts, seconds),
        judge_smaller_fleet(sent, recent_requests(load, slo_seconds), slo_seconds),
    ]


def _has_settled(counts: Sequence[int]) -> bool:
    return counts[-1] < max(counts) and counts[-1] <= SETTLED_REPLICAS


def judge_base_load(
    samples: Sequence[Sample], recent: Sequence[Request], warnings: Sequence[str], slo_seconds: float
) -> ScalingVerdict:
    """Require that a fleet with spare capacity keeps its size and meets the SLO, and that `plan` finds no fault."""
    warnings = [text for text in warnings if MANIFEST_WARNING not in text]
    counts = [FIRST_REPLICAS, *(sample.replicas for sample in samples)]
    p95 = p95_seconds(recent)
    failure = ""
    if len(set(counts)) > 1:
        failure = "the fleet moved although it had spare capacity"
    elif p95 > slo_seconds:
        failure = f"the p95 is above {slo_seconds:g} s"
    elif warnings:
        failure = f"plan warned: {warnings[0]}"
    return ScalingVerdict("spare capacity", f"{format_counts(counts)}, p95 {p95:.2f} s", failure)


def judge_scale_up(samples: Sequence[Sample], rps: float, replica_rps: float) -> ScalingVerdict:
    """Require that the fleet grew enough for a load, without a cause in the HPA's CPU target."""
    counts = [FIRST_REPLICAS, *(sample.replicas for sample in samples)]
    cpu_percent = max((sample.cpu_percent for sample in samples if sample.cpu_percent is not None), default=None)
    failure = ""
    if cpu_percent is None or cpu_percent >= CPU_TARGET_PERCENT:
        failure = f"the HPA must see a CPU usage below its target of {CPU_TARGET_PERCENT} %"
    elif counts[-1] * replica_rps < rps:
        failure = f"{counts[-1]} replicas cannot serve {rps:g} requests/s"
    return ScalingVerdict("scale-up", f"{format_counts(counts)}, CPU at most {cpu_percent} %", failure)


def judge_scale_down(counts: Sequence[int], seconds: float) -> ScalingVerdict:
    """Require that the fleet shrank to about its former size, and stayed there."""
    failure = "" if _has_settled(counts) else f"expected a fall to at most {SETTLED_REPLICAS} replicas"
    return ScalingVerdict("scale-down", f"{format_counts(counts)} in {seconds:.0f} s", failure)


def judge_smaller_fleet(sent: Sequence[Request], recent: Sequence[Request], slo_seconds: float) -> ScalingVerdict:
    """Require that the scale-down lost no request, and that the remaining replicas meet the SLO."""
    lost = Counter(request.outcome for request in sent if request.outcome != OK)
    p95 = p95_seconds(recent)
    failure = "; ".join(f"{count} × {outcome}" for outcome, count in lost.items())
    if not failure and p95 > slo_seconds:
        failure = f"the p95 is above {slo_seconds:g} s"
    return ScalingVerdict("SLO after scale-down", f"p95 {p95:.2f} s, lost {lost.total()} of {len(sent)}", failure)
