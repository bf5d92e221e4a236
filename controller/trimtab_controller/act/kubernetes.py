"""One tick's writes to Kubernetes: HPAs, ScaledObjects, replica counts, and the Events about them."""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from functools import partial

from trimtab._clock import Clock
from trimtab_common.deadline import Deadline
from trimtab_common.kubernetes.client import KubeApi
from trimtab_common.policy.scaling_section import Scaling
from trimtab_common.policy.schema import LoadPolicy, Mode
from trimtab_common.scaler_kinds import ScalerKind
from trimtab_controller.act.events import (
    ADOPTED,
    HELD,
    PROTECTED,
    RELEASED,
    RESCALED,
    RESTORED,
    UNPROTECTED,
    EventRecorder,
)
from trimtab_controller.act.hpa import HpaWriter, Written
from trimtab_controller.act.scale_to_zero import SleepWriter
from trimtab_controller.act.write_batch import EVENT, HPA, Task, WriteBatch, has_effect, reportable_holds
from trimtab_controller.hpa_documents.scale_down_hold import Fleet, due_change
from trimtab_controller.model.outcome import Outcome, Result
from trimtab_controller.model.plan import Plan
from trimtab_controller.model.reason import AS_WANTED, Code, Reason
from trimtab_controller.model.snapshot import HpaSpec, HpaView, ServiceSnapshot, known
from trimtab_controller.model.state import retain_only

type PendingEvents = list[tuple[str, Written]]


class ScalingWriter:
    """Applies the scaling part of plans."""

    def __init__(self, kube: KubeApi, identity: str, installation: str, clock: Clock) -> None:
        self._clock = clock
        self._hpas = HpaWriter(kube, installation=installation, clock=clock)
        self._sleep = SleepWriter(kube, self._hpas, installation)
        self._events = EventRecorder(kube, identity, clock)
        self._failed: dict[str, float] = {}
        """Policy -> when the last write of its HPA was begun, unless it succeeded."""

    def retain_only(self, kept: Collection[str]) -> None:
        """Drop the state of every policy whose key is not in `kept`."""
        retain_only(kept, self._failed)
        self._hpas.retain_only(kept)

    def write(self, planned: Sequence[Task], batch: WriteBatch) -> None:
        """Apply all scaling writes of one tick, then post the Events about the writes and the holds."""
        written_hpas: PendingEvents = []
        # Previous failures go last: one broken admission webhook looks like an outage, and stops the batch.
        for policy, plan in sorted(planned, key=lambda task: self._failed.get(task[0].key, 0.0)):
            if has_effect(HPA, policy, plan):
                batch.run(policy.key, HPA, partial(self._scale, policy, plan, batch, written_hpas))
        # Events come last, so that they never delay a write. One failure ends them, as each could time out.
        for key, written in written_hpas:
            outcomes = [] if batch.deadline.expired() else self._post_write_event(key, written, batch.deadline)
            batch.outcomes[key, HPA] += outcomes
            if any(outcome.result is Result.FAILED for outcome in outcomes):
                break
        for policy, plan in planned:
            if has_effect(EVENT, policy, plan) and batch.stopped is None:
                batch.run(policy.key, EVENT, partial(self._post_hold_event, policy, plan, batch.deadline))

    def give_back(self, policy: str, live: HpaView, batch: WriteBatch, *, renamed: bool) -> list[Outcome]:
        """Wake and release an HPA whose policy is gone, and post an Event. `renamed` means that another policy takes
        it over.
        """
        if not renamed and (woken := self._sleep.wake(live, batch.deadline)):
            return [Outcome(policy, HPA, Result.REFUSED, f"HPA {live.name}: policy {policy} is gone; {woken}")]
        written = self._hpas.give_back(live, at=self._clock.time(), renamed=renamed, deadline=batch.deadline)
        reason = RELEASED if written.result is Result.DONE else HELD
        events = self._events.record(policy, live, reason, written.detail, batch.deadline)
        return [Outcome(policy, HPA, written.result, written.detail), *events]

    def leave_gpu_pool(self, policy: str, live: HpaView, batch: WriteBatch) -> list[Outcome]:
        """Give a former member of a GPU pool its own maxReplicas back, and post an Event."""
        written = self._hpas.leave_gpu_pool(live, policy=policy, fence=batch.fence, deadline=batch.deadline)
        events = self._post_write_event(policy, written, batch.deadline)
        return [Outcome(policy, HPA, written.result, written.detail), *events]

    def update_hold(self, policy: LoadPolicy, plan: Plan, service: ServiceSnapshot, batch: WriteBatch) -> None:
        """Set or release a scale-down hold after the tick's other writes. Make no request if none seems due."""
        seen, scale = known(service.hpa), known(service.scale)
        if seen is None or policy.spec.scaling is None:
            return
        fleet = None
        if policy.spec.mode is Mode.ENFORCE:
            if scale is None:
                return
            planned = seen.spec if plan.hpa is None else plan.hpa.after
            fleet = Fleet(scale.spec_replicas, planned.min_replicas, is_guarded=plan.guard is not None)
        is_ours = self._hpas.is_marked_for(policy.key, seen) or has_effect(HPA, policy, plan)
        if is_ours and due_change(seen, fleet, plan.at) is not None:
            batch.run(policy.key, HPA, partial(self._write_hold, policy.key, policy.spec.scaling, seen, fleet, batch))

    def _write_hold(
        self, policy: str, scaling: Scaling, seen: HpaView, fleet: Fleet | None, batch: WriteBatch
    ) -> list[Outcome]:
        """Write a change of the scale-down hold, and post an Event about it."""
        deadline = batch.deadline
        written = self._hpas.update_hold(
            seen, fleet, policy=policy, scaling=scaling, fence=batch.fence, deadline=deadline
        )
        if written.live is None:
            return []
        reason = PROTECTED if written.live.is_scale_down_held else UNPROTECTED
        events = self._events.record(policy, written.live, reason, written.detail, deadline, warns=written.held)
        return [Outcome(policy, HPA, written.result, written.detail), *events]

    def _scale(self, policy: LoadPolicy, plan: Plan, batch: WriteBatch, pending_events: PendingEvents) -> list[Outcome]:
        """Write one policy's HPA and replica count, and append the results to `pending_events`."""
        self._failed[policy.key] = self._clock.monotonic()
        outcomes = []
        for written in self._write_in_order(policy, plan, batch):
            pending_events.append((policy.key, written))
            outcomes.append(Outcome(policy.key, HPA, written.result, written.detail))
        self._failed.pop(policy.key, None)
        return outcomes

    def _write_in_order(self, policy: LoadPolicy, plan: Plan, batch: WriteBatch) -> Iterator[Written]:
        """Yield the result of each write. The minimum falls before the replicas, or the HPA would restore them."""
        scaling, at, fence, deadline = policy.spec.scaling, plan.at, batch.fence, batch.deadline
        if plan.scale is not None:
            yield self._sleep.write(plan.scale, at=at, fence=fence, deadline=deadline)
        elif plan.hpa is not None and scaling is not None:
            written = self._hpas.write(
                plan.hpa, policy=policy.key, scaling=scaling, at=at, fence=fence, deadline=deadline
            )
            if any(change.reason.code is Code.BoundRestored for change in plan.changes):
                written = replace(written, restored=written.result is Result.DONE)
            if plan.hpa.before is None and (warning := _replicas_warning(plan)):  # a creation omits its reasons
                written = replace(written, detail=f"{written.detail}. Warning: {warning}")
            yield written
            if written.result is Result.REFUSED:
                return
        if plan.resize is not None:
            yield self._sleep.resize(plan.resize, policy=policy.key, at=at, fence=fence, deadline=deadline)

    def _post_write_event(self, policy: str, written: Written, deadline: Deadline) -> list[Outcome]:
        """Post an Event about a write that succeeded, or that another manager blocked."""
        if written.live is None or not (written.held or written.result is Result.DONE):
            return []
        if written.restored:
            return self._events.record(policy, written.live, RESTORED, written.detail, deadline, warns=True)
        reason = HELD if written.held else ADOPTED if written.adopted else RESCALED
        about = f"{HPA}={Code.Refused.name}" if written.held else ""
        return self._events.record(
            policy, written.live, reason, written.detail, deadline, about=about, warns=written.held
        )

    def _post_hold_event(self, policy: LoadPolicy, plan: Plan, deadline: Deadline) -> list[Outcome]:
        """Post an Event that lists a plan's holds on the HPA, unless the same one was posted recently."""
        scaling, holds = policy.spec.scaling, reportable_holds(plan)
        if scaling is None:
            return []
        # Deduplicate by code, because the numbers in the text change on every tick.
        about = " ".join(sorted({f"{hold.field}={hold.reason.code.name}" for hold in holds}))
        namespace, name = policy.metadata.namespace, plan.hpa_name or scaling.scaleTargetRef.name
        if not self._events.should_record(namespace, name, HELD, about):
            return []
        live = self._hpas.read(scaling.scaler, namespace, name, deadline)
        if live is None and any(hold.reason.code is Code.ReplicasDeclared for hold in holds):
            live = _workload_as_event_subject(scaling, namespace)
        if live is None:
            return []
        note = "; ".join(f"{hold.field}: {hold.reason}" for hold in holds)
        warns = any(hold.reason.code not in AS_WANTED for hold in holds)
        return self._events.record(policy.key, live, HELD, note, deadline, about=about, warns=warns)


def _replicas_warning(plan: Plan) -> Reason | None:
    """Return the plan's warning that another controller may reset the workload's replicas, if it has one."""
    reasons = (reason for change in plan.changes for reason in change.reason.more)
    return next((reason for reason in reasons if reason.code is Code.MayResetReplicas), None)


def _workload_as_event_subject(scaling: Scaling, namespace: str) -> HpaView:
    """Return a view that addresses Events to the workload, for a hold that keeps its HPA from being created."""
    target = scaling.scaleTargetRef
    spec = HpaSpec(target.kind, target.name, 0, 0, ())
    return HpaView(spec, name=target.name, namespace=namespace, scaler=ScalerKind(api=target.api, kind=target.kind))
