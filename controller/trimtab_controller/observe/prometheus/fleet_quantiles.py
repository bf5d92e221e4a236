"""A fleet's latency quantiles, from the sum of its instances' histograms. No I/O.

An instance's quantile may rest on a few requests, and the mean of such quantiles is not the fleet's.
"""

import re
from collections.abc import Iterable, Mapping
from dataclasses import replace
from functools import lru_cache
from math import isnan

from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.signals import Signal
from trimtab_controller.model.snapshot import Instance
from trimtab_controller.observe.prometheus.promql import SignalQuery
from trimtab_controller.observe.prometheus.series_matching import PolicyMetrics

ROUNDING_TOLERANCE = 1e-6
"""The relative error allowed when the fleet's quantile is compared with its instances'."""

_STRING = re.compile(r'"(?:\\.|[^"\\])*"|\'(?:\\.|[^\'\\])*\'|`[^`]*`|#.*')
_OPERATION = re.compile(r"(\w+)\s*(?=\(|\sby\b)")
_GROUPING = re.compile(r"\b(?:by|on)\s*\(([^)]*)\)")
_SERVICE_CHOICE = re.compile(r"\band on \(\$by, \w+\) topk by \(\$by\) \(")
_QUANTILE_OPERAND = re.compile(r"\bhistogram_quantile\s*\([^,]*,[\s(]*(\w+)")
_ALLOWED_OPERATIONS = frozenset(
    {
        "histogram_quantile",
        "sum",
        "by",
        "rate",
        "irate",
        "increase",
        "or",
        "on",
        "group_left",
        "clamp_min",
        "min_over_time",
    }
)
_BUCKET_LABELS = frozenset({"le", "vmrange"})


def fleet_queries_for(policy: LoadPolicy, instance_queries: Iterable[SignalQuery]) -> tuple[SignalQuery, ...]:
    """Derive fleet-wide queries from the per-instance ones, for a policy's latency targets."""
    slo = policy.spec.slo
    wanted = set(slo.tokens)
    if slo.latency_applies or slo.assumes_token_targets:  # the servers may turn out to have no token latencies
        wanted.add(Signal.LATENCY_QUANTILE)
    return tuple(
        replace(query, is_fleet_wide=True)
        for query in instance_queries
        if query.measurement in wanted and sums_histograms(query.template)
    )


@lru_cache(maxsize=1024)
def sums_histograms(template: str) -> bool:
    """Return whether a template gives the fleet's quantile once the instance key is left out of `$by`."""
    bare = _without_service_choice(_STRING.sub("", template))
    groupings = [set(re.findall(r"[$\w]+", labels)) - _BUCKET_LABELS for labels in _GROUPING.findall(bare)]
    operations = _OPERATION.findall(bare)
    return (
        set(_QUANTILE_OPERAND.findall(bare)) == {"sum"}
        and _ALLOWED_OPERATIONS.issuperset(operations)
        and groupings == [{"$by"}] * (operations.count("sum") + operations.count("on"))
        and "$pods" not in bare
    )


def _without_service_choice(query: str) -> str:
    """Remove a filter that chooses one of the services on a metrics page. It chooses for a whole fleet just as well."""
    choice = _SERVICE_CHOICE.search(query)
    if choice is None:
        return query
    depth = 1
    end = choice.end()
    while depth and end < len(query):
        depth += (query[end] == "(") - (query[end] == ")")
        end += 1
    return query[: choice.start()] + query[end:]


def valid_fleet_quantiles(metrics: PolicyMetrics, replicas: Iterable[Instance]) -> dict[Signal, float]:
    """Return the fleet's quantiles that rest on fresh samples of these replicas, and of no other instance."""
    if not metrics.fleet or metrics.problem is not None:
        return {}
    by_name = {replica.name: replica for replica in replicas}
    return {signal: value for signal, value in metrics.fleet.items() if _describes(signal, metrics, by_name)}


def _describes(signal: Signal, metrics: PolicyMetrics, replicas: Mapping[str, Instance]) -> bool:
    """Check a fleet's quantile against the per-instance quantiles, which show whose requests are in the sum."""
    quantiles = {name: value for name, value in metrics.values.get(signal, {}).items() if not isnan(value)}
    if not quantiles or any(name not in replicas or replicas[name].fresh_value(signal) is None for name in quantiles):
        return False
    # A sum's quantile lies between those of its parts. It may not if their buckets differ, as during an upgrade.
    lowest = min(quantiles.values()) * (1.0 - ROUNDING_TOLERANCE)
    highest = max(quantiles.values()) * (1.0 + ROUNDING_TOLERANCE)
    return lowest <= metrics.fleet[signal] <= highest
