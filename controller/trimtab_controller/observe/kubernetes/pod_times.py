"""Translate the pods' timestamps to the controller's clock, so that later code can take ages from them. No I/O.

The API server and each node have their own clock. But an event cannot be in the future, and one that was missing from
the previous read has happened since. If a pod's latest timestamp contradicts that, all its timestamps move together,
which preserves its startup time. Otherwise they stay exactly as they are.
"""

from collections.abc import Collection
from dataclasses import dataclass, field, replace
from math import inf
from typing import NamedTuple

from trimtab_common.kubernetes.pods import Pod
from trimtab_controller.model.snapshot import Known, Reading, known
from trimtab_controller.model.state import retain_only
from trimtab_controller.observe.kubernetes.view import KubeView

TOLERATED_SKEW_SECONDS = 30.0
"""A smaller contradiction is ignored. Lower mistakes whole seconds, late status updates and slow reads for skew."""


class _Sighting(NamedTuple):
    """When a pod was last read, its timestamps then, and the seconds that were added to them."""

    at: float
    timestamps: tuple[float, ...] = ()
    offset_seconds: float = 0.0


@dataclass(frozen=True, slots=True)
class _Listing:
    """A policy's pods by UID, as last read. `workload_selector` is empty unless they include all of a workload's."""

    at: float = -inf
    workload_selector: str = ""
    pods: dict[str, _Sighting] = field(default_factory=dict)


class PodTimes:
    """The translator of all policies' pod timestamps, which remembers each policy's previous read."""

    def __init__(self) -> None:
        self._listings: dict[str, _Listing] = {}
        self._last_offset_seconds = 0.0
        """The last measured offset. Pods share it where it fits, so that they keep their order."""

    def translate(self, policy: str, view: KubeView, at: float) -> KubeView:
        """Return a view that was read at Unix time `at`, with its pods' timestamps on the controller's clock."""
        if not isinstance(view.pods, Known):
            return view
        before = self._listings.get(policy, _Listing())
        selector = view.workload_selector if view.selected else ""
        # Only the workload's own new pods are known to be new. Any other may be an old one that was just discovered.
        is_same_workload = bool(selector) and selector == before.workload_selector
        own_uids = {pod.uid for pod in view.pods.value} if is_same_workload else set()
        sightings = {}
        for pod in view.listed_pods:
            previous = before.pods.get(pod.uid) or _Sighting(before.at if pod.uid in own_uids else -inf)
            timestamps = _timestamps(pod)
            sightings[pod.uid] = _Sighting(at, timestamps, self._choose_offset(timestamps, previous, at))
        self._listings[policy] = _Listing(at, selector, sightings)
        offsets = {uid: sighting.offset_seconds for uid, sighting in sightings.items()}
        return _shift_view(view, offsets) if any(offsets.values()) else view

    def retain_only(self, kept: Collection[str]) -> None:
        """Forget every policy whose key is not in `kept`."""
        retain_only(kept, self._listings)

    def _choose_offset(self, timestamps: tuple[float, ...], previous: _Sighting, at: float) -> float:
        """Return an offset that puts a pod's latest event where it can have happened, and remember a new one."""
        if not timestamps:
            return 0.0
        latest = timestamps[-1]
        not_before = -inf if latest in previous.timestamps else previous.at
        for offset in (previous.offset_seconds, 0.0, self._last_offset_seconds):
            if not_before - TOLERATED_SKEW_SECONDS <= latest + offset <= at + TOLERATED_SKEW_SECONDS:
                return offset
        self._last_offset_seconds = at - latest
        return self._last_offset_seconds


def _timestamps(pod: Pod) -> tuple[float, ...]:
    """Return the timestamps that a pod has, in the order of its life cycle."""
    return tuple(filter(None, (pod.created_at, pod.unschedulable_since, pod.scheduled_at, pod.last_ready_at)))


def _shift_view(view: KubeView, offsets: dict[str, float]) -> KubeView:
    """Add each pod's offset to its timestamps, and to the one that the GPU usage has taken from it."""

    def shift(pods: Reading[tuple[Pod, ...]]) -> Reading[tuple[Pod, ...]]:
        listed = known(pods)
        return pods if listed is None else Known(tuple(_shift_pod(pod, offsets[pod.uid]) for pod in listed))

    shifted = replace(view, pods=shift(view.pods), related_pods=shift(view.related_pods))
    usage = known(view.gpus)
    if usage is None or usage.unschedulable_since is None:
        return shifted
    waiting = (pod for pod in view.listed_pods if pod.unschedulable_since == usage.unschedulable_since)
    since = usage.unschedulable_since + next((offsets[pod.uid] for pod in waiting), 0.0)
    return replace(shifted, gpus=Known(replace(usage, unschedulable_since=since)))


def _shift_pod(pod: Pod, seconds: float) -> Pod:
    """Return a pod with all its timestamps moved."""

    def shift(at: float | None) -> float | None:
        return None if at is None else at + seconds

    return replace(
        pod,
        created_at=shift(pod.created_at),
        unschedulable_since=shift(pod.unschedulable_since),
        scheduled_at=shift(pod.scheduled_at),
        ready_at=shift(pod.ready_at),
        last_ready_at=shift(pod.last_ready_at),
    )
