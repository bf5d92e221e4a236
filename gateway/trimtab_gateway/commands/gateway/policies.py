"""Reads the policy files for the gateway, so that it can start without a ranking."""

import logging
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path

from trimtab_common.endpoints import render_pod_endpoint, service_name
from trimtab_common.policy.instance_labels import INSTANCE_KEY_LABELS, is_keyed_by_pod, template_labels
from trimtab_common.policy.roles import ROLE_LABEL
from trimtab_common.policy.schema import LoadPolicy, Mode
from trimtab_common.policy.store import PolicyStore
from trimtab_gateway.pool.cluster import Pod
from trimtab_gateway.pool.pod_membership import PodRule
from trimtab_gateway.pool.settings import ServiceSettings
from trimtab_gateway.services.policy_services import PolicyFile

NAMESPACE_LABELS = ("namespace", "kubernetes_namespace")
TARGET_LABELS = frozenset({*NAMESPACE_LABELS, "cluster", "job", "container", "endpoint"})
"""Labels that Prometheus gives to a target, and that no pod has."""
OWNER_KINDS = ("Deployment", "StatefulSet")
"""The scale targets that can be recognized from a pod's owner."""

log = logging.getLogger("gateway")


class PolicyFolder:
    """A folder of policy files. As in the controller, one that becomes invalid keeps its last good version."""

    def __init__(self, folder: Path) -> None:
        self._store = PolicyStore(folder)
        self._files: Mapping[str, PolicyFile] = {}

    def read(self) -> Mapping[str, PolicyFile]:
        """Return the policies that gateways serve, by `namespace/name`, and log the errors of files that changed."""
        current = self._store.refresh()
        if current.changed:
            for fault in current.faults:
                log.warning("%s", fault)
            self._files = {
                p.key: PolicyFile(ServiceSettings.from_policy(p.spec), pod_rule(p, current.policies))
                for p in current.policies
                if p.spec.mode is Mode.ENFORCE and p.spec.routing is not None
            }
        return self._files


def pod_rule(policy: LoadPolicy, all_policies: Sequence[LoadPolicy]) -> PodRule | None:
    """Return how to find a policy's pods, or None if its servers may be something else."""
    instances = policy.spec.instances
    namespace = policy.metadata.namespace
    placeholders = set(template_labels(instances.endpoint)) - instances.selector.keys()
    known_labels = {"pod_ip", instances.key} if is_keyed_by_pod(policy) else {"pod_ip"}
    is_elsewhere = any(instances.selector.get(label, namespace) != namespace for label in NAMESPACE_LABELS)
    may_be_outside = bool(instances.allow) and not is_keyed_by_pod(policy)
    if not placeholders or is_elsewhere or may_be_outside:
        return None
    # With a key such as `exported_pod`, the selector describes the exporter and not the servers.
    is_scraped_directly = instances.key in INSTANCE_KEY_LABELS
    series_labels = {name: value for name, value in instances.selector.items() if name not in TARGET_LABELS}
    others = (other for other in all_policies if other.metadata.namespace == namespace and other is not policy)
    return PodRule(
        is_keyed_by_address=not is_keyed_by_pod(policy),
        service=service_name(policy) if is_scraped_directly else None,
        workload=_scaled_workload(policy),
        scaled_by_others=frozenset(filter(None, map(_scaled_workload, others))),
        series_labels=series_labels if is_scraped_directly else {},
        endpoint_of=partial(_endpoint_of, policy) if placeholders <= known_labels else None,
        excluded_labels={ROLE_LABEL: policy.spec.role.opposite} if policy.spec.role else {},
    )


def _endpoint_of(policy: LoadPolicy, pod: Pod) -> str | None:
    """Return a pod's endpoint under a policy."""
    return render_pod_endpoint(policy, pod.name, pod.ip)


def _scaled_workload(policy: LoadPolicy) -> str | None:
    """Return the workload that a policy scales, as its pods name it; None if there is none, or they do not."""
    target = None if policy.spec.scaling is None else policy.spec.scaling.scaleTargetRef
    return f"{target.kind}/{target.name}" if target is not None and target.kind in OWNER_KINDS else None
