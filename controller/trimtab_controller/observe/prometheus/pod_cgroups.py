"""CPU and memory from kubelets that export no `container` label, as with cri-dockerd: only whole pods are measured."""

import contextlib
from collections.abc import Iterable

from trimtab_common.errors import DependencyError
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.signals import Signal
from trimtab_controller.observe.prometheus.promql import SignalQuery, batch_queries
from trimtab_controller.observe.prometheus.query_runner import QueryRunner
from trimtab_controller.observe.prometheus.series_matching import PolicyMetrics, distribute_series

CONTAINERS = 'container!~"|POD"'
"""Matches the cAdvisor series of a pod's containers."""
POD_CGROUP = 'container="",image="",name="",pod!="",id=~"|.*pod[^/]*"'
"""Matches the series of the pod's own cgroup, but not its sandbox or a container that has lost its label."""

_CPU = "container_cpu_usage_seconds_total"
_MEMORY = "container_memory_working_set_bytes"
_HAS_CONTAINER_SERIES = f"{_MEMORY}{{{CONTAINERS},$pods}}"
_PROBE = f"""\
group by ($by) (
  up{{$pods}} == 1
  and on (namespace, pod) {_MEMORY}{{container="",pod!="",$pods}}
  unless on (namespace, pod) {_HAS_CONTAINER_SERIES}
)"""


def _share_of_allocation(targets: str, usage: str, resource: str) -> str:
    """Divide a pod's usage by its containers' limits or requests, provided that every container has one."""
    where = f'{{resource="{resource}",$pods}}'
    by_container = "max by (namespace, pod, container)"
    same_container = "on (namespace, pod, container)"
    sidecars = "kube_pod_init_container_status_running{$pods} == 1"
    allocations = (
        f"{by_container} (kube_pod_container_resource_limits{where})"
        f" or {by_container} (kube_pod_container_resource_requests{where})"
        f" or {by_container} (kube_pod_init_container_resource_limits{where} and {same_container} {sidecars})"
        f" or {by_container} (kube_pod_init_container_resource_requests{where} and {same_container} {sidecars})"
    )
    containers = "kube_pod_container_info{$pods}"
    return f"""\
max by ($by) (
  group by ($by, namespace, pod) ({targets})
  * on (namespace, pod) group_left ()
  (
    max by (namespace, pod) ({usage}) / sum by (namespace, pod) ({allocations})
    and on (namespace, pod) {containers}
    unless on (namespace, pod) (({containers} or {sidecars}) unless {same_container} ({allocations}))
    unless on (namespace, pod) {_HAS_CONTAINER_SERIES}
  )
)"""


# The conditions on CPU are those of the `kubernetes` preset: a partly filled window would overstate capacity.
_POD_CPU = f"{_CPU}{{{POD_CGROUP},$pods}}"
_FALLBACKS = {
    Signal.CPU: _share_of_allocation(
        "up{$pods} and avg_over_time(up{$pods}[2m]) >= 0.85 and max_over_time(up{$pods}[1m] offset 2m) == 1",
        f"deriv({_POD_CPU}[2m]) and last_over_time({_POD_CPU}[1m]) and last_over_time({_POD_CPU}[90s] offset 2m)"
        f" unless resets({_POD_CPU}[2m]) > 0",
        "cpu",
    ),
    Signal.MEMORY: _share_of_allocation("up{$pods}", f"{_MEMORY}{{{POD_CGROUP},$pods}}", "memory"),
}


def reads_kubelet(signal_query: SignalQuery) -> bool:
    """Return whether this is a preset's query for the CPU or memory of containers."""
    return (
        signal_query.preset is not None
        and signal_query.measurement in _FALLBACKS
        and CONTAINERS in signal_query.template
    )


def with_fallback(signal_query: SignalQuery) -> str:
    """Return the template of a query that `reads_kubelet`, extended to pods without container series."""
    return f"({signal_query.template})\nor {_FALLBACKS[Signal(signal_query.measurement)]}"


def find_unlabelled(
    runner: QueryRunner, policies: Iterable[tuple[LoadPolicy, tuple[str, ...]]]
) -> dict[str, frozenset[str]]:
    """Return, by policy key, the instances whose kubelet series have no `container` label.

    Args:
        policies: each policy, with the prefixes of its pods' names.
    """
    probes = [SignalQuery(policy, Signal.MEMORY, _PROBE, pod_prefixes=prefixes) for policy, prefixes in policies]
    results = {probe.policy.key: PolicyMetrics() for probe in probes}
    for batch in batch_queries(probes):
        with contextlib.suppress(DependencyError):  # a probe that fails costs no policy its signals
            distribute_series(batch, runner.rows(batch), results)
    return {key: frozenset(metrics.values.get(Signal.MEMORY, ())) for key, metrics in results.items()}
