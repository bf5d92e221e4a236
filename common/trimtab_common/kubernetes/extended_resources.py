"""Count the extended resources, such as GPUs, that a pod requests, as the scheduler and ResourceQuotas do."""

import math
import re
from collections import Counter
from collections.abc import Mapping
from typing import Any

from trimtab_common.kubernetes.quantity import parse_quantity

_ACCELERATOR = re.compile(r"[gtnx]pu|nvidia|neuron|gaudi|ascend|mlu|dcu", re.IGNORECASE)
"""Tells accelerators from other extended resources, such as network interfaces."""


def parse_count(quantity: object) -> int | None:
    """Convert a Kubernetes quantity, such as `8` or `1k`, to a whole number; None if it is not one."""
    number = parse_quantity(quantity)
    return None if number is None else math.ceil(number)


def requests_gpu(pod_spec: Mapping[str, Any]) -> bool:
    """Return whether a pod requests a GPU or a similar accelerator. Any ResourceClaim is assumed to be for one."""
    return bool(pod_spec.get("resourceClaims")) or any(map(_ACCELERATOR.search, extended_resources(pod_spec)))


def extended_resources(pod_spec: Mapping[str, Any]) -> Mapping[str, int]:
    """Return the most that a pod uses of each extended resource at any time.

    Init containers run one after the other, each beside the sidecars before it. Sidecars keep running.
    """
    running = Counter[str]()
    peak = Counter[str]()
    for container in pod_spec.get("initContainers") or ():
        if container.get("restartPolicy") == "Always":
            running += _requests(container)
        else:
            peak |= running + _requests(container)
    for container in pod_spec.get("containers") or ():
        running += _requests(container)
    return dict(peak | running)


def _requests(container: Mapping[str, Any]) -> Counter[str]:
    """Return a container's extended resources. A limit stands for a request that is left out."""
    resources = container.get("resources") or {}
    stated = {**(resources.get("limits") or {}), **(resources.get("requests") or {})}
    return Counter({name: parse_count(quantity) or 0 for name, quantity in stated.items() if "/" in name})
