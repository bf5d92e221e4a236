"""Warnings about pods whose prefill or decode role does not fit the policies."""

from collections.abc import Iterator, Mapping, Sequence

from trimtab_common.kubernetes.pods import Pod
from trimtab_common.policy.roles import ROLE_LABEL, Role
from trimtab_common.policy.schema import LoadPolicy
from trimtab_controller.model.snapshot import Reading, Unknown, known
from trimtab_controller.observe.kubernetes.roster import Roster

_ADVICE = "give the prefill pods a policy of their own, and name it in the decode policy's routing.prefill"


def describe_wrong_roles(policy: LoadPolicy, roster: Roster) -> str | None:
    """Return a warning if a policy sends whole requests to prefill pods, or finds only pods of the other role."""
    role = policy.spec.role
    if role is not None:
        if roster.pods or not any(pod.labels.get(ROLE_LABEL) == role.opposite for pod in roster.excluded):
            return None
        problem = f"it is a {role} policy, but selects only {role.opposite} pods"
        return f"{policy.key}: warning: {problem}; routing.prefill belongs in the decode pods' policy"
    prefill = [pod.name for pod in roster.pods if _is_prefill(pod)]
    if not prefill:
        return None
    problem = "it mixes prefill and decode pods" if len(prefill) < len(roster.pods) else "no decode policy names it"
    return f"{policy.key}: warning: {problem}, so prefill pods such as {prefill[0]} get whole requests; {_ADVICE}"


def describe_unused_prefill_pods(
    rosters: Mapping[str, Roster], pods_by_namespace: Mapping[str, Reading[tuple[Pod, ...]]]
) -> Iterator[str]:
    """Yield a warning for each workload of ready prefill pods of which no policy has a server."""
    for namespace, pods in sorted(pods_by_namespace.items()):
        if isinstance(pods, Unknown):
            yield f"the roles of the pods in {namespace} were not checked: {pods.reason}"
        own = (roster for key, roster in rosters.items() if key.startswith(f"{namespace}/"))
        used = {workload for roster in own for workload in roster.workloads}
        for workload in sorted(
            {pod.workload for pod in known(pods) or () if pod.is_serving and _is_prefill(pod)} - used
        ):
            yield f"{namespace}: warning: no policy selects the prefill pods of {workload}; {_ADVICE}"


def namespaces_with_roles(policies: Sequence[LoadPolicy], rosters: Mapping[str, Roster]) -> set[str]:
    """Return the namespaces in which a policy has servers that state a role."""
    labelled = {key for key, roster in rosters.items() if any(ROLE_LABEL in pod.labels for pod in roster.pods)}
    return {policy.metadata.namespace for policy in policies if policy.key in labelled}


def _is_prefill(pod: Pod) -> bool:
    """Return whether a pod is labelled as a prefill server."""
    return pod.labels.get(ROLE_LABEL) == Role.PREFILL
