"""Print a warning once, however many services it concerns."""

import re
from collections import defaultdict
from collections.abc import Iterable

_SUBJECT = re.compile(r"(?<=^job )\S+(?: in \S+)?|(?<!\S)[a-z0-9-]+/[a-z0-9.-]+(?=[ :])")
"""A Prometheus job, or the `namespace/name` of a service or an autoscaler."""


def merge_repeated(warnings: Iterable[str]) -> list[str]:
    """Keep the first of the warnings that differ only in their subject, and add the other subjects to it."""
    groups = defaultdict[str, list[str]](list)
    for warning in dict.fromkeys(warnings):
        groups[_SUBJECT.sub("", warning, count=1)].append(warning)
    merged = []
    for first, *others in groups.values():
        subjects = [match[0] for other in others if (match := _SUBJECT.search(other))]
        merged.append(f"{first} (also {', '.join(subjects)})" if subjects else first)
    return merged
