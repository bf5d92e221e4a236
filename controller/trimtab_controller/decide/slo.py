"""Measure the fleet's latency and errors against the SLO, and describe what cannot be measured."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from math import fsum

from trimtab_controller.decide.instances import Member
from trimtab_controller.model.plan import ServiceLevel
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.sample import Absent, Signal, last_value
from trimtab_controller.model.snapshot import Instance, ServiceSnapshot, Unknown
from trimtab_controller.policy.base import Slo

_SIGNALS_BY_OBJECTIVE = {"latency": (Signal.LATENCY_QUANTILE, Signal.LATENCY), "errors": (Signal.ERRORS,)}
"""The signals that measure each objective other than the token times."""
MAX_LISTED_INSTANCES = 3
"""A message names this many instances, and counts the rest."""


def measure_service_level(
    slo: Slo, service: ServiceSnapshot, serving: Sequence[Member], suspects: frozenset[str]
) -> ServiceLevel:
    """Return the fleet's latency and error ratio against the SLO, from fresh samples only.

    A fleet's quantile cannot be computed from its instances' quantiles. Their mean, weighted by request rate, is close
    enough for control.

    Args:
        suspects: outlier instances. They are left out, because routing deals with them and a lower limit would not.
    """
    unmeasurable = [name for name in unmeasurable_objectives(slo, service) if name != "errors"]
    missing = (*_describe_missing_data(service, serving), *(f"slo.{name} cannot be measured" for name in unmeasurable))
    if service.metrics_problem is not None:
        return ServiceLevel(None, None, None, None, missing)
    healthy = [m.facts for m in serving if m.name not in suspects] or [m.facts for m in serving]
    latency = _rate_weighted_mean((f.quantile, f.rate) for f in healthy)
    errors = _rate_weighted_mean((f.errors, f.rate) for f in healthy)
    slow = failing = None
    if latency is not None and latency > slo.latency:
        slow = latency_violation(slo, latency)
    if errors is not None and errors > slo.errors:
        failing = Code.ErrorsExceeded(errors=errors, slo=slo.errors)
    return ServiceLevel(latency, errors, slow, failing, missing)


def unmeasurable_objectives(slo: Slo, service: ServiceSnapshot) -> dict[str, str]:
    """Return the objectives of the SLO that no busy instance reports a signal for, each with advice."""
    if service.metrics_problem is not None:
        return {}
    objectives: dict[str, tuple[Signal, ...]] = {str(signal): (signal,) for signal in slo.tokens}
    objectives |= {name: signals for name, signals in _SIGNALS_BY_OBJECTIVE.items() if slo.sets(name)}
    reasons = {}
    for name, signals in objectives.items():
        why = _why_not_reported(signals, service.instances)
        if why:
            reasons[name] = f"{why}. Add signals.{signals[0]} as PromQL, or leave slo.{name} out"
    return reasons


def _why_not_reported(signals: Sequence[Signal], instances: Iterable[Instance]) -> str:
    """Explain why no busy instance reports any of these signals; empty if one does, or if all are idle."""
    why: dict[Signal, str] = {}
    busy = False
    for instance in instances:
        if instance.serving and last_value(instance.signal(Signal.RATE)) != 0.0:
            busy = True
            for signal in signals:
                sample = instance.signals.get(signal)
                if isinstance(sample, Absent):
                    why.setdefault(signal, sample.reason)
                elif sample is not None:
                    return ""
    return next((why[signal] for signal in signals if signal in why), "there is no query for it") if busy else ""


def latency_violation(slo: Slo, latency: float) -> Reason:
    """Return the reason which states that this latency violates the SLO."""
    if not slo.tokens:
        return Code.SloExceeded(quantile=slo.quantile * 100.0, latency=latency, slo=slo.latency)
    objectives = ", ".join(f"{signal} {seconds:g} s" for signal, seconds in slo.tokens.items())
    return Code.TokensExceeded(quantile=slo.quantile * 100.0, ratio=latency / slo.latency, slo=objectives)


def _describe_missing_data(service: ServiceSnapshot, serving: Sequence[Member]) -> Iterable[str]:
    """Yield a description of each gap in the service's data. Any gap forbids lowering a limit or a bound."""
    if service.metrics_problem is not None:
        yield f"Prometheus: {service.metrics_problem}"
    if not service.instances_complete:
        yield "not every instance is known"
    if not serving:
        yield "no serving instance is known"
    if isinstance(service.queue, Unknown):
        yield f"queue: {service.queue.reason}"
    without_latency = [m.name for m in serving if m.facts.quantile is None and m.facts.rate != 0.0]
    if without_latency:
        yield f"no fresh response time from {list_instances(without_latency)}"
    if service.metrics_problem is not None:
        return
    gaps: dict[Signal, list[str]] = {}
    for m in serving:
        for signal in m.facts.gaps:
            if signal is not Signal.LATENCY or m.facts.quantile is not None:
                gaps.setdefault(signal, []).append(m.name)
    yield from (f"no fresh {signal} from {list_instances(gaps[signal])}" for signal in sorted(gaps))


def _rate_weighted_mean(pairs: Iterable[tuple[float | None, float | None]]) -> float | None:
    """Return the mean of (value, rate) pairs, weighted by rate. An unknown rate counts as the mean rate."""
    weighted = [(value, rate) for value, rate in pairs if value is not None]
    rates = [rate for _, rate in weighted if rate is not None]
    mean_rate = fsum(rates) / len(rates) if rates else 1.0
    weights = [mean_rate if rate is None else rate for _, rate in weighted]
    total = fsum(weights)
    return fsum(v * w for (v, _), w in zip(weighted, weights, strict=True)) / total if total > 0.0 else None


def list_instances(names: Sequence[str]) -> str:
    """Join instance names for a message, abbreviating a long list with "and N more"."""
    shown = ", ".join(names[:MAX_LISTED_INSTANCES])
    return shown if len(names) <= MAX_LISTED_INSTANCES else f"{shown} and {len(names) - MAX_LISTED_INSTANCES} more"
