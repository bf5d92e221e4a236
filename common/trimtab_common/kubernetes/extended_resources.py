"""Count the extended resources, such as GPUs, that a pod requests, as the scheduler and ResourceQuotas do."""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Mapping
from fractions import Fraction
from typing import Any

_QUANTITY = re.compile(r"\+?(\d{1,20}(?:\.\d{0,20})?(?:[eE][-+]?\d{1,2})?)(m|k|M|G|Ki|Mi|Gi)?", re.ASCII)
_ACCELERATOR = re.compile(r"[gtnx]pu|nvidia|neuron|gaudi|ascend|mlu|dcu", re.IGNORECASE)
"""Tells accelerators from other extended resources, such as network interfaces."""
_SUFFIXES: Mapping[str, Fraction | int] = {
    "m": Fraction(1, 1000),
    "k": 10**3,
    "M": 10**6,
    "G": 10**9,
    "Ki": 2**10,
    "Mi": 2**20,
    "Gi": 2**30,
}


def parse_quantity(quantity: object) -> Fraction | None:
    """Convert a Kubernetes quantity, such as `500m` or `2Gi`, to a number; None if it is not one."""
    match = _QUANTITY.fullmatch(str(quantity))
    return Fraction(match[1]) * _SUFFIXES.get(match[2], 1) if match else None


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
