"""Discovery of canary pods: pods behind the policy's Service that receive traffic but are not scaled by it."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence

from trimtab_controller.model.snapshot import Known, Reading
from trimtab_controller.observe.endpoints import SERVICE_LABEL, strip_port
from trimtab_controller.observe.kubernetes import KubeView
from trimtab_controller.observe.pods import Pod
from trimtab_controller.observe.promql import MODEL_LABEL, is_keyed_by_pod
from trimtab_controller.observe.series_matching import PolicyMetrics
from trimtab_controller.policy.schema import LoadPolicy

Pods = tuple[Pod, ...]
Workload = tuple[str, str]
"""A namespace and a `Kind/name` pair, in the format of `Pod.workload`."""
NO_WORKLOADS: frozenset[Workload] = frozenset()


def instances_outside_workload(policy: LoadPolicy, metrics: PolicyMetrics, view: KubeView) -> set[str]:
    """Return the instances that have metrics but are not pods of the scaled workload.

    The result is empty if the policy publishes neither weights nor a limit, or if the workload's pods are unknown.
    """
    spec = policy.spec
    publishes = spec.routing is not None or spec.concurrency is not None
    if not publishes or not view.selected or not isinstance(view.pods, Known):
        return set()
    own = {_pod_identity(policy, pod) for pod in view.pods.value}
    names = metrics.names()
    return names - own if is_keyed_by_pod(policy) else {name for name in names if strip_port(name) not in own}


def scaled_workloads(
    policy: LoadPolicy, view: KubeView, previous: frozenset[Workload] = NO_WORKLOADS
) -> frozenset[Workload]:
    """Return the workloads that a policy scales: its scale target and the owners of the target's pods.

    While the pods are unknown, the owners are taken from `previous`.
    """
    if policy.spec.scaling is None:
        return NO_WORKLOADS
    namespace = policy.metadata.namespace
    target = policy.spec.scaling.scaleTargetRef
    if view.selected and isinstance(view.pods, Known):
        previous = frozenset((namespace, pod.workload) for pod in view.pods.value)
    return previous | {(namespace, f"{target.kind}/{target.name}")}


def _pod_identity(policy: LoadPolicy, pod: Pod) -> str | None:
    """Return the value that identifies a pod among the policy's instances: its name or its IP address."""
    return pod.name if is_keyed_by_pod(policy) else pod.ip


def find_canary_pods(
    policies: Sequence[LoadPolicy],
    metrics: Mapping[str, PolicyMetrics],
    views: Mapping[str, KubeView],
    scaled: Collection[Workload],
    list_pods: Callable[[Collection[str]], Mapping[str, Reading[Pods]]],
) -> dict[str, Pods | None]:
    """Return, by policy key, the pods that serve the same model behind the policy's Service but that no policy scales.

    The value is None if the pods could not be listed. Policies without such pods are omitted.

    Args:
        scaled: the workloads of all policies, including those not in `policies`.
        list_pods: lists all pods of the given namespaces.
    """
    others = {
        policy.key: instances_outside_workload(policy, metrics[policy.key], views[policy.key]) for policy in policies
    }
    with_service = [
        policy for policy in policies if others[policy.key] and SERVICE_LABEL in policy.spec.instances.selector
    ]
    if not with_service:
        return {}
    pods_by_namespace = list_pods({policy.metadata.namespace for policy in with_service})
    claimed_uids = {
        pod.uid for view in views.values() if view.selected and isinstance(view.pods, Known) for pod in view.pods.value
    }
    canaries: dict[str, Pods | None] = {}
    for policy in with_service:
        namespace = policy.metadata.namespace
        labels = metrics[policy.key].labels
        pods = pods_by_namespace[namespace]
        if not isinstance(pods, Known):
            canaries[policy.key] = None
            continue
        # A Service may lead to servers of several models, each with a policy of its own or without one.
        own = metrics[policy.key].names() - others[policy.key]
        models = {labels.get(name, {}).get(MODEL_LABEL) for name in own} or {None}
        same_model = {
            name if is_keyed_by_pod(policy) else strip_port(name)
            for name in others[policy.key]
            if labels.get(name, {}).get(MODEL_LABEL) in models
        }
        unclaimed = (
            pod for pod in pods.value if pod.uid not in claimed_uids and (namespace, pod.workload) not in scaled
        )
        canaries[policy.key] = tuple(pod for pod in unclaimed if _pod_identity(policy, pod) in same_model)
    return {key: pods for key, pods in canaries.items() if pods != ()}
