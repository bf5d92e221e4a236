"""Remove low-priority requests from the figures that scaling and the concurrency limit act on.

Beside a batch job, a fleet would always look full. Each server's metrics are therefore reduced to the part of the other
requests, and the SLO violations that the job causes are left out.
"""

from collections.abc import Mapping
from dataclasses import replace
from math import ceil

from trimtab_common.policy.schema import Spec
from trimtab_common.signals import Signal
from trimtab_controller.decide.admission import AdmissionView, AdmissionWindow, add_to_service_level
from trimtab_controller.decide.instances import Member, instance_metrics
from trimtab_controller.decide.low_priority import LowPriorityView
from trimtab_controller.decide.slo import measure_service_level
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.sample import Fresh, Sample, Stale

MAX_LATENCY_SLO_SHARE = 0.7
"""The highest latency of a fleet with spare capacity, as a share of the SLO. Higher probes the capacity more slowly
than without a batch job, which costs replicas. Lower probes beyond the room that the job's share proves.
"""
LATENCY_SIGNALS = (Signal.LATENCY, Signal.LATENCY_QUANTILE, Signal.TTFT, Signal.ITL, Signal.ITL_MEAN)
SLOT_SIGNALS = (Signal.IN_FLIGHT, Signal.QUEUE, Signal.TOKENS, Signal.UTILISATION, Signal.CPU)
"""The signals that grow with the requests in flight. Each running request gets one token per step."""


def without_low_priority(view: ServiceView) -> ServiceView:
    """Return the view with the load and latency that the service would have without low-priority requests."""
    low_priority = view.low_priority
    if low_priority is None:
        return view
    spec = view.policy.spec
    factors = _signal_factors(view, low_priority)
    fleet = tuple(_scale_metrics(spec, member, factors) for member in view.fleet)
    serving = tuple(member for member in fleet if member.seen is not None and member.seen.serving)
    quantiles = {signal: factors[signal] * seconds for signal, seconds in view.service.fleet_quantiles.items()}
    service = replace(view.service, fleet_quantiles=quantiles)
    admission = view.admission and _exclude_from_admission(view.admission, low_priority)
    level = measure_service_level(spec, service, serving, view.suspects)
    return replace(
        view,
        service=service,
        fleet=fleet,
        serving=serving,
        admission=admission,
        level=add_to_service_level(level, spec.slo, service, admission),
        counted_arrivals=low_priority.arrivals,
    )


def _signal_factors(view: ServiceView, low_priority: LowPriorityView) -> dict[Signal, float]:
    """Return the other requests' part of each signal."""
    latency_factor = 1.0 - low_priority.work_share
    if view.level.latency and low_priority.is_substantial:
        latency_factor = min(latency_factor, MAX_LATENCY_SLO_SHARE * view.policy.spec.slo.latency / view.level.latency)
    return {
        Signal.RATE: 1.0 - low_priority.finished_share,
        Signal.PREFILL_TOKENS: 1.0 - low_priority.prefill_share,
        **dict.fromkeys(SLOT_SIGNALS, 1.0 - low_priority.slot_share),
        **dict.fromkeys(LATENCY_SIGNALS, latency_factor),
    }


def _exclude_from_admission(admission: AdmissionView, low_priority: LowPriorityView) -> AdmissionView:
    """Return the gateways' figures as if a job's slots had served the other requests.

    The job would fill another replica too, so that replica would not end the violations that it causes.
    """
    violation_ratio = max(admission.warm.violation_ratio, admission.latest.violation_ratio)
    if low_priority.is_substantial and violation_ratio <= low_priority.latest_slot_share:
        return replace(
            admission,
            recent=_without_violations(admission.recent),
            warm=_without_violations(admission.warm),
            saturated_rps=None,
        )
    free_share = 1.0 - low_priority.latest_slot_share
    return replace(
        admission,
        warm=replace(admission.warm, replicas=ceil(free_share * admission.warm.replicas)),
        saturated_rps=admission.saturated_rps / free_share if admission.saturated_rps and free_share else None,
    )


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
