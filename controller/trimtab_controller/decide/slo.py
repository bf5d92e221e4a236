"""What this tick's samples say of the service level, and what is missing in them."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from math import fsum

from trimtab_controller.decide.instances import Member
from trimtab_controller.model.plan import ServiceLevel
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.sample import Absent, Signal, last_value
from trimtab_controller.model.snapshot import Instance, ServiceSnapshot, Unknown
from trimtab_controller.policy.base import Slo

_PLAIN = {"latency": (Signal.LATENCY_QUANTILE, Signal.LATENCY), "errors": (Signal.ERRORS,)}
"""What else may be promised, and what tells it."""
NAMED = 3
"""So many instances are named; of more, how many there are."""


def measure(slo: Slo, service: ServiceSnapshot, serving: Sequence[Member], suspects: frozenset[str]) -> ServiceLevel:
    """The fleet's latency and errors against the SLO, from fresh samples only.

    A quantile of a fleet cannot be had from its instances' quantiles; their mean weighted by rate lies between the best
    and the worst and moves with the traffic, which is enough to steer by.

    Args:
        suspects: instances that are slow or fail while the others do not. They are left out: routing cures them, and a lower limit would not.
    """
    untold = [name for name in unmeasured(slo, service) if name != "errors"]
    missing = (*_missing(service, serving), *(f"slo.{name} cannot be measured" for name in untold))
    if service.metrics_problem is not None:
        return ServiceLevel(None, None, None, None, missing)
    usual = [m.facts for m in serving if m.name not in suspects] or [m.facts for m in serving]
    latency = _weighted((f.quantile, f.rate) for f in usual)
    errors = _weighted((f.errors, f.rate) for f in usual)
    slow = failing = None
    if latency is not None and latency > slo.latency:
        slow = exceeded(slo, latency)
    if errors is not None and errors > slo.errors:
        failing = Code.ErrorsExceeded(errors=errors, slo=slo.errors)
    return ServiceLevel(latency, errors, slow, failing, missing)


def unmeasured(slo: Slo, service: ServiceSnapshot) -> dict[str, str]:
    """What the policy promises and no instance tells, though requests come or may come: by its name in `slo`, why."""
    if service.metrics_problem is not None:
        return {}
    promised: dict[str, tuple[Signal, ...]] = {str(signal): (signal,) for signal in slo.tokens}
    promised |= {name: signals for name, signals in _PLAIN.items() if name in slo.model_fields_set}
    reasons = {}
    for name, signals in promised.items():
        why = _untold(signals, service.instances)
        if why:
            reasons[name] = f"{why}. Add signals.{signals[0]} as PromQL, or leave slo.{name} out"
    return reasons


def _untold(signals: Sequence[Signal], instances: Iterable[Instance]) -> str:
    """Why no instance that requests come to tells any of these signals; empty when one does, or none come."""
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


def exceeded(slo: Slo, latency: float) -> Reason:
    """That this response time breaks the SLO."""
    if not slo.tokens:
        return Code.SloExceeded(quantile=slo.quantile * 100.0, latency=latency, slo=slo.latency)
    promised = ", ".join(f"{signal} {seconds:g} s" for signal, seconds in slo.tokens.items())
    return Code.TokensExceeded(quantile=slo.quantile * 100.0, ratio=latency / slo.latency, slo=promised)


def _missing(service: ServiceSnapshot, serving: Sequence[Member]) -> Iterable[str]:
    if service.metrics_problem is not None:
        yield f"Prometheus: {service.metrics_problem}"
    if not service.instances_complete:
        yield "not every instance is known"
    if not serving:
        yield "no serving instance is known"
    if isinstance(service.queue, Unknown):
        yield f"queue: {service.queue.reason}"
    dark = [m.name for m in serving if m.facts.quantile is None and m.facts.rate != 0.0]
    if dark:
        yield f"no fresh response time from {named(dark)}"
    if service.metrics_problem is not None:
        return
    gaps: dict[Signal, list[str]] = {}
    for m in serving:
        for signal in m.facts.gaps:
            if signal is not Signal.LATENCY or m.facts.quantile is not None:
                gaps.setdefault(signal, []).append(m.name)
    yield from (f"no fresh {signal} from {named(gaps[signal])}" for signal in sorted(gaps))


def _weighted(pairs: Iterable[tuple[float | None, float | None]]) -> float | None:
    """The mean by rate; one that is not known counts as the usual one."""
    weighted = [(value, rate) for value, rate in pairs if value is not None]
    rates = [rate for _, rate in weighted if rate is not None]
    usual = fsum(rates) / len(rates) if rates else 1.0
    weights = [usual if rate is None else rate for _, rate in weighted]
    total = fsum(weights)
    return fsum(v * w for (v, _), w in zip(weighted, weights, strict=True)) / total if total > 0.0 else None


def named(names: Sequence[str]) -> str:
    """The first of these instances."""
    shown = ", ".join(names[:NAMED])
    return shown if len(names) <= NAMED else f"{shown} and {len(names) - NAMED} more"
