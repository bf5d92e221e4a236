"""Release HPAs and ScaledObjects whose policy is gone, and wake workloads that no policy would wake any more.

The cluster is searched, by this installation's annotations, only after the policies or the leader have changed. An
invalid file or an empty or unreadable folder does not count as removing a policy.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import product

from structlog.typing import FilteringBoundLogger

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab_common.deadline import Deadline
from trimtab_common.errors import Denied, DependencyError
from trimtab_common.kubernetes.client import KubeApi, list_or_empty, resource_path
from trimtab_common.policy.schema import LoadPolicy, Mode
from trimtab_common.scaler_kinds import KINDS
from trimtab_controller.act.actor import Actor
from trimtab_controller.act.waker import Waker, steers
from trimtab_controller.hpa_documents.parse import INSTALLATION, parse_autoscaler_list, policy_of
from trimtab_controller.model.fence import Fence
from trimtab_controller.model.outcome import Result
from trimtab_controller.model.snapshot import HpaView
from trimtab_controller.model.state import PolicyState

SETTLE_SECONDS = 60.0
"""How long the policies must be unchanged before HPAs are released, so that replacing a file releases nothing."""
RETRY_SECONDS = 30.0
"""The time until the next search after a failure."""
DENIED_SECONDS = 600.0
"""The time until the next search after a 401 or 403."""


@dataclass
class Restorer:
    """Searches for leftover HPAs a minute after the policies or the leader have changed, until all are released.

    Args:
        installation: this installation's name, the namespace of its Lease; without one nothing is known to be its own.
        policies: those in force.
        states: the loop's state by policy, which records sleeps whose annotations were lost.
    """

    kube: KubeApi
    actor: Actor
    installation: str
    log: FilteringBoundLogger
    policies: Sequence[LoadPolicy]
    clock: Clock = SYSTEM_CLOCK
    settle_seconds: float = SETTLE_SECONDS
    states: Mapping[str, PolicyState] = field(default_factory=dict)
    _waker: Waker = field(init=False)
    _namespaces: set[str] = field(default_factory=set)
    _look_at: float | None = None
    _led: bool = False
    _denied: bool = False
    _told: dict[str, str] = field(default_factory=dict)
    _stopped: frozenset[str] = frozenset()

    def __post_init__(self) -> None:
        self._waker = Waker(self.kube, self.installation, self.log, self.clock)

    def changed(self, policies: Sequence[LoadPolicy], stopped: frozenset[str] = frozenset()) -> None:
        """Record the new policies, and schedule a search. The `stopped` ones are invalid, and do not count as
        removed.
        """
        self._stopped = stopped
        self._namespaces |= {policy.metadata.namespace for policy in self.policies}
        self._waker.remember_policies(self.policies)
        self.policies = policies
        self._look_at = self.clock.monotonic() + self.settle_seconds

    def tick(self, fence: Fence | None, deadline: Deadline) -> None:
        """Wake and release leftover objects if a search is due. Otherwise, make no API request."""
        if not self.installation or fence is None:
            self._led = False
            return
        self._waker.remember_sleeps(self.states)
        if not self._led:  # the one that led before may have left something
            self._led, self._look_at = True, self.clock.monotonic() + self.settle_seconds
        if self._look_at is None or self.clock.monotonic() < self._look_at or deadline.expired():
            return
        if "" in self._stopped:  # a file that cannot be read may hold any policy
            return
        self._denied = False
        try:
            scalers = list(self._hpas(deadline))
            done = [self._waker.wake_all(scalers, self.policies, self._stopped, fence, deadline)]
            done += [self._give_back(live, fence, deadline) for live in scalers]
        except DependencyError:
            done = [False]  # the tick before has said so
        self._look_at = None if all(done) else self.clock.monotonic() + RETRY_SECONDS
        if all(done) and self._denied:  # perhaps for a moment only
            self._look_at = self.clock.monotonic() + DENIED_SECONDS
        elif all(done):  # nothing of ours is left there
            self._namespaces.clear()
            self._told.clear()
            self._waker.reset()

    def _hpas(self, deadline: Deadline) -> Iterator[HpaView]:
        """Yield every HPA, ScaledObject and PodAutoscaler in the namespaces where this installation may have left
        one.
        """
        namespaces = {self.installation, *self._namespaces, *(p.metadata.namespace for p in self.policies)}
        for scaler, namespace in product(KINDS.values(), sorted(namespaces)):
            try:
                raw = list_or_empty(self.kube, resource_path(scaler.api, scaler.plural, namespace), deadline=deadline)
                yield from filter(None, parse_autoscaler_list(raw, scaler))
            except Denied:
                self._denied = True

    def _give_back(self, live: HpaView, fence: Fence, deadline: Deadline) -> bool:
        """Release an HPA if its policy is gone or renamed, and return whether nothing is left to do for it."""
        key = policy_of(live)
        if key is None or not live.adopted or live.annotations.get(INSTALLATION) != self.installation or live.deleted:
            return True
        if key in self._stopped or not fence.covers(key):
            return True
        policy = next((p for p in self.policies if steers(p, live)), None)
        if policy is not None and (policy.key == key or policy.spec.mode is not Mode.ENFORCE):
            return True
        outcomes = self.actor.give_back(live, fence, deadline, renamed=policy is not None)
        for outcome in outcomes:
            if outcome.detail != self._told.get(f"{outcome.policy} {outcome.actuator}"):
                self._told[f"{outcome.policy} {outcome.actuator}"] = outcome.detail
                self.log.info("policy gone", policy=outcome.policy, result=outcome.result.value, message=outcome.detail)
        return outcomes[0].result is Result.DONE
