"""Selectors that keep other teams' pods out of lists and watches. No I/O."""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from trimtab_common.kubernetes.pods import REVISION_LABELS, Pod

WORKLOADS_PER_LIST = 25
"""The workloads whose pods one call lists. More save calls, and make the URL too long for some proxies."""
_LABEL_EQUALITY = re.compile(r"([\w./-]+)=([\w.-]+)")
_VARYING_LABELS = frozenset(
    {
        *REVISION_LABELS,
        "statefulset.kubernetes.io/pod-name",
        "apps.kubernetes.io/pod-index",
        "pod-template-generation",
        "topology.kubernetes.io/region",
        "topology.kubernetes.io/zone",
    }
)
"""Labels that Kubernetes adds, and that differ between the pods of a workload."""


class PodSelector(NamedTuple):
    """A label selector and a field selector, in the API's syntax."""

    labels: str = ""
    fields: str = ""

    @classmethod
    def of_labels(cls, labels: Mapping[str, str]) -> PodSelector:
        """Select the pods that have all of these labels."""
        return cls(",".join(f"{name}={value}" for name, value in sorted(labels.items())))

    @classmethod
    def of_siblings(cls, pod: Pod) -> PodSelector:
        """Select the pods that are labelled like this one, or only the pod itself if it has no labels."""
        shared = {name: value for name, value in pod.labels.items() if name not in _VARYING_LABELS}
        return cls.of_labels(shared) if shared else cls(fields=f"metadata.name={pod.name}")

    def query(self) -> dict[str, str]:
        """Return the query parameters of a list or a watch."""
        parameters = {"labelSelector": self.labels, "fieldSelector": self.fields}
        return {name: value for name, value in parameters.items() if value}

    def required_labels(self) -> dict[str, str]:
        """Return the labels that it requires; none if it has any other kind of term."""
        terms = self.labels.split(",")
        labels = {match[1]: match[2] for match in map(_LABEL_EQUALITY.fullmatch, terms) if match}
        return labels if len(labels) == len(terms) else {}


@dataclass(frozen=True, slots=True)
class PodScope:
    """Where a policy's pods were last found.

    Args:
        service: the pod selector of the policy's Service.
        scaled: the selector of the scaled workload.
        workloads: the selectors of other workloads that Prometheus or the ranking has pointed to, by workload.
    """

    service: Mapping[str, str] | None = None
    scaled: PodSelector | None = None
    workloads: Mapping[str, PodSelector] = field(default_factory=dict)


def merge_selectors(selectors: Iterable[PodSelector]) -> Iterator[tuple[PodSelector, list[PodSelector]]]:
    """Merge selectors of the same labels into one such as `app in (a,b)`. Yield each result with its parts."""
    groups: defaultdict[tuple[str, ...], list[PodSelector]] = defaultdict(list)
    for selector in sorted(set(selectors)):
        if labels := selector.required_labels():
            groups[tuple(sorted(labels))].append(selector)
        else:
            yield selector, [selector]
    for names, group in groups.items():
        for start in range(0, len(group), WORKLOADS_PER_LIST):
            parts = group[start : start + WORKLOADS_PER_LIST]
            required = [part.required_labels() for part in parts]
            terms = (f"{name} in ({','.join(sorted({labels[name] for labels in required}))})" for name in names)
            yield PodSelector(",".join(terms)) if len(parts) > 1 else parts[0], parts
