"""Warn about valid values that are almost certainly not what their author meant. A warning never changes a value."""

import re
from collections.abc import Iterator, Mapping
from itertools import chain

from trimtab_common.errors import Fault, Suspicious
from trimtab_common.policy.cross_validation import PolicySource
from trimtab_common.policy.gateway_checks import PREFILL_FIELD, gateway_warnings
from trimtab_common.policy.lookalikes import describe_lookalike
from trimtab_common.policy.model_names import model_name_warnings
from trimtab_common.policy.prefill_links import link_problems
from trimtab_common.policy.quantity import duration_seconds, duration_text, ratio
from trimtab_common.policy.schema import LoadPolicy, Spec
from trimtab_common.policy.unused_fields import unused_field_warnings
from trimtab_common.policy.yaml import Path, dotted, one_line_text
from trimtab_common.signals import LATENCY, SIGNALS_BY_OBJECTIVE, Signal

type Finding = tuple[Path, str]

_NULL_SECTIONS: Mapping[str, str] = {
    "routing": "null enables routing with its defaults; remove the line to disable it",
    "concurrency": "null enables the concurrency limit with its defaults; remove the line to disable it",
    "admission": "null enables admission control with its defaults; remove the line to disable it",
    "jobs": "null enables jobs; remove the line to disable them",
    "slo": "null does not disable the SLO: the default SLO applies; set your own targets",
    "scaling.steps": "null does not remove the step limits: the defaults apply; set `replicas` or `percent`",
}
_IMPLAUSIBLE_MINUTES: Mapping[str, float] = {
    "slo.itl": 1,
    "slo.ttft": 10,
    "slo.latency": 20,
    "routing.slowAbove": 20,
    "interval": 100,
    "signals.window": 100,
    "signals.freshFor": 100,
    "routing.ejectAfter": 100,
    "routing.slowStart": 100,
    "scaling.steps.every": 100,
    "routing.validFor": 100,
    "scaling.steps.lowerEvery": 100,
    "scaling.warmUp": 100,
    "scaling.idleAfter": 100,
}
"""For each duration field, the N from which `Nm` is probably a Kubernetes-style milli suffix and not minutes."""
_MAY_LAST_HOURS = frozenset({"routing.validFor", "scaling.steps.lowerEvery", "scaling.warmUp", "scaling.idleAfter"})
"""Fields in which a whole number of half hours, such as `120m`, is taken as deliberate."""
_NEVER_MILLISECONDS = frozenset(
    {"routing.ejectAfter", "routing.slowStart", "scaling.steps.every", "scaling.steps.lowerEvery", "scaling.warmUp"}
)
"""Fields that are evaluated once per interval, so that `5ms` is probably a typo for `5m`."""
_IMPLAUSIBLE_MILLISECONDS = 100
_IMPLAUSIBLE_ITL_SECONDS = 10.0
_IMPLAUSIBLE_RATIOS: Mapping[str, float] = {"slo.errors": 0.5, "routing.floor": 1.0}
"""The value from which a number without `%` was probably meant as a percentage."""
_LOWEST_PLAUSIBLE_QUANTILE = 0.5
_PROMQL_STRING_OR_COMMENT = re.compile(r""" "(?:\\.|[^"\\])*" | '(?:\\.|[^'\\])*' | `[^`]*` | \#.* """, re.VERBOSE)


def lint(source: PolicySource, spec: Spec) -> Iterator[Fault]:
    """Yield the warnings for a policy that has passed validation."""
    findings = [*_check_sections(source), *_check_durations(source), *_check_overruled_values(source, spec)]
    if source.is_standalone:
        findings += model_name_warnings(spec)
    else:
        checks = (_check_ratios, _check_percentages, _check_selector, _check_queries)
        findings += [*chain(*(check(source) for check in checks)), *gateway_warnings(spec), *model_name_warnings(spec)]
        findings += _check_queue_names(spec)
        reported = {path for path, _ in findings}
        findings += [(path, message) for path, message in unused_field_warnings(spec) if path not in reported]
    for path, message in findings:
        yield _warning(source, path, message)


def warn_assumptions(source: PolicySource, spec: Spec) -> Iterator[Fault]:
    """Yield a warning for each assumption: a latency target that the policy omits, or that its tasks have ended."""
    if source.is_standalone:
        return
    for path, message in chain(_check_assumed_slo(spec), _check_backlog_assumptions(spec)):
        yield _warning(source, path, message)


def warn_standalone(source: PolicySource) -> Iterator[Fault]:
    """Yield a warning for a policy that only `trimtab serve` accepts, unless its `urls` show that this is intended."""
    if source.is_standalone and not source.get("spec", "urls"):
        message = "only `trimtab serve` can use this policy; the controller needs `instances` and `signals`"
        yield _warning(source, ("spec",), message)


def warn_prefill_link(source: PolicySource, policies: Mapping[str, LoadPolicy]) -> Iterator[Fault]:
    """Yield a warning if a policy's `routing.prefill` does not lead to a usable one among all policies, by key."""
    for message in link_problems(policies[source.key], policies):
        yield _warning(source, PREFILL_FIELD, message)


def _warning(source: PolicySource, path: Path, message: str) -> Fault:
    """Return a warning about one field of a policy."""
    return Suspicious(source.file, source.document.line_of(path), dotted(path), message, one_line_text(source.key))


def _spec_path(field: str) -> tuple[str, ...]:
    """Convert a dotted field name under `spec` to a path tuple."""
    return ("spec", *field.split("."))


def _is_null(source: PolicySource, path: tuple[str, ...]) -> bool:
    """Return whether a field is present with a null or blank value."""
    parent = source.get(*path[:-1])
    return isinstance(parent, dict) and path[-1] in parent and parent[path[-1]] is None


def _check_sections(source: PolicySource) -> Iterator[Finding]:
    """Warn about null or blank sections whose effect is the opposite of what they suggest."""
    for field, message in _NULL_SECTIONS.items():
        path = _spec_path(field)
        if _is_null(source, path) and path not in source.document.empty:
            yield path, f"{message}, or write {{}} to keep the defaults"
    demand = _spec_path("scaling.demand")
    if _is_null(source, demand) and demand in source.document.empty:
        yield demand, "an empty value disables demand-based scaling; write {} to enable it, or null to keep it disabled"
    for signal in Signal:
        path = ("spec", "signals", signal.value)
        if path in source.document.empty:
            yield path, "empty, so the preset's query is used; write {query: PromQL}, or null to disable the signal"


def _check_overruled_values(source: PolicySource, spec: Spec) -> Iterator[Finding]:
    """Warn about values that cannot apply as written, because another field bounds them."""
    valid_for = _spec_path("routing.validFor")
    if spec.routing is not None and source.get(*valid_for) is not None and spec.routing.validFor < spec.valid_for:
        fix = f"write `validFor: {duration_text(spec.valid_for)}`"
        yield valid_for, f"{fix}: with less than two intervals, the weights would expire between two publishes"
    per_instance = _spec_path("concurrency.perInstance")
    if spec.concurrency is not None and (source.get(*per_instance) or 0) > spec.concurrency.max:
        fix = f"write `perInstance: {spec.concurrency.max}`, or raise `max`"
        yield per_instance, f"{fix}: `max` bounds all instances together"


def _check_assumed_slo(spec: Spec) -> Iterator[Finding]:
    """Name the targets that are assumed for an LLM whose policy states none."""
    slo = spec.slo
    if not spec.is_llm or slo.sets_latency_target:
        return
    if slo.tokens:
        targets = " and ".join(f"{signal} {duration_text(seconds)}" for signal, seconds in slo.tokens.items())
        fields = " and ".join(f"slo.{signal}" for signal in slo.tokens)
        message = f"assuming {targets}; set {fields} to what your users need, or slo.latency for an embedding model"
    elif spec.measured_signals.isdisjoint(SIGNALS_BY_OBJECTIVE[LATENCY]):
        message = (
            f"assuming latency {duration_text(slo.latency)} for whole responses, but no query measures a latency; "
            "add `signals.latency: {query: PromQL}`, and set slo.latency"
        )
    else:
        message = (
            f"assuming latency {duration_text(slo.latency)} for whole responses, because no query measures ttft or "
            "itl; set slo.latency to what your users need"
        )
    if spec.admission is not None:
        message += ". Admission control uses only the targets that you set"
    yield _spec_path("slo"), f"no latency target is set, {message}"


def _check_backlog_assumptions(spec: Spec) -> Iterator[Finding]:
    """Name what is assumed about workers that report no metrics."""
    if spec.backlog is None or spec.has_signals:
        return
    if not (spec.is_llm or spec.slo.sets_latency_target):
        fix = "set slo.latency to how long a task may wait"
        yield _spec_path("slo"), f"no latency target is set, assuming latency {duration_text(spec.slo.latency)}; {fix}"
    if spec.sleeps and (reason := spec.backlog.why_running_tasks_are_hidden):
        yield _spec_path("scaling.idleAfter"), f"must exceed the longest task: {reason}, so a sleep would stop it"


def _check_queue_names(spec: Spec) -> Iterator[Finding]:
    """Warn about a backlog's name that is probably several."""
    if spec.backlog is None:
        return
    for name in spec.backlog.names:
        if len(words := name.replace(",", " ").split()) > 1 and " " in name:
            message = f'"{name}" is read as one name; for several queues, write [{", ".join(words)}]'
            yield _spec_path(f"backlog.{spec.backlog.kind}"), message


def _check_durations(source: PolicySource) -> Iterator[Finding]:
    """Warn about durations that were probably written in the wrong unit."""
    for field in _IMPLAUSIBLE_MINUTES:
        text = source.get(*_spec_path(field))
        if isinstance(text, str) and (message := _duration_warning(field, text.strip())):
            yield _spec_path(field), message


def _duration_warning(field: str, text: str) -> str | None:
    """Return a warning if a field's duration probably has the wrong unit, such as `500m` for `500ms`; else None."""
    match = re.fullmatch(r"([0-9.]+)\s*(m|ms|s)", text)
    if match is None:
        return None
    amount = float(match[1])
    unit = match[2]
    if unit == "m" and amount >= _IMPLAUSIBLE_MINUTES[field]:
        if field in _MAY_LAST_HOURS and amount % 30 == 0:
            return None
        hours, minutes = divmod(amount, 60)
        length = f"{amount:g} minutes" + (f" ({amount / 60:.2g} hours)" if hours else "")
        explicit = f"{hours:g}h{minutes:g}m" if hours else f"{amount:g}min"
        return f"{text} means {length}; milliseconds are written {amount:g}ms. If minutes are meant, write {explicit}"
    if unit == "ms" and field in _NEVER_MILLISECONDS and 0 < amount < _IMPLAUSIBLE_MILLISECONDS:
        return f"{text} means {amount:g} milliseconds; write {amount:g}m for minutes, or 0s for no delay"
    if unit == "s" and field == "slo.itl" and duration_seconds(text) >= _IMPLAUSIBLE_ITL_SECONDS:
        return f"{text} allows {amount:g} seconds between two tokens; milliseconds are written {amount:g}ms"
    return None


def _check_ratios(source: PolicySource) -> Iterator[Finding]:
    """Warn about ratios that were probably meant as percentages, and about an implausibly low SLO quantile."""
    for field, threshold in _IMPLAUSIBLE_RATIOS.items():
        value = source.get(*_spec_path(field))
        if value is not None and "%" not in str(value) and (share := ratio(value)) >= threshold:
            percentage = f"{100 * share:g}%"
            yield (
                _spec_path(field),
                f"{value} means {percentage}; write {share:g}% if that is meant, or else {percentage}",
            )
    quantile = source.get(*_spec_path("slo.quantile"))
    if quantile is not None and "p" not in str(quantile).lower() and ratio(quantile) < _LOWEST_PLAUSIBLE_QUANTILE:
        message = (
            f"{quantile} requires only {100 * ratio(quantile):g}% of requests to meet the SLO; p95 is written 0.95"
        )
        yield _spec_path("slo.quantile"), message


def _check_percentages(source: PolicySource) -> Iterator[Finding]:
    """Warn about a CPU or memory target of 1, which means 1% rather than 100%."""
    for field in ("scaling.cpu.target", "scaling.memory.target"):
        if source.get(*_spec_path(field)) == 1:
            yield _spec_path(field), "1 means 1% of the request; write 100 for the whole request"


def _check_selector(source: PolicySource) -> Iterator[Finding]:
    """Warn about selector values that begin or end with whitespace or a look-alike Unicode character."""
    path = _spec_path("instances.selector")
    for label, value in (source.get(*path) or {}).items():
        # Inside a value, such characters may well be part of a name.
        if description := describe_lookalike(value[:1] + value[-1:]):
            yield (*path, label), f"the value is matched literally; unless the label really has it, {description}"
        elif value != value.strip():
            yield (*path, label), "the value is matched literally, including the whitespace around it"


def _check_queries(source: PolicySource) -> Iterator[Finding]:
    """Warn about look-alike Unicode characters in the syntax of custom PromQL queries."""
    for signal in source.get("spec", "signals") or ():
        path = ("spec", "signals", signal, "query")
        syntax = _PROMQL_STRING_OR_COMMENT.sub("", source.get(*path) or "")
        if description := describe_lookalike(syntax):
            yield path, f"Prometheus will reject this query; {description}"
