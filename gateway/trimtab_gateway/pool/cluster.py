"""The gateway's copy of the pods, Services and InferencePools of one Kubernetes namespace. This module does no I/O."""

import logging
from collections.abc import Callable, Mapping
from math import inf
from typing import NamedTuple

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab._outage_log import OutageLog

LOAD_SECONDS = 5.0
"""How long a starting gateway waits for Kubernetes. Longer is safer with a stale ranking, and delays readiness."""

_IDENTICAL_PODS = ("Deployment/", "ReplicaSet/", "DaemonSet/")
"""Workloads whose pods all do the same. A StatefulSet or a RayCluster may consist of a leader and workers."""

type Labels = Mapping[str, str]

log = logging.getLogger("gateway")


class Pod(NamedTuple):
    """A pod that is ready or terminating.

    Attributes:
        ready_at: the Unix time at which it last became ready.
        workload: its owner, such as `Deployment/chat`.
    """

    name: str
    ip: str
    ready_at: float
    is_terminating: bool
    workload: str
    labels: Labels
    is_ready: bool = True

    @property
    def role(self) -> str:
        """A name that it shares with the pods that are interchangeable with it, and with those that replace it."""
        return self.workload if self.workload.startswith(_IDENTICAL_PODS) else self.name


class Mirror[T]:
    """The objects of one kind by name, as a watch reports them. They are kept while the watch fails.

    Args:
        description: names the objects in the log.
        on_change: called with the old and new versions of an object that has changed, or None if any may have.
        if_unknown: what the log gives as the effect if they cannot be listed.

    Attributes:
        items: None until they have been listed.
        failed_at: the Unix time since which the watch has been failing; infinity while it works.
    """

    def __init__(
        self,
        description: str,
        on_change: Callable[[list[T] | None], None],
        clock: Clock,
        if_unknown: str = "the servers come from the ranking",
    ) -> None:
        self._description = description
        self._if_unknown = if_unknown
        self._on_change = on_change
        self._clock = clock
        self._outage_log = OutageLog(log)
        self.items: dict[str, T] | None = None
        self.failed_at = inf

    @property
    def has_answered(self) -> bool:
        """Whether the first attempt to list the objects has ended."""
        return self.items is not None or self.failed_at < inf

    def replace(self, items: dict[str, T]) -> None:
        """Apply a complete list."""
        self._log_success()
        if self.failed_at == inf and items == self.items:
            return
        self.items = items
        self.failed_at = inf
        self._on_change(None)

    def update(self, name: str, item: T | None) -> None:
        """Apply a change of one object, where None means that it is gone or has become irrelevant."""
        self._log_success()
        before = None if self.items is None else self.items.get(name)
        if self.items is None or item == before:
            return
        if item is None:
            del self.items[name]
        else:
            self.items[name] = item
        self._on_change([version for version in (before, item) if version is not None])

    def fail(self, error: str) -> None:
        """Note that the watch has failed."""
        effect = self._if_unknown if self.items is None else "the last known ones stay in use"
        self._outage_log.failed(
            "cannot watch %s, so %s: %s", self._description, effect, error, now=self._clock.monotonic()
        )
        if self.failed_at == inf:
            self.failed_at = self._clock.time()
            self._on_change(None)

    def _log_success(self) -> None:
        """Log that the watch works, if it did not."""
        self._outage_log.succeeded("watching %s again", self._description, now=self._clock.monotonic())


class Namespace:
    """The ready or terminating pods of a namespace, and the pod selectors of its Services.

    Attributes:
        inference_pools: the pod selectors of those that name this picker. It is empty unless they are watched.
        listeners: each is called with the old and new versions of a pod that has changed, or None after other changes.
    """

    def __init__(self, name: str, clock: Clock = SYSTEM_CLOCK) -> None:
        self._clock = clock
        self._created_at = clock.monotonic()
        self.name = name
        self.pods: Mirror[Pod] = Mirror(f"the pods of namespace {name}", self._notify, clock)
        self.services: Mirror[Labels] = Mirror(f"the Services of namespace {name}", self._on_services, clock)
        self.inference_pools: Mirror[Labels] = Mirror(
            f"the InferencePools of namespace {name}", self._on_services, clock, "picks are not limited to their pods"
        )
        self.inference_pools.items = {}
        self.listeners: dict[str, Callable[[list[Pod] | None], None]] = {}

    @property
    def has_answered(self) -> bool:
        """Whether the first attempts to list the objects have all ended."""
        return self.pods.has_answered and self.services.has_answered and self.inference_pools.has_answered

    @property
    def is_loading(self) -> bool:
        """Whether the first lists are still worth waiting for."""
        return not self.has_answered and self._clock.monotonic() - self._created_at < LOAD_SECONDS

    def _on_services(self, _: object) -> None:
        """Report that any pod may have joined or left a Service or an InferencePool."""
        self._notify(None)

    def _notify(self, pods: list[Pod] | None) -> None:
        """Call all listeners."""
        for listener in self.listeners.values():
            listener(pods)
