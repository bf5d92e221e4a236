"""Warn about fields that are valid, but have no effect together with the rest of their policy."""

from collections.abc import Iterator

from trimtab_common.policy.schema import Spec
from trimtab_common.policy.yaml import Path
from trimtab_common.scaler_kinds import HPA
from trimtab_common.signals import (
    DEMAND_SIGNALS,
    ERRORS,
    GATEWAY_SIGNALS,
    LATENCY,
    REJECTION_SIGNALS,
    SCRAPE_SIGNALS,
    SIGNALS_BY_OBJECTIVE,
    TOTAL_SIGNALS,
    Signal,
)

type Finding = tuple[Path, str]

_IGNORES_WEIGHTS = "cache-aware routing does not use the weights; remove it, or set `routing.prefixAware: false`"
_LLM_ROUTING = "the `routing` of an LLM"
_TOTALS = (
    "`scaling.demand`, a server that is not an LLM, a `rate`, and your own queries for both `finished` and `latencySum`"
)
_SOCKET_WAIT = "`signals.scrapeWait`, and a server that has a latency, is not an LLM and has no `queue`"


def unused_field_warnings(spec: Spec) -> Iterator[Finding]:
    """Yield the field and message of each setting that does nothing in this policy."""
    checks = (
        _check_instances,
        _check_signals,
        _check_slo,
        _check_weights,
        _check_llm_routing,
        _check_ejection,
        _check_concurrency,
        _check_fixed_size,
        _check_schedules,
    )
    for check in checks:
        for path, message in check(spec):
            yield ("spec", *path), message


def _check_instances(spec: Spec) -> Iterator[Finding]:
    """Warn about an allowlist for endpoints that are never published."""
    if spec.instances.allow and spec.routing is None:
        fix = "remove it" if spec.has_only_backlog else "add `routing: {}`, or remove it"
        yield ("instances", "allow"), f"has no effect: no endpoints are published; {fix}"


def _check_signals(spec: Spec) -> Iterator[Finding]:
    """Warn about the policy's own queries whose results nothing uses."""
    for signal, query in spec.signals.custom().items():
        if (
            needed := _missing_consumer(spec, signal, query)
            or _missing_for_rejections(spec, signal)
            or _missing_for_socket_wait(spec, signal)
            or _missing_for_totals(spec, signal)
        ):
            yield ("signals", signal.value), f"is not used without {needed}; add that, or remove the query"
    if spec.signals.cacheUsage and not (spec.routing and spec.routing.prefill):
        yield ("signals", "cacheUsage"), "is not used without `routing.prefill`; add that, or remove the query"


def _missing_consumer(spec: Spec, signal: Signal, query: str) -> str | None:
    """Return the setting that a signal needs in order to be used, or None if it is used."""
    routes_llm = spec.routing is not None and spec.is_llm
    match signal:
        case Signal.TTFT:
            return None if spec.slo.ttft else "`slo.ttft`"
        case Signal.ITL:
            gives_quartile = routes_llm and "$quantile" in query and spec.signals.itlQuartile is None
            return None if spec.slo.itl or gives_quartile else "`slo.itl`"
        case Signal.CACHE_TOKENS:
            return None if spec.is_prefix_aware else "`routing: {prefixAware: true}`"
        case Signal.ITL_QUARTILE | Signal.ENGINES:
            return None if routes_llm else _LLM_ROUTING
        case _ if signal in DEMAND_SIGNALS or signal is Signal.PREFILL_TOKENS:
            return None if routes_llm or spec.follows_demand else f"`scaling.demand` or {_LLM_ROUTING}"
    return None


def _missing_for_socket_wait(spec: Spec, signal: Signal) -> str | None:
    """Return what else is needed to read the wait in the servers' sockets, if the signal is a part of that."""
    return _SOCKET_WAIT if signal in SCRAPE_SIGNALS and not spec.reads_socket_wait else None


def _missing_for_totals(spec: Spec, signal: Signal) -> str | None:
    """Return what else is needed to read the latency's slope, if the signal is a part of that."""
    return _TOTALS if signal in {*TOTAL_SIGNALS, Signal.SCRAPE_DURATION} and not spec.reads_totals else None


def _missing_for_rejections(spec: Spec, signal: Signal) -> str | None:
    """Return what else is needed to judge servers by their share of 4xx, if the signal is a part of that."""
    if signal not in REJECTION_SIGNALS:
        return None
    if spec.routing is None:
        return "`routing: {}`"
    if Signal.REJECTIONS not in spec.measured_signals:
        return "`signals.rejections`"
    return "`signals.rate`" if spec.measured_signals.isdisjoint({Signal.RATE, Signal.RESPONSES}) else None


def _available_signals(spec: Spec) -> frozenset[Signal]:
    """Return what the policy's queries measure, or else the gateway or the backlog."""
    if spec.has_only_backlog:
        return frozenset({Signal.LATENCY})
    return spec.measured_signals if spec.has_signals else frozenset(GATEWAY_SIGNALS)


def _check_slo(spec: Spec) -> Iterator[Finding]:
    """Warn about targets that no query measures. Token targets without a query are errors."""
    # Admission control and the request queue time their own requests.
    is_timed_elsewhere = spec.admission is not None or (spec.concurrency is not None and spec.concurrency.adaptive)
    for objective in (ERRORS,) if is_timed_elsewhere else (LATENCY, ERRORS):
        if spec.slo.sets(objective) and _available_signals(spec).isdisjoint(SIGNALS_BY_OBJECTIVE[objective]):
            fix = f"add `signals.{objective}: {{query: PromQL}}`, or remove it"
            yield ("slo", objective), f"is never checked, because no query measures it; {fix}"


def _check_weights(spec: Spec) -> Iterator[Finding]:
    """Warn about the settings that shape the weights, where requests are routed by their prompts instead."""
    routing = spec.routing
    if routing is None or not spec.is_prefix_aware:
        return
    if routing.maxShare is not None:
        yield ("routing", "maxShare"), f"does not limit a server's share of the prompts: {_IGNORES_WEIGHTS}"
    if "floor" in routing.model_fields_set:
        yield ("routing", "floor"), f"does not guarantee a server a share of the prompts: {_IGNORES_WEIGHTS}"
    if "slowStart" in routing.model_fields_set and routing.slowStart > 0.0:
        yield ("routing", "slowStart"), f"does not ramp up a new server's prompts: {_IGNORES_WEIGHTS}"


def _check_llm_routing(spec: Spec) -> Iterator[Finding]:
    """Warn about ranks and caches of servers that are not routed as LLMs."""
    routing = spec.routing
    if routing is None:
        return
    fix = "set `routing.prefixAware: true`, or remove it"
    if (routing.dataParallelSize or 1) > 1 and not spec.is_llm:
        yield ("routing", "dataParallelSize"), f"has no effect: only LLM servers have ranks; {fix}"
    if routing.offloadedCacheTokens and not spec.is_prefix_aware:
        yield ("routing", "offloadedCacheTokens"), f"has no effect without cache-aware routing; {fix}"
    for name in ("prefillMinBytes", "prefillSidecar"):
        if name in routing.model_fields_set and routing.prefill is None:
            yield ("routing", name), "has no effect without `routing.prefill`; add that, or remove it"


def _check_ejection(spec: Spec) -> Iterator[Finding]:
    """Warn about the settings for slow servers, where a slow server cannot be told from a busy one."""
    routing = spec.routing
    if routing is None:
        return
    measured = _available_signals(spec)
    has_slots = spec.concurrency is not None and Signal.IN_FLIGHT in measured
    has_latency = Signal.LATENCY in measured or (bool(spec.slo.tokens) and routing.slowAbove is None)
    if not has_latency:
        reason = "no query measures their mean latency; add `signals.latency`"
    elif not has_slots and measured.isdisjoint({Signal.CPU, Signal.UTILISATION}):
        fix = "`concurrency: {perInstance: N}`" if Signal.IN_FLIGHT in measured else "`signals.utilisation`"
        reason = f"their utilisation is unknown; add {fix}"
    else:
        return
    for field in ("slowAbove", "ejectAfter"):
        if field in routing.model_fields_set and getattr(routing, field) is not None:
            yield ("routing", field), f"slow servers are never ejected, because {reason}, or remove it"


def _check_concurrency(spec: Spec) -> Iterator[Finding]:
    """Warn about an adaptive limit that has no room to grow."""
    rules = spec.concurrency
    if rules is not None and rules.adaptive and rules.max <= max(rules.min, rules.perInstance):
        reason = f"the limit starts at its max, {rules.max}"
        yield ("concurrency", "adaptive"), f"has no effect: {reason}; raise `max`, or remove it"


def _check_fixed_size(spec: Spec) -> Iterator[Finding]:
    """Warn about the settings that change the number of replicas, where the policy allows only one number."""
    rules = spec.scaling
    # Without both bounds an existing HPA keeps its own, and KEDA may scale to zero below them.
    if rules is None or spec.sleeps or rules.scaler != HPA or not {"minReplicas", "maxReplicas"} <= rules.named_fields:
        return
    if rules.min.floor < rules.max.ceiling:
        return
    reason = f"minReplicas and maxReplicas are both {rules.min.floor}"
    for field in sorted({"demand", "warmUp"} & rules.named_fields):
        yield ("scaling", field), f"has no effect: {reason}; raise maxReplicas, or remove it"


def _check_schedules(spec: Spec) -> Iterator[Finding]:
    """Warn about schedules that ask for no more than the baseline. With scale to zero, they keep the service awake."""
    rules = spec.scaling
    if rules is None or spec.sleeps or rules.scaler != HPA:
        return
    for index, schedule in enumerate(rules.schedules):
        if schedule.minReplicas <= rules.min.floor:
            reason = f"a schedule can only raise minReplicas, which is {rules.min.floor} all day"
            fix = "make `scaling.minReplicas` the lowest number, and schedule the higher ones"
            yield ("scaling", "schedules", index, "minReplicas"), f"has no effect: {reason}; {fix}"
