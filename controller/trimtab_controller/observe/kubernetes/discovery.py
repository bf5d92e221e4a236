"""Find the servers that no known selector covers, without listing their namespace.

A pod that Prometheus or the ranking names is looked up by its name or address. Its workload's selector then finds the
other replicas, and the roster keeps that selector for later ticks.
"""

import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace

from trimtab_common.deadline import Deadline
from trimtab_common.kubernetes.client import KubeApi
from trimtab_common.kubernetes.pods import Pod
from trimtab_common.policy.instance_labels import is_keyed_by_pod
from trimtab_common.policy.schema import LoadPolicy
from trimtab_controller.model.problem import Problem
from trimtab_controller.model.snapshot import Known, NotAsked, Unknown
from trimtab_controller.observe.kubernetes.pod_selectors import PodSelector
from trimtab_controller.observe.kubernetes.roster import Evidence, Roster, may_span_workloads, pod_identity
from trimtab_controller.observe.kubernetes.tick_reader import TickReader
from trimtab_controller.observe.kubernetes.view import KubeView

_POD_IDENTITY = re.compile(r"[\w.:-]{1,253}", re.ASCII)
"""Metric labels are untrusted, and other characters could add terms to a field selector."""


def find_unlisted(policy: LoadPolicy, view: KubeView, evidence: Evidence, previous: Roster) -> set[str]:
    """Return the names or addresses of the possible servers that a view lacks."""
    if not _may_lack_servers(policy, view, evidence, previous):
        return set()
    former = (pod for pod in previous.pods if not view.workload_selector or pod.name in previous.others)
    named = {*evidence.targets, *evidence.ranked, *(pod_identity(policy, pod) for pod in former)}
    listed = {pod_identity(policy, pod) for pod in view.listed_pods}
    return set(filter(_POD_IDENTITY.fullmatch, named - listed))


def _may_lack_servers(policy: LoadPolicy, view: KubeView, evidence: Evidence, previous: Roster) -> bool:
    """Return whether a policy can have servers beside the pods of its Service and of its scaled workload."""
    selector = view.service_or(previous.scope.service)
    is_workload_only = isinstance(view.related_pods, NotAsked)
    if not isinstance(view.pods if is_workload_only else view.related_pods, Known):
        return False
    if view.selected and is_workload_only:
        return not selector and may_span_workloads(policy)
    if not selector:
        return True
    selected = (pod for pod in view.listed_pods if pod.has_labels(selector))
    return not (previous.is_service_confirmed or any(pod_identity(policy, pod) in evidence.targets for pod in selected))


def discover_pods(
    kube: KubeApi,
    unlisted: Sequence[tuple[LoadPolicy, Collection[str]]],
    views: Mapping[str, KubeView],
    deadline: Deadline,
) -> tuple[dict[str, KubeView], list[Problem]]:
    """Add the workloads of the unlisted pods to their policies' views. Return those views by key, and the problems."""
    calls = TickReader(kube, deadline)
    extended = {policy.key: _with_workloads_of(calls, policy, views[policy.key], names) for policy, names in unlisted}
    return extended, calls.list_problems()


def _with_workloads_of(calls: TickReader, policy: LoadPolicy, view: KubeView, identities: Collection[str]) -> KubeView:
    """Add all pods of the workloads to which these pods belong, with the workloads' selectors."""
    namespace = policy.metadata.namespace
    field = "metadata.name" if is_keyed_by_pod(policy) else "status.podIP"
    missing = set(identities)
    while missing:
        identity = missing.pop()
        matches = calls.pods(namespace, PodSelector(fields=f"{field}={identity}"), all_teams=True)
        if isinstance(matches, Unknown):
            return view.with_pods(matches)
        for pod in (pod for pod in matches.value if pod_identity(policy, pod) == identity):
            selector = _read_selector(calls, namespace, pod)
            siblings = calls.pods(namespace, selector, all_teams=True)
            if isinstance(siblings, Unknown):
                return view.with_pods(siblings)
            view = view.with_pods(Known((pod, *siblings.value)))
            view = replace(view, related_selectors={**view.related_selectors, pod.workload: selector})
            missing -= {pod_identity(policy, sibling) for sibling in siblings.value}
    return view


def _read_selector(calls: TickReader, namespace: str, pod: Pod) -> PodSelector:
    """Return the selector of a pod's workload, which survives rollouts. If it is unreadable, use the pod's labels."""
    kind, _, name = pod.workload.partition("/")
    labels = calls.workload_selector(namespace, kind, name)
    return PodSelector(labels) if labels else PodSelector.of_siblings(pod)
