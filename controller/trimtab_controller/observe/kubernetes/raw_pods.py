"""The whole manifests of the servers, for checks that need more than a tick keeps of a pod."""

from collections.abc import Mapping
from typing import Any

from trimtab_common.deadline import Deadline
from trimtab_common.kubernetes.client import KubeApi, resource_path
from trimtab_common.kubernetes.pods import unfinished_pods
from trimtab_controller.observe.kubernetes.pod_selectors import merge_selectors
from trimtab_controller.observe.kubernetes.roster import Roster


def read_raw_pods(
    kube: KubeApi, namespace: str, rosters: Mapping[str, Roster], deadline: Deadline
) -> dict[str, dict[str, Any]]:
    """List the possible servers of a namespace's policies, by name.

    Raises:
        DependencyError: an API call failed.
    """
    own = (roster for key, roster in rosters.items() if key.startswith(f"{namespace}/"))
    selectors = (selector for roster in own for selector in roster.candidate_selectors())
    path = resource_path("v1", "pods", namespace)
    return {
        (pod.get("metadata") or {}).get("name", ""): pod
        for merged, _ in merge_selectors(selectors)
        for pod in unfinished_pods(kube, path, merged.query(), deadline)
    }
