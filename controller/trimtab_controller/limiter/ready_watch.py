"""Trigger an immediate tick when a service loses its last ready server, regains one, or has callers waiting at zero.

That tick publishes the ranking and the limit together, so that no request starts before its server is known. Kubernetes
is queried only for the services where this matters.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field

from trimtab.queue import Counters
from trimtab_common.deadline import Deadline
from trimtab_common.policy.schema import LoadPolicy, Mode
from trimtab_controller.decide.queues import total_queue
from trimtab_controller.limiter.decision import LimitView
from trimtab_controller.model.snapshot import Known, Reading, ServiceSnapshot, Snapshot, known
from trimtab_controller.model.state import PolicyState, retain_only

SWAP_STEP_TURNS = 3
"""The seconds between the steps of a swap in a GPU pool. With fewer, a client may not have heard of the sleep."""
SWAP_TURNS = 45
"""How long a swap gets such steps. It covers a pod's default grace period, and bounds the cost of one that is stuck."""


def enforces_limit(policy: LoadPolicy) -> bool:
    """Return whether the policy enforces a concurrency limit, which is 0 while no server is ready."""
    return policy.spec.concurrency is not None and policy.spec.mode is Mode.ENFORCE


@dataclass(slots=True)
class ReadyWatch:
    """Compares the queues and the ready servers with what the last tick saw.

    Args:
        ready: returns the ready servers by policy; None where Kubernetes does not say.
        run_now: triggers an immediate tick of these policies.
        waits: returns which of these policies have waiting requests.
        states: the ticks' state by policy.
    """

    ready: Callable[[Sequence[LoadPolicy], Deadline], Mapping[str, int | None]]
    run_now: Callable[[Collection[str]], None]
    waits: Callable[[Sequence[LoadPolicy]], Collection[str]] = lambda _: ()
    states: Mapping[str, PolicyState] = field(default_factory=dict)
    told: dict[str, tuple[bool, int | None]] = field(default_factory=dict)
    """By policy: whether requests waited, and how many servers were ready."""
    counts: dict[str, Counters] = field(default_factory=dict)
    swap_turns: dict[str, int] = field(default_factory=dict)
    """By waiting policy: the turns since another member of its GPU pool was chosen to sleep for it."""

    def on_snapshot(self, policies: Sequence[LoadPolicy], snapshot: Snapshot) -> None:
        """Remember from a tick whether requests waited and how many servers were ready. It runs in the tick's
        thread.
        """
        for policy in policies:
            service = snapshot.services[policy.key]
            self.told[policy.key] = _has_waiting_requests(service), service.ready_pods

    def retain_only(self, kept: Collection[str]) -> None:
        """Drop the state of every policy whose key is not in `kept`."""
        retain_only(kept, self.told, self.counts, self.swap_turns)

    def turn(self, policies: Sequence[LoadPolicy], views: Mapping[str, Reading[LimitView]], deadline: Deadline) -> None:
        """Trigger a tick for each service whose last server has gone or whose first one is back.

        Only services with failing attempts, or with requests at a stopped queue, are checked.
        """
        stands: dict[str, bool] = {}
        for policy in policies:
            view = views[policy.key]
            if isinstance(view, Known) and self._needs_readiness_check(policy, view.value):
                stands[policy.key] = view.value.limit == 0
        if not stands or deadline.expired():
            return
        ready = self.ready([policy for policy in policies if policy.key in stands], deadline)
        known_empty = {key for key, (_, count) in self.told.items() if count == 0}
        news = {key for key, count in ready.items() if count and stands[key]}
        news |= {key for key, count in ready.items() if count == 0 and not stands[key]} - known_empty
        if news:
            self.run_now(news)

    def wake(self, policies: Sequence[LoadPolicy], deadline: Deadline) -> None:
        """Trigger a tick for each sleeping service that now has a waiting caller, or whose first server has become
        ready.
        """
        closed = [policy for policy in policies if policy.spec.sleeps and self._has_no_server(policy.key)]
        waits = self.waits(closed) if closed else ()
        news = {key for key in waits if not self.told[key][0]}
        coming = [policy for policy in closed if policy.key in waits and self.told[policy.key] == (True, 0)]
        if coming and not deadline.expired():
            news |= {key for key, count in self.ready(coming, deadline).items() if count}
        news |= self._advance_swaps(waits)
        if news:
            self.run_now(news)

    def _advance_swaps(self, waiting: Collection[str]) -> set[str]:
        """Return the sleeping services whose swap is due for a step: to announce a sleep, to stop, or to wake."""
        states = {key: state.replicas for key, state in dict(self.states).items()} if waiting else {}
        swapping = {state.idle.wanted_by for state in states.values() if state.idle} | set(self.swap_turns)
        asleep = {key for key, state in states.items() if state.asleep and key in waiting}
        self.swap_turns = {key: self.swap_turns.get(key, 0) + 1 for key in swapping & asleep}
        return {key for key, turns in self.swap_turns.items() if turns <= SWAP_TURNS and not turns % SWAP_STEP_TURNS}

    def _needs_readiness_check(self, policy: LoadPolicy, view: LimitView) -> bool:
        """Return whether requests wait at a stopped queue, or all attempts have failed since the last call."""
        now = view.queue.counters
        before, self.counts[policy.key] = self.counts.get(policy.key, now), now
        if view.limit == 0:  # what waits in a queue of others is not counted here
            others = policy.spec.concurrency is not None and policy.spec.concurrency.output is not None
            has_waited, ready = self.told.get(policy.key, (False, 0))
            # An idle service beside ready servers has announced its sleep, which early ticks would cut short.
            return view.queue.waiting > 0 or (others and (has_waited or not ready))
        # A worker that has detected an outage releases its failed attempts, so that they use up no retries.
        has_failed = now.failures > before.failures or now.released > before.released
        return has_failed and now.completions == before.completions

    def _has_no_server(self, key: str) -> bool:
        """Return whether a service's clients have no server: none is ready, or they were told to wait."""
        if key not in self.told:
            return False
        idle = self.states[key].replicas.idle if key in self.states else None
        return self.told[key][1] == 0 or (idle is not None and idle.announced_ticks > 0)


def _has_waiting_requests(service: ServiceSnapshot) -> bool:
    """Return whether a caller waits for a server, or a request waits in the queue."""
    callers, queue = known(service.callers), total_queue(service)
    return (callers is not None and callers.wait) or (queue is not None and queue.depth > 0)
