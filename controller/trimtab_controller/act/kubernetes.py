"""The lane of Kubernetes: HPAs, ScaledObjects, replicas, and the Events that tell of them."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace
from functools import partial

from trimtab._clock import Clock
from trimtab_controller.act.events import ADOPTED, HELD, RELEASED, RESCALED, RESTORED, Recorder
from trimtab_controller.act.hpa import HpaWriter, Written
from trimtab_controller.act.scale_to_zero import SleepWriter
from trimtab_controller.act.write_batch import EVENT, HPA, Lane, Task, asks, holds_of
from trimtab_controller.clients.deadline import Deadline
from trimtab_controller.clients.kube import KubeApi
from trimtab_controller.model.outcome import Outcome, Result
from trimtab_controller.model.plan import Plan
from trimtab_controller.model.reason import AS_WANTED, Code
from trimtab_controller.model.snapshot import HpaView
from trimtab_controller.model.state import retain_only
from trimtab_controller.policy.schema import LoadPolicy

Told = list[tuple[str, Written]]


class ScalingWriter:
    """Writes what scales the services."""

    def __init__(self, kube: KubeApi, identity: str, installation: str, clock: Clock) -> None:
        self._clock = clock
        self._hpas = HpaWriter(kube, installation=installation, clock=clock)
        self._sleep = SleepWriter(kube, self._hpas, installation)
        self._events = Recorder(kube, identity, clock)
        self._failed: dict[str, float] = {}
        """Policy -> when the last write of its HPA was begun, unless it succeeded."""

    def forget(self, kept: Collection[str]) -> None:
        """Drop what is remembered of other policies."""
        retain_only(kept, self._failed)
        self._hpas.forget(kept)

    def write(self, planned: Sequence[Task], lane: Lane) -> None:
        """All of one tick."""
        written_hpas = Told()
        # What failed goes last: one HPA's admission webhook that is down looks like an API server that is, and stops those behind it.
        for policy, plan in sorted(planned, key=lambda task: self._failed.get(task[0].key, 0.0)):
            if asks(HPA, policy, plan):
                lane.run(policy.key, HPA, partial(self._scale, policy, plan, lane, written_hpas))
        # After all writes: an Event never costs an HPA its turn. After one that fails no more are sent, as each may wait for its timeout.
        for key, written in written_hpas:
            outcomes = [] if lane.deadline.expired() else self._tell(key, written, lane.deadline)
            lane.outcomes[key, HPA] += outcomes
            if any(outcome.result is Result.FAILED for outcome in outcomes):
                break
        for policy, plan in planned:
            if asks(EVENT, policy, plan) and lane.stopped is None:
                lane.run(policy.key, EVENT, partial(self._hold, policy, plan, lane.deadline))

    def give_back(self, policy: str, live: HpaView, lane: Lane, *, renamed: bool) -> list[Outcome]:
        """Let go of an HPA whose policy is gone; `renamed`: another policy steers it from now on."""
        if not renamed and (woken := self._sleep.wake(live, lane.deadline)):
            return [Outcome(policy, HPA, Result.REFUSED, f"HPA {live.name}: policy {policy} is gone; {woken}")]
        written = self._hpas.give_back(live, at=self._clock.time(), renamed=renamed, deadline=lane.deadline)
        reason = RELEASED if written.result is Result.DONE else HELD
        events = self._events.tell(policy, live, reason, written.detail, lane.deadline)
        return [Outcome(policy, HPA, written.result, written.detail), *events]

    def _scale(self, policy: LoadPolicy, plan: Plan, lane: Lane, told: Told) -> list[Outcome]:
        """Write one HPA, or its workload's replicas; `told` gets what an Event should tell of it."""
        scaling, at, fence, deadline = policy.spec.scaling, plan.at, lane.fence, lane.deadline
        self._failed[policy.key] = self._clock.monotonic()
        if plan.scale is not None:
            written = self._sleep.write(plan.scale, at=at, fence=fence, deadline=deadline)
        elif plan.hpa is not None and scaling is not None:
            written = self._hpas.write(
                plan.hpa, policy=policy.key, scaling=scaling, at=at, fence=fence, deadline=deadline
            )
            if any(change.reason.code is Code.BoundRestored for change in plan.changes):
                written = replace(written, restored=written.result is Result.DONE)
        self._failed.pop(policy.key, None)
        told.append((policy.key, written))
        return [Outcome(policy.key, HPA, written.result, written.detail)]

    def _tell(self, policy: str, written: Written, deadline: Deadline) -> list[Outcome]:
        if written.live is None or not (written.held or written.result is Result.DONE):
            return []
        if written.restored:
            return self._events.tell(policy, written.live, RESTORED, written.detail, deadline, warns=True)
        reason = HELD if written.held else ADOPTED if written.adopted else RESCALED
        about = f"{HPA}={Code.Refused.name}" if written.held else ""
        return self._events.tell(
            policy, written.live, reason, written.detail, deadline, about=about, warns=written.held
        )

    def _hold(self, policy: LoadPolicy, plan: Plan, deadline: Deadline) -> list[Outcome]:
        scaling, holds = policy.spec.scaling, holds_of(plan)
        if scaling is None:
            return []
        # Not by the words: their numbers change from tick to tick.
        about = " ".join(sorted({f"{hold.field}={hold.reason.code.name}" for hold in holds}))
        namespace, name = policy.metadata.namespace, plan.hpa_name or scaling.scaleTargetRef.name
        if not self._events.wanted(namespace, name, HELD, about):
            return []
        live = self._hpas.read(scaling.scaler, namespace, name, deadline)
        if live is None:
            return []
        note = "; ".join(f"{hold.field}: {hold.reason}" for hold in holds)
        warns = any(hold.reason.code not in AS_WANTED for hold in holds)
        return self._events.tell(policy.key, live, HELD, note, deadline, about=about, warns=warns)
