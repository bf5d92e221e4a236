"""Remove low-priority requests from the figures that scaling and the concurrency limit act on.

Beside a batch job, a fleet would always look full. Each server's metrics are therefore reduced to the part of the other
requests, and the SLO violations that the job causes are left out.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from trimtab_controller.decide.admission import AdmissionView, AdmissionWindow
from trimtab_controller.decide.instances import Member, instance_metrics
from trimtab_controller.decide.low_priority import MIN_ADMITTED_SHARE, LowPriorityView, SpareCapacity
from trimtab_controller.model.sample import Fresh, Sample, Signal, Stale
from trimtab_controller.policy.schema import Spec

MAX_LATENCY_SLO_SHARE = 0.7
"""The highest latency of a fleet with spare capacity, as a share of the SLO. Higher probes the capacity more slowly
than without a batch job, which costs replicas. Lower probes beyond the room that the job's share proves.
"""
LATENCY_SIGNALS = (Signal.LATENCY, Signal.LATENCY_QUANTILE, Signal.TTFT, Signal.ITL, Signal.ITL_MEAN)
SLOT_SIGNALS = (Signal.IN_FLIGHT, Signal.QUEUE, Signal.TOKENS, Signal.UTILISATION, Signal.CPU)
"""The signals that grow with the requests in flight. Each running request gets one token per step."""


def exclude_from_metrics(
    spec: Spec, fleet: Sequence[Member], low_priority: LowPriorityView, latency: float | None
) -> tuple[Member, ...]:
    """Return the members with the metrics that they would have without low-priority requests.

    Args:
        latency: the fleet's measured latency, on the scale of `slo.latency`.
    """
    latency_factor = 1.0 - low_priority.work_share
    # A job that has just started shows in a latency quantile before it has a substantial share of the window.
    if latency and (low_priority.is_substantial or low_priority.has_spare_capacity):
        latency_factor = min(latency_factor, MAX_LATENCY_SLO_SHARE * spec.slo.latency / latency)
    factors = {
        Signal.RATE: 1.0 - low_priority.finished_share,
        **dict.fromkeys(SLOT_SIGNALS, 1.0 - low_priority.slot_share),
        **dict.fromkeys(LATENCY_SIGNALS, latency_factor),
    }
    return tuple(_scale_metrics(spec, member, factors) for member in fleet)


def exclude_from_admission(admission: AdmissionView | None, low_priority: LowPriorityView) -> AdmissionView | None:
    """Return the gateways' figures without the violations that a batch job causes.

    The job would fill another replica too, so that replica would not end them.
    """
    if admission is None:
        return None
    if not low_priority.has_spare_capacity and not _explains_violations(low_priority, admission):
        # A full replica admits more once the job's remaining requests have finished.
        free_share = 1.0 - low_priority.latest_slot_share
        saturated_rps = admission.saturated_rps
        return replace(admission, saturated_rps=saturated_rps / free_share if saturated_rps and free_share else None)
    return replace(
        admission,
        recent=_without_violations(admission.recent),
        warm=_without_violations(admission.warm),
        latest=_without_violations(admission.latest),
        saturated_rps=None,
    )


def _explains_violations(low_priority: LowPriorityView, admission: AdmissionView) -> bool:
    """Return whether the slots that a job has held would have served the refused and late requests.

    Its running requests are not interrupted, so even a rise that fits the fleet meets refusals until they finish.
    """
    latest = admission.latest
    admits_most = latest.admitted >= MIN_ADMITTED_SHARE * latest.arrived
    may_fit = admits_most and low_priority.spare_capacity is not SpareCapacity.EXHAUSTED
    violation_ratio = max(admission.warm.violation_ratio, latest.violation_ratio)
    return low_priority.is_substantial and may_fit and violation_ratio <= low_priority.held_slot_share


def _scale_metrics(spec: Spec, member: Member, factors: Mapping[Signal, float]) -> Member:
    """Return a member with each of these signals multiplied by its factor."""
    seen = member.seen
    if seen is None:
        return member
    signals = {signal: _scale_sample(sample, factors.get(signal, 1.0)) for signal, sample in seen.signals.items()}
    optional = {signal: value * factors.get(signal, 1.0) for signal, value in seen.optional_signals.items()}
    seen = replace(seen, signals=signals, optional_signals=optional)
    slots = None if spec.concurrency is None else spec.concurrency.perInstance
    facts = instance_metrics(seen, slots, member.memory.known, spec.slo if spec.slo.tokens else None)
    return member._replace(seen=seen, facts=replace(facts, gaps=member.facts.gaps))


def _scale_sample(sample: Sample, factor: float) -> Sample:
    """Multiply a sample's value, if it has one."""
    return replace(sample, value=sample.value * factor) if isinstance(sample, Fresh | Stale) else sample


def _without_violations(window: AdmissionWindow) -> AdmissionWindow:
    """Return the counts without refused and late requests, which remain arrivals."""
    return replace(window, refused=0, late=0)
