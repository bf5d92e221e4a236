"""The labels by which a policy identifies its instances and builds their endpoints."""

import re
from functools import lru_cache

from trimtab_common.policy.schema import LoadPolicy

INSTANCE_KEY_LABELS = ("pod", "kubernetes_pod_name", "instance")
"""The labels by which Prometheus may identify a target, in order of preference."""


def is_keyed_by_pod(policy: LoadPolicy) -> bool:
    """Return whether the policy identifies instances by a pod-name label, such as `pod` or `exported_pod`."""
    return "pod" in policy.spec.instances.key.lower()


@lru_cache(maxsize=1024)
def template_labels(endpoint: str) -> tuple[str, ...]:
    """Return the sorted placeholder names of an endpoint template: `http://{pod_ip}:{port}` gives pod_ip and port."""
    return tuple(sorted(set(re.findall(r"\{([a-zA-Z_][a-zA-Z0-9_]*)\}", endpoint))))
