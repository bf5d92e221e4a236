"""Between two ticks: starts a tick at once when no server of a service is ready any more, when one is ready again, or when requests wait for a
service that sleeps.

That tick publishes ranking and limit together, so that no request starts before its server is known. Kubernetes is asked only where it
matters now.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field

from trimtab.queue import Counters
from trimtab_controller.clients.deadline import Deadline
from trimtab_controller.limiter.decision import LimitView
from trimtab_controller.model.snapshot import Known, Reading, ServiceSnapshot, Snapshot, known
from trimtab_controller.model.state import PolicyState, retain_only
from trimtab_controller.policy.schema import LoadPolicy, Mode


def may_stand_still(policy: LoadPolicy) -> bool:
    """Whether the policy sets a limit, which is 0 while no server is ready."""
    return policy.spec.concurrency is not None and policy.spec.mode is Mode.ENFORCE


@dataclass(slots=True)
class ReadyWatch:
    """Remembers what the last tick was told, and what the queues had counted a second ago.

    Args:
        ready: how many servers are ready now, by policy; None where Kubernetes does not say.
        hurry: makes a tick of these policies now.
        waits: for which of these policies requests wait now; those that are not known are left out.
        memories: what the ticks remember, by policy.
    """

    ready: Callable[[Sequence[LoadPolicy], Deadline], Mapping[str, int | None]]
    hurry: Callable[[Collection[str]], None]
    waits: Callable[[Sequence[LoadPolicy]], Collection[str]] = lambda _: ()
    memories: Mapping[str, PolicyState] = field(default_factory=dict)
    told: dict[str, tuple[bool, int | None]] = field(default_factory=dict)
    """By policy: whether requests waited, and how many servers were ready."""
    counts: dict[str, Counters] = field(default_factory=dict)

    def on_snapshot(self, policies: Sequence[LoadPolicy], snapshot: Snapshot) -> None:
        """Takes from each tick what it was told; called in the tick's thread."""
        for policy in policies:
            service = snapshot.services[policy.key]
            self.told[policy.key] = _waited(service), service.ready_pods

    def forget(self, kept: Collection[str]) -> None:
        """Drop what is remembered of other policies."""
        retain_only(kept, self.told, self.counts)

    def turn(self, policies: Sequence[LoadPolicy], views: Mapping[str, Reading[LimitView]], deadline: Deadline) -> None:
        """Where attempts fail and none succeeds, or requests wait at a queue that stands still: have the servers gone, or come back?"""
        stands: dict[str, bool] = {}
        for policy in policies:
            view = views[policy.key]
            if isinstance(view, Known) and self._matters(policy, view.value):
                stands[policy.key] = view.value.limit == 0
        if not stands or deadline.expired():
            return
        ready = self.ready([policy for policy in policies if policy.key in stands], deadline)
        known_empty = {key for key, (_, count) in self.told.items() if count == 0}
        news = {key for key, count in ready.items() if count and stands[key]}
        news |= {key for key, count in ready.items() if count == 0 and not stands[key]} - known_empty
        if news:
            self.hurry(news)

    def wake(self, policies: Sequence[LoadPolicy], deadline: Deadline) -> None:
        """Where a service sleeps: do requests wait for it, and is its first server ready?"""
        closed = [policy for policy in policies if policy.spec.sleeps and self._closed(policy.key)]
        waits = self.waits(closed) if closed else ()
        news = {key for key in waits if not self.told[key][0]}
        coming = [policy for policy in closed if policy.key in waits and self.told[policy.key] == (True, 0)]
        if coming and not deadline.expired():
            news |= {key for key, count in self.ready(coming, deadline).items() if count}
        if news:
            self.hurry(news)

    def _matters(self, policy: LoadPolicy, view: LimitView) -> bool:
        now = view.queue.counters
        before, self.counts[policy.key] = self.counts.get(policy.key, now), now
        if view.limit == 0:  # what waits in a queue of others is not counted here
            others = policy.spec.concurrency is not None and policy.spec.concurrency.output is not None
            return view.queue.waiting > 0 or others
        return now.failures > before.failures and now.completions == before.completions

    def _closed(self, key: str) -> bool:
        """Whether clients have no server: none is ready, or they have been told to wait."""
        if key not in self.told:
            return False
        idle = self.memories[key].replicas.idle if key in self.memories else None
        return self.told[key][1] == 0 or (idle is not None and idle.told > 0)


def _waited(service: ServiceSnapshot) -> bool:
    callers, queue = known(service.callers), known(service.queue)
    return (callers is not None and callers.wait) or (queue is not None and queue.depth > 0)
