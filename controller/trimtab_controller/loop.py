"""One tick: observe, decide, act, explain. Read this first."""

from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from math import ceil

from trimtab._clock import SYSTEM_CLOCK
from trimtab_common.deadline import Deadline
from trimtab_common.errors import DependencyError
from trimtab_common.policy.schema import LoadPolicy, Mode
from trimtab_controller.act.actor import Actor
from trimtab_controller.act.deletion_costs import DeletionCosts
from trimtab_controller.clients.state_codec import decode_state
from trimtab_controller.clients.state_migration import migrate_state
from trimtab_controller.decide.decide import decide
from trimtab_controller.decide.gpu_pools.controller import share_gpu_pools
from trimtab_controller.decide.gpu_pools.member import Decision
from trimtab_controller.election.protocol import Leader
from trimtab_controller.model.plan import Actuator, Hold, Plan
from trimtab_controller.model.reason import Code
from trimtab_controller.model.replicas_state import seeded_from_history
from trimtab_controller.model.snapshot import ServiceSnapshot, Snapshot
from trimtab_controller.model.state import STATE_VERSION, PolicyState, retain_only
from trimtab_controller.model.tick import TickReport, apply_outcomes
from trimtab_controller.observe.observer import Observer
from trimtab_controller.report.tick_reporter import TickReporter
from trimtab_controller.warm_start.loader import WarmStartLoader

type Planned = Sequence[tuple[LoadPolicy, Plan]]

OBSERVE_SHARE = 0.5
"""The share of a tick that observing may take. The rest is reserved, so that a hanging read never costs a write."""
MIGRATION_SHARE = 0.25
"""The share of the remaining time that the queries for converting a stored state may take."""
DELETION_COSTS_SHARE = 0.25
"""The share of the remaining time that patching pods may take. More would let a slow webhook delay the other writes."""


@dataclass(slots=True)
class Loop:
    """The control loop, with each policy's state from one tick to the next."""

    observer: Observer
    actor: Actor | None
    leader: Leader
    reporter: TickReporter
    now: Callable[[], float] = SYSTEM_CLOCK.time
    on_snapshot: Sequence[Callable[[Sequence[LoadPolicy], Snapshot], None]] = ()
    """Callbacks that pass each tick's snapshot to the per-second limiter."""
    warm_start: WarmStartLoader | None = None
    deletion_costs: DeletionCosts | None = None
    states: dict[str, PolicyState] = field(default_factory=dict)
    acted: set[str] = field(default_factory=set)
    """The policies that this replica has acted on since it leads."""
    epoch: int | None = None
    """The leadership epoch of the last tick."""

    def tick(self, policies: Sequence[LoadPolicy], deadline: Deadline) -> TickReport:
        """Observe all policies at once, decide for each one, apply the enforced plans, and report the result."""
        self._detect_leader_change()
        at, seconds = self.now(), deadline.remaining_seconds()
        snapshot = self.observer.observe(policies, at, _partial_deadline(deadline, OBSERVE_SHARE))
        observed = _elapsed_share(deadline, seconds) / OBSERVE_SHARE
        for take in self.on_snapshot:
            take(policies, snapshot)
        fence = self.leader.fence() if self.actor else None
        led = {policy.key for policy in policies if fence and fence.covers(policy.key)}
        planned, bugs = self._decide(policies, snapshot, led, _partial_deadline(deadline, MIGRATION_SHARE))
        enforced = [
            (policy, plan) for policy, plan in planned if policy.key in led and policy.spec.mode is Mode.ENFORCE
        ]
        remembered = led & self.states.keys()
        states = [(policy, self.states[policy.key]) for policy in policies if policy.key in remembered]
        if self.deletion_costs and fence:  # first, since an HPA may act on a lowered bound at once
            until = _partial_deadline(deadline, DELETION_COSTS_SHARE)
            for policy, plan in planned:
                self.deletion_costs.update(policy, plan, snapshot.services[policy.key], fence, until)
        outcomes = self.actor.act(enforced, fence, deadline, states) if self.actor and fence else ()
        acted = frozenset(policy.key for policy, _ in enforced)
        plans = apply_outcomes((plan for _, plan in planned), outcomes)
        report = TickReport(
            at, snapshot, plans, outcomes, bugs, acted, max(observed, _elapsed_share(deadline, seconds))
        )
        self.reporter.explain(report)
        return report

    def leads(self) -> bool:
        """Return whether this replica may write now."""
        return self.leader.fence() is not None

    def retain_only(self, kept: Collection[str]) -> None:
        """Drop the state of every policy whose key is not in `kept`."""
        retain_only(kept, self.states)
        self.acted.intersection_update(kept)
        if self.deletion_costs:
            self.deletion_costs.retain_only(kept)

    def _detect_leader_change(self) -> None:
        """Distrust the local state after a change of epoch, because another leader may have stored a newer one."""
        fence = self.leader.fence()
        if fence is None or fence.epoch != self.epoch:
            self.acted.clear()
        self.epoch = None if fence is None else fence.epoch

    def _decide(
        self, policies: Sequence[LoadPolicy], snapshot: Snapshot, led: Collection[str], deadline: Deadline
    ) -> tuple[Planned, tuple[Exception, ...]]:
        """Plan every policy, and return the plans and any exceptions. An exception holds only its own policy."""
        decisions: list[Decision] = []
        bugs: list[Exception] = []
        for policy in policies:
            try:
                plan, state = self._plan(policy, snapshot, deadline, acts=policy.key in led)
            except Exception as bug:  # noqa: BLE001 - a bug in one policy's decision must not stop the others
                stopped = Hold("everything", Code.Bug(error=repr(bug)), actuator=Actuator.HPA)
                plan = Plan(policy.key, snapshot.at, holds=(stopped,))
                state = self.states.get(policy.key, PolicyState())
                bugs.append(bug)
            decisions.append(Decision(policy, snapshot.services[policy.key], plan, state))
        shared, pool_bugs = share_gpu_pools(decisions)
        for alone, decision in zip(decisions, shared, strict=True):
            key = decision.policy.key
            if self.states.get(key) is alone.state:  # otherwise it is the leader's, which stays as it was read
                self.states[key] = decision.state
        return [(decision.policy, decision.plan) for decision in shared], (*bugs, *pool_bugs)

    def _plan(
        self, policy: LoadPolicy, snapshot: Snapshot, deadline: Deadline, *, acts: bool
    ) -> tuple[Plan, PolicyState]:
        """Plan one policy alone, from this replica's own state while it leads, and otherwise from the leader's stored
        state. Return the plan and the state after it.
        """
        key, service = policy.key, snapshot.services[policy.key]
        own = self.states.get(key, PolicyState())
        # The leader may have had a tick while a command read, and a laptop's clock may be behind.
        newest = snapshot.at if self.actor else self.now() + policy.spec.interval
        # Do not read back this replica's own state, which others could have overwritten.
        shared = None if key in self.acted else decode_state(snapshot.states.get(key, ""), key, newest)
        if acts:
            self.acted.add(key)
        if shared is not None and shared.at is not None and shared.at >= (own.at or 0.0):
            # Read-only callers plan for the leader's next tick, so cooldowns are evaluated at that time.
            interval = policy.spec.interval
            at = service.at if acts else shared.at + interval * max(1, ceil((service.at - shared.at) / interval))
            with suppress(Exception):  # a stored state that breaks the decision is ignored
                observed, migrated = self._migrate(policy, service, shared, deadline)
                begun = self._seed_from_history(policy, migrated) if acts else migrated
                plan, after = decide(policy, replace(observed, at=at), begun)
                self.states[key] = after if acts else shared
                return plan, after
        service, own = self._migrate(policy, service, own, deadline)
        plan, self.states[key] = decide(policy, service, self._seed_from_history(policy, own) if acts else own)
        return plan, self.states[key]

    def _migrate(
        self, policy: LoadPolicy, service: ServiceSnapshot, state: PolicyState, deadline: Deadline
    ) -> tuple[ServiceSnapshot, PolicyState]:
        """Convert the state of an earlier release. If that fails, the service has missing data, so nothing falls."""
        if state.version >= STATE_VERSION:
            return service, state
        read_former_rates = partial(self.observer.metrics.read_former_rates, policy, service.at, deadline)
        try:
            return service, migrate_state(policy, service, state, read_former_rates)
        except DependencyError as error:
            return replace(service, metrics_problem=error.message), state

    def _seed_from_history(self, policy: LoadPolicy, memory: PolicyState) -> PolicyState:
        """Merge a finished warm start into the state, or begin one if no capacity has been learned yet."""
        past = None if self.warm_start is None else self.warm_start.take(policy.key)
        if past is not None:
            return replace(memory, replicas=seeded_from_history(past, memory.replicas))
        if self.warm_start is not None and memory.replicas.capacity is None:
            self.warm_start.begin(policy)
        return memory


def _partial_deadline(deadline: Deadline, share: float) -> Deadline:
    """Return a deadline that leaves only `share` of the remaining time."""
    return Deadline(deadline.at - (1.0 - share) * deadline.remaining_seconds(), deadline.clock)


def _elapsed_share(deadline: Deadline, seconds: float) -> float:
    """Return which share of the `seconds` before a deadline has passed."""
    return 1.0 - deadline.remaining_seconds() / seconds if seconds > 0.0 else 1.0
