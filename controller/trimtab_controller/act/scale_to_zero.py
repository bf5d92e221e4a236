"""Write a workload's scale subresource: down to its minimum, or to zero and back with annotations that record it.

The annotations are written before the replicas stop and removed after they are back, so the service can be woken
wherever this is interrupted.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from trimtab_common.deadline import Deadline
from trimtab_common.errors import Conflict, Denied, NotFound, Rejected
from trimtab_common.kubernetes.api_types import ApiResources, Scale, parse_object
from trimtab_common.kubernetes.client import FIELD_MANAGER, FieldConflict, KubeApi, resource_path
from trimtab_common.scaler_kinds import HPA
from trimtab_controller.act.hpa import HpaWriter, Written
from trimtab_controller.hpa_documents.parse import ASLEEP, policy_of
from trimtab_controller.hpa_documents.sleep_marks import NO_MARKS, marks_for, record_of
from trimtab_controller.hpa_documents.write_checks import ownership_objection, parse_pause
from trimtab_controller.model.fence import Fence
from trimtab_controller.model.outcome import Result
from trimtab_controller.model.plan import ScaleWrite
from trimtab_controller.model.sleep_state import SleepRecord
from trimtab_controller.model.snapshot import HpaView

BUILT_IN = ("/apis/apps/", "/api/")
"""Path prefixes of the kinds whose scale subresource supports server-side apply."""
PROBE_MANAGER = "trimtab-asks"
"""Field manager for dry runs only: the conflict that it provokes names the managers of the replica count."""


@dataclass(frozen=True, slots=True)
class _Workload:
    """The path and the current values of a scale subresource."""

    path: str
    replicas: int
    uid: str
    resource_version: str

    @property
    def is_built_in(self) -> bool:
        """Return whether the workload is of a built-in kind, whose scale subresource supports server-side apply."""
        return self.path.startswith(BUILT_IN)


class SleepWriter:
    """Rereads the workload before each write, as it may have changed. API failures raise `DependencyError`."""

    def __init__(self, kube: KubeApi, hpas: HpaWriter, installation: str = "") -> None:
        self._kube = kube
        self._hpas = hpas
        self._installation = installation

    def write(self, write: ScaleWrite, *, at: float, fence: Fence, deadline: Deadline) -> Written:
        """Scale one workload, or only correct its annotations.

        Args:
            at: when it was decided, seconds since the epoch.
        """
        name = f"HPA {write.hpa}"
        live = self._hpas.read(HPA, write.namespace, write.hpa, deadline)
        record = write.record
        if record is None and live is not None:
            record = record_of(live) or _new_record(live, deadline)
        is_wake = write.before == 0 < write.after
        if record is None or (live is None and not is_wake):
            return Written(Result.REFUSED, f"{name}: it is gone since it was read")
        workload = self._read(record, deadline)
        before = workload.replicas
        if objection := _objection(write, live, before, at, fence):
            return Written(Result.REFUSED, objection, live)
        if before > 0 and write.after > 0:
            return self._acknowledge_start(write, live, workload, deadline)
        if before > 0:
            self._stop(live, record, workload, deadline)
        elif is_wake and live is not None and live.has_scaled_to_zero:  # an HPA that cannot end its own zero
            self._start(live, workload, write.after, deadline)
        elif not self._is_our_zero(record, workload, deadline):
            self._disown(live, record, deadline)
            why = "somebody else has set its workload to 0 since, and it stays there"
            return Written(Result.REFUSED, f"{name}: {why}", live, held=True)
        elif is_wake:
            self._start(live, workload, write.after, deadline)
        else:
            self._reclaim(live, record, workload, deadline)
        return Written(Result.DONE, f"{name}: replicas {before} -> {write.after} ({write.reason})", live)

    def resize(self, write: ScaleWrite, *, policy: str, at: float, fence: Fence, deadline: Deadline) -> Written:
        """Lower a running workload's replicas, unless it or its HPA has changed since the plan was made at `at`."""
        name = f"HPA {write.hpa}"
        live = self._hpas.read(HPA, write.namespace, write.hpa, deadline)
        if live is None or not live.created or policy_of(live) != policy or live.spec.min_replicas > write.after:
            return Written(Result.REFUSED, f"{name}: it changed since it was read", live)
        target = f"{live.spec.target_kind} {live.spec.target_name}"
        if why := ownership_objection(live, at, name=write.hpa, namespace=write.namespace, target=target):
            return Written(Result.REFUSED, f"{name}: {why}", live)
        workload = self._read(_new_record(live, deadline), deadline)
        if workload.replicas <= write.after:
            return Written(Result.UNCHANGED, f"{name}: {workload.replicas} replicas", live)
        if objection := _objection(write, live, workload.replicas, at, fence):
            return Written(Result.REFUSED, objection, live)
        body = {"metadata": {"resourceVersion": workload.resource_version}, "spec": {"replicas": write.after}}
        try:
            self._kube.merge(workload.path, body, query={"fieldManager": FIELD_MANAGER}, deadline=deadline)
        except Conflict:
            return Written(Result.REFUSED, f"{name}: {target} changed while being scaled", live)
        return Written(Result.DONE, f"{name}: replicas {write.before} -> {write.after} ({write.reason})", live)

    def wake(self, live: HpaView, deadline: Deadline) -> str:
        """Wake the workload of an HPA that is marked as asleep. Return what was done; empty if it was not woken."""
        record = record_of(live)
        return "" if record is None else self.wake_recorded(record, live, deadline)

    def wake_recorded(
        self, record: SleepRecord, live: HpaView | None, deadline: Deadline, *, dry_run: bool = False
    ) -> str:
        """Wake a workload that is still at Trimtab's zero, unless it is paused. Return what was done, or nothing.

        Args:
            live: its HPA; None if that was deleted.
        """
        if is_wake_paused(live, deadline.clock.time()):
            return ""
        try:
            workload = self._read(record, deadline)
        except NotFound:
            return ""
        is_scaled_by_keda = live is not None and live.scaler != HPA  # which would also end a person's zero
        is_asleep = workload.replicas == 0 and (is_scaled_by_keda or self._is_our_zero(record, workload, deadline))
        replicas = _start_replicas(live)
        if is_asleep and not dry_run:
            self._start(live, workload, replicas, deadline)
        elif not dry_run and live is not None and ASLEEP in live.annotations:
            self._disown(live, record, deadline)
        return f"woken with {replicas} replicas" if is_asleep else ""

    def wake_scaled_object(self, live: HpaView, deadline: Deadline, *, dry_run: bool = False) -> str:
        """Wake a workload that KEDA holds at zero, unless it is paused. Return what was done, or nothing."""
        return self.wake_recorded(_new_record(live, deadline), live, deadline, dry_run=dry_run)

    def remove_marks(self, live: HpaView, deadline: Deadline) -> None:
        """Remove the sleep annotations from an HPA."""
        self._annotate(live, NO_MARKS, deadline)

    def _stop(self, live: HpaView | None, record: SleepRecord, workload: _Workload, deadline: Deadline) -> None:
        """Record the sleep on the HPA, then scale the workload to zero. Remove the record if scaling is refused."""
        self._mark(live, record, workload, deadline)
        try:
            self._scale(workload, 0, deadline, force=True)
        except Conflict, Denied, NotFound, Rejected:  # a request without an answer may have succeeded
            self._annotate(live, NO_MARKS, deadline)
            raise

    def _start(self, live: HpaView | None, workload: _Workload, replicas: int, deadline: Deadline) -> None:
        """Scale a sleeping workload up to `replicas`, then remove the sleep annotations from its HPA."""
        self._scale(workload, replicas, deadline, force=True)  # a manager that re-applied the 0 would conflict
        self._annotate(live, NO_MARKS, deadline)

    def _reclaim(self, live: HpaView | None, record: SleepRecord, workload: _Workload, deadline: Deadline) -> None:
        """Restore the evidence of a sleep after the HPA or the workload was replaced."""
        if workload.is_built_in and record.workload_uid != workload.uid:
            # Owning the 0 again makes a later change visible. The version lets a concurrent change win.
            body = _scale_body(workload, 0)
            body["metadata"]["resourceVersion"] = workload.resource_version
            self._kube.apply(workload.path, body, force=True, deadline=deadline)
        self._mark(live, record, workload, deadline)

    def _disown(self, live: HpaView | None, record: SleepRecord, deadline: Deadline) -> None:
        """Record that the count is someone else's, so that the controller's state does not restore the mark."""
        self._annotate(live, {**marks_for(record, self._installation), ASLEEP: None}, deadline)

    def _acknowledge_start(
        self, write: ScaleWrite, live: HpaView | None, workload: _Workload, deadline: Deadline
    ) -> Written:
        """Remove the annotations of a workload that runs again, and report who started it."""
        conflict = self._probe(workload, deadline)
        managers = () if conflict is None else conflict.managers
        others = ", ".join(manager for manager in managers if manager != FIELD_MANAGER)
        self._annotate(live, NO_MARKS, deadline)
        detail = f"HPA {write.hpa}: {write.reason}"
        if others:
            detail += f"; replicas were set to {workload.replicas} by {others}"
        was_our_wake = FIELD_MANAGER in managers
        return Written(Result.DONE, detail, live, held=write.is_undone and not was_our_wake)

    def _is_our_zero(self, record: SleepRecord, workload: _Workload, deadline: Deadline) -> bool:
        """Return whether nobody has changed the replica count since Trimtab set it to zero."""
        conflict = self._probe(workload, deadline)
        if conflict is None:  # the API server cannot tell, so the record is all that is known
            return True
        # A tool that re-applies the 0 becomes a second manager. Only changing the count removes Trimtab.
        if FIELD_MANAGER in conflict.managers:
            return True
        # A recreated workload has lost its managers, so the 0 that it was created with counts as carried over.
        # `kubectl scale --replicas=0` afterwards leaves no manager, and an apply leaves one on the subresource.
        was_recreated = record.workload_uid not in {"", workload.uid}
        was_scaled = not conflict.managers or 'subresource "scale"' in conflict.message
        return was_recreated and not was_scaled

    def _probe(self, workload: _Workload, deadline: Deadline) -> FieldConflict | None:
        """Return the conflict that changing the replica count would meet; None if the API server cannot tell."""
        if not workload.is_built_in:
            return None
        body = _scale_body(workload, workload.replicas + 1)
        try:
            self._kube.apply(workload.path, body, field_manager=PROBE_MANAGER, dry_run=True, deadline=deadline)
        except FieldConflict as conflict:
            return conflict
        except Rejected:  # an admission webhook that does not support dry runs
            return None
        return FieldConflict("the replica count has no manager", (), ())

    def _scale(self, workload: _Workload, replicas: int, deadline: Deadline, *, force: bool = False) -> None:
        """Set a workload's replica count through its scale subresource."""
        if workload.is_built_in:
            self._kube.apply(workload.path, _scale_body(workload, replicas), force=force, deadline=deadline)
            return
        query = {"fieldManager": FIELD_MANAGER}
        self._kube.merge(workload.path, {"spec": {"replicas": replicas}}, query=query, deadline=deadline)

    def _read(self, record: SleepRecord, deadline: Deadline) -> _Workload:
        """Discover the scale subresource of a sleep record's workload, and fetch its current values."""
        discovery_path = "/api/v1" if record.api == "v1" else f"/apis/{record.api}"
        served = parse_object(ApiResources, self._kube.get(discovery_path, deadline=deadline)).resources
        plural = next((r.name for r in served if r.kind == record.kind and "/" not in r.name), record.kind)
        path = f"{resource_path(record.api, plural, record.namespace, record.name)}/scale"
        raw = self._kube.get(path, deadline=deadline)
        scale = parse_object(Scale, raw)
        resource_version = raw.get("metadata", {}).get("resourceVersion", "")
        return _Workload(path, scale.spec.replicas, scale.metadata.uid, resource_version)

    def _mark(self, live: HpaView | None, record: SleepRecord, workload: _Workload, deadline: Deadline) -> None:
        """Annotate the HPA to record that Trimtab has scaled this workload to zero."""
        self._annotate(live, marks_for(replace(record, workload_uid=workload.uid), self._installation), deadline)

    def _annotate(self, live: HpaView | None, annotations: Mapping[str, str | None], deadline: Deadline) -> None:
        """Set annotations on the HPA, if there is one. A value of None removes one."""
        if live is None or live.scaler != HPA:
            return
        body = {"metadata": {"annotations": dict(annotations)}}
        path = resource_path(HPA.api, HPA.plural, live.namespace, live.name)
        self._kube.merge(path, body, query={"fieldManager": FIELD_MANAGER}, deadline=deadline)


def is_wake_paused(live: HpaView | None, now: float) -> bool:
    """Return whether a pause on the HPA or ScaledObject forbids starting its workload."""
    return live is not None and parse_pause(live.paused, now).raising


def _objection(write: ScaleWrite, live: HpaView | None, replicas: int, at: float, fence: Fence) -> str | None:
    """Return why the write must not be made to a workload that now has these replicas; None if it may."""
    if replicas != write.before:
        return f"HPA {write.hpa}: {replicas} replicas by now, not {write.before}"
    pause = parse_pause(None if live is None else live.paused, at)
    if (pause.raising and write.after > replicas) or (pause.lowering and write.after < replicas):
        return f"HPA {write.hpa}: {pause.why}"
    return None if fence.valid() else "this replica no longer leads"


def _start_replicas(live: HpaView | None) -> int:
    """Return the replica count to wake a workload with: its HPA's minimum, and at least 1."""
    return 1 if live is None else max(1, live.spec.min_replicas)


def _new_record(live: HpaView, deadline: Deadline) -> SleepRecord:
    """Return a sleep record for an HPA's workload, starting now."""
    return SleepRecord(
        policy=policy_of(live) or "",
        since=deadline.clock.now().strftime("%Y-%m-%dT%H:%M:%SZ"),
        namespace=live.namespace,
        api=live.spec.target_api,
        kind=live.spec.target_kind,
        name=live.spec.target_name,
    )


def _scale_body(workload: _Workload, replicas: int) -> dict[str, Any]:
    """Return the Scale object that sets a workload's replica count."""
    metadata = {"name": workload.path.split("/")[-2]}
    return {"apiVersion": "autoscaling/v1", "kind": "Scale", "metadata": metadata, "spec": {"replicas": replicas}}
