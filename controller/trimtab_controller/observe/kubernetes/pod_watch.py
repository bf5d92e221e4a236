"""Notice between ticks when a policy's servers change, by watching their pods."""

import threading
from collections.abc import Callable, Collection, Mapping
from functools import partial

from structlog.typing import FilteringBoundLogger

from trimtab._clock import Clock
from trimtab_common.errors import Rejected
from trimtab_common.kubernetes.client import KubeApi
from trimtab_common.kubernetes.pods import Pod, parse_pod
from trimtab_common.kubernetes.watch import WatchEvent
from trimtab_controller.clients.change_feed import ChangeFeed
from trimtab_controller.observe.kubernetes.pod_selectors import PodSelector, merge_selectors
from trimtab_controller.observe.kubernetes.roster import Roster

type ChangedPods = Mapping[str, Pod | None]
"""The latest state of pods by UID; None for one that has finished or was deleted."""


class PodWatch:
    """Collects the selected pods that change.

    Args:
        on_change: called from a watch's thread whenever there is something to `take`.
    """

    def __init__(self, kube: KubeApi, on_change: Callable[[], None], log: FilteringBoundLogger, clock: Clock) -> None:
        self._kube = kube
        self._on_change = on_change
        self._log = log
        self._clock = clock
        self._feeds: dict[tuple[str, PodSelector], ChangeFeed] = {}
        self._changed: dict[str, dict[str, Pod | None]] = {}
        self._lock = threading.Lock()

    def follow(self, selectors: Mapping[str, Collection[PodSelector]]) -> None:
        """Watch exactly the pods of these selectors, by namespace, from now on. Similar selectors share a watch."""
        wanted = {(namespace, merged) for namespace, own in selectors.items() for merged, _ in merge_selectors(own)}
        for unwanted in self._feeds.keys() - wanted:
            self._feeds.pop(unwanted).stop()
        for namespace, selector in wanted - self._feeds.keys():
            self._feeds[namespace, selector] = ChangeFeed(
                self._kube,
                "v1",
                "pods",
                namespace,
                selectors=selector.query(),
                callback=partial(self.record, namespace),
                consequence="a change in readiness reaches the ranking only with the next tick",
                log=self._log,
                clock=self._clock,
            )

    def record(self, namespace: str, event: WatchEvent) -> None:
        """Note a pod's new state."""
        raw, is_deleted = event
        try:
            pod = parse_pod(raw)
        except Rejected, ValueError:
            return  # if it is a policy's, the tick reports that it cannot be read
        with self._lock:
            self._changed.setdefault(namespace, {})[raw["metadata"].get("uid", "")] = None if is_deleted else pod
        self._on_change()

    def take(self) -> Mapping[str, ChangedPods]:
        """Return the pods that have changed since the last call, by namespace."""
        with self._lock:
            changed, self._changed = self._changed, {}
        return changed


def find_outdated(rosters: Mapping[str, Roster], changed: ChangedPods) -> set[str]:
    """Return the keys of the rosters, all of one namespace, whose serving pods are no longer the same."""
    listed = {pod.uid for roster in rosters.values() for pod in roster.pods}
    newcomers = [pod for uid, pod in changed.items() if pod is not None and pod.is_serving and uid not in listed]
    return {
        key
        for key, roster in rosters.items()
        if any(map(roster.may_include, newcomers))
        or any(_differs(roster, pod, changed[pod.uid]) for pod in roster.pods if pod.uid in changed)
    }


def _differs(roster: Roster, before: Pod, now: Pod | None) -> bool:
    """Return whether one of a roster's pods has begun or ceased to serve."""
    if now is None or not now.is_serving or not roster.may_include(now):
        return before.is_serving
    return not before.is_serving
