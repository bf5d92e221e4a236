"""Prefixes of a service's pod names, which keep other pods out of a query that must not grow with the fleet. No I/O."""

from collections.abc import Iterable

from trimtab_common.policy.schema import LoadPolicy

MAX_PREFIX_CHARS = 57
"""Kubernetes cuts a longer workload name when it generates the name of a pod."""


def prefixes_of(pod_names: Iterable[str]) -> tuple[str, ...]:
    """Return the names without their last part, which is random or an ordinal: `llm-7d9f-x2kq` gives `llm-7d9f-`."""
    return _distinct(name[: name.rfind("-") + 1] or name for name in pod_names)


def expected_prefixes(policy: LoadPolicy) -> tuple[str, ...]:
    """Return the prefix that the pods of a policy probably have, for the time before any of them has been seen."""
    scaling = policy.spec.scaling
    workload = policy.metadata.name if scaling is None else scaling.scaleTargetRef.name
    return (f"{workload}-"[:MAX_PREFIX_CHARS],)


def shorten_prefixes(prefixes: Iterable[str], max_total_chars: int, min_chars: int = 0) -> tuple[str, ...]:
    """Cut the prefixes until they fit in a pattern of this length, or are down to `min_chars` each."""
    shortened = _distinct(prefixes)
    for chars in range(max(map(len, shortened)) - 1, min_chars - 1, -1):
        if len("|".join(shortened)) <= max_total_chars:
            break
        shortened = _distinct(prefix[:chars] for prefix in shortened)
    return shortened


def _distinct(prefixes: Iterable[str]) -> tuple[str, ...]:
    """Return the sorted prefixes, without those that a shorter one covers."""
    kept: list[str] = []
    for prefix in sorted(set(prefixes)):
        if not kept or not prefix.startswith(kept[-1]):
            kept.append(prefix)
    return tuple(kept)
