"""Write one HPA or ScaledObject: read it again, then apply only Trimtab's fields with server-side apply."""

from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass, replace
from math import inf
from typing import Any

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab_common.deadline import Deadline
from trimtab_common.errors import Conflict, Denied, DependencyError, NotFound, Rejected
from trimtab_common.kubernetes.client import FIELD_MANAGER, FieldConflict, KubeApi, resource_path
from trimtab_common.policy.scaling_section import Scaling
from trimtab_common.scaler_kinds import HPA, ScalerKind
from trimtab_controller.act.conflict_backoff import BACKOFF_SECONDS, ConflictBackoff
from trimtab_controller.hpa_documents import give_back, patch, scale_down_hold
from trimtab_controller.hpa_documents.advice import annotate_command
from trimtab_controller.hpa_documents.ownership import restricted_to
from trimtab_controller.hpa_documents.parse import (
    INSTALLATION,
    OWN_MAX,
    PAUSED,
    parse_autoscaler,
    policy_of,
    seen_by_policy,
    with_moved,
    with_status,
)
from trimtab_controller.hpa_documents.scale_down_hold import Fleet, HoldChange
from trimtab_controller.model.fence import Fence
from trimtab_controller.model.outcome import Result
from trimtab_controller.model.plan import HpaWrite
from trimtab_controller.model.snapshot import HpaSpec, HpaView
from trimtab_controller.model.state import retain_only

WRITE_ATTEMPTS = 3
"""Maximum attempts when a write conflicts. Fewer delay more writes by a tick, and more cost API calls."""


@dataclass(frozen=True, slots=True)
class Written:
    """The result of one write to an HPA or ScaledObject.

    Args:
        live: the object, for Events; None if there is none.
        held: another manager holds the fields, which the user should be told.
        adopted: this write took the object over.
        restored: this write restored a bound that another manager had lowered.
    """

    result: Result
    detail: str
    live: HpaView | None = None
    held: bool = False
    adopted: bool = False
    restored: bool = False


class HpaWriter:
    """Writes HPAs and ScaledObjects, backing off from those that keep being reverted. API failures raise
    `DependencyError`.
    """

    def __init__(self, kube: KubeApi, *, installation: str = "", clock: Clock = SYSTEM_CLOCK) -> None:
        self._kube = kube
        self._clock = clock
        self._installation = installation
        self._backoffs: dict[str, ConflictBackoff] = {}
        """By policy."""
        self._hold_refused_at: dict[str, float] = {}
        """By policy: when the cluster last refused or dropped a scale-down hold, as an admission policy may."""

    def retain_only(self, kept: Collection[str]) -> None:
        """Drop the state of every policy whose key is not in `kept`."""
        retain_only(kept, self._backoffs)
        retain_only(kept, self._hold_refused_at)

    def write(
        self, write: HpaWrite, *, policy: str, scaling: Scaling, at: float, fence: Fence, deadline: Deadline
    ) -> Written:
        """Create or change an HPA, or change a ScaledObject, unless it has changed since the plan was made.

        Args:
            at: when the plan was made, in seconds since the epoch.
        """
        for _ in range(WRITE_ATTEMPTS):
            with suppress(Conflict):
                return self._read_and_write(write, policy, scaling, at=at, fence=fence, deadline=deadline)
        name = f"{scaling.scaler.word} {write.name}"
        return Written(Result.REFUSED, f"{name}: it changed while being written; the next tick looks again")

    def _read_and_write(
        self, write: HpaWrite, policy: str, scaling: Scaling, *, at: float, fence: Fence, deadline: Deadline
    ) -> Written:
        """Check a write against the current object, and apply it. Raise `Conflict` if the object changes in between."""
        scaler = scaling.scaler
        live = self.read(scaler, write.namespace, write.name, deadline)
        if live is not None:
            live = seen_by_policy(live, policy)
            live = restricted_to(live, scaling.handed_over, inherits_minimum=scaling.inherits_minimum)
        name = f"{scaler.word} {write.name}"
        objection = patch.write_objection(live, write, at, is_pooled=scaling.gpuPool is not None)
        if objection:
            held = live is not None and live.holder is not None and not write.overrides_holder
            return Written(Result.REFUSED, f"{name}: {objection}", live, held=held)
        wanted = patch.apply_body(write, policy, live, self._installation, scaling)
        if live is not None and patch.is_up_to_date(live, wanted, write.after):
            return Written(Result.UNCHANGED, f"{name}: {patch.describe_spec(write.after)}", live)
        if not fence.valid():
            return Written(Result.REFUSED, "this replica no longer leads", live)
        return self._write(write, live, wanted, policy=policy, scaling=scaling, deadline=deadline)

    def _write(
        self,
        write: HpaWrite,
        live: HpaView | None,
        wanted: dict[str, Any],
        *,
        policy: str,
        scaling: Scaling,
        deadline: Deadline,
    ) -> Written:
        """Apply a checked write, unless a backoff forbids it, and describe the result."""
        scaler = scaling.scaler
        name = f"{scaler.word} {write.name}"
        backoff = self._backoffs.setdefault(policy, ConflictBackoff(self._installation, self._clock))
        backoff_reason = live is not None and not write.overrides_holder and backoff.backoff_reason(live)
        # Other models depend on a GPU pool's grant, so it is written during a backoff too.
        moves_grant = scaling.gpuPool and live is not None and write.after.max_replicas != live.spec.max_replicas
        if live is not None and backoff_reason and not moves_grant:
            if write.after.min_replicas <= live.spec.min_replicas:
                return Written(Result.REFUSED, f"{name}: {backoff_reason}", live, held=True)
            write = _only_raised_bounds(write, live.spec)
            wanted = patch.apply_body(write, policy, live, self._installation, scaling)
        path = resource_path(scaler.api, scaler.plural, write.namespace, write.name)
        try:
            answer = self._apply(path, wanted, live, deadline)
        except FieldConflict as conflict:
            fields = ", ".join(field.removeprefix(".") for field in conflict.fields)
            detail = f"{name}: {', '.join(conflict.managers)} holds {fields}, and that stays"
            return Written(Result.REFUSED, detail, live, held=True)
        backoff.record_write(answer if live is None else replace(answer, moved=live.moved))
        adopts = live is not None and not live.adopted
        adoption = _describe_adoption(live, write, policy) if live is not None and adopts else ""
        ends_hold = live is not None and live.is_scale_down_held and not answer.is_scale_down_held
        release = f"; {scale_down_hold.ENDED}" if ends_hold else ""
        detail = f"{name}: {_describe_write(write)}{release}{adoption}"
        return Written(Result.DONE, detail, answer, adopted=adopts)

    def give_back(self, live: HpaView, *, at: float, renamed: bool, deadline: Deadline) -> Written:
        """Restore an HPA or ScaledObject to the values it was adopted with, and give up its ownership.

        Args:
            live: the object as just read. Nothing is written if it has changed since.
            at: the current time, in seconds since the epoch.
            renamed: another policy takes it over, so only the old policy's annotation is removed.
        """
        policy, scaler = policy_of(live) or "(unknown)", live.scaler
        name, path = f"{scaler.word} {live.name}", resource_path(scaler.api, scaler.plural, live.namespace, live.name)
        live = self._with_status(live, deadline)
        obstacle = None if renamed else give_back.obstacle_to_giving_back(live, at)
        if obstacle is not None:
            return Written(Result.REFUSED, f"{name}: policy {policy} is gone, but {obstacle}", live)
        query = {"fieldManager": FIELD_MANAGER}
        back, words = ([], "another policy steers it now") if renamed else give_back.restore_patch(live)
        try:
            if back:
                live = parse_autoscaler(self._kube.patch_json(path, back, query=query, deadline=deadline))
            self._kube.patch_json(path, give_back.release_patch(live, renamed=renamed), query=query, deadline=deadline)
        except Rejected as error:  # the test of its version: it changed since it was read
            return Written(Result.REFUSED, f"{name}: {error.message}", live)
        if scaler != HPA and not renamed:
            words += self._remove_copied_marks(live.namespace, live.made, deadline)
        return Written(Result.DONE, f"{name}: policy {policy} is gone; {words}", live)

    def _remove_copied_marks(self, namespace: str, name: str, deadline: Deadline) -> str:
        """Remove Trimtab's annotations and scale-down hold from a generated HPA. Return a remark if they stay."""
        try:
            made = self.read(HPA, namespace, name, deadline) if name else None
            if made is not None and (removal := give_back.copies_patch(made)):
                path = resource_path(HPA.api, HPA.plural, namespace, name)
                self._kube.merge(path, removal, deadline=deadline)
        except DependencyError as error:
            return f"; HPA {name} keeps its copies of the trimtab/ annotations: {error.message}"
        return ""

    def leave_gpu_pool(self, seen: HpaView, *, policy: str, fence: Fence, deadline: Deadline) -> Written:
        """Replace a GPU pool's grant by the model's own maxReplicas, and remove the annotation that marks it."""
        scaler = seen.scaler
        name = f"{scaler.word} {seen.name}"
        live = self.read(scaler, seen.namespace, seen.name, deadline)
        if live is None or policy_of(live) != policy or not fence.valid():
            return Written(Result.REFUSED, f"{name}: it changed since it was read")
        after = give_back.without_grant(live)
        write = HpaWrite(live.namespace, live.name, live.spec, after, "a GPU pool no longer limits it")
        annotations = {key: value for key, value in live.annotations.items() if key != OWN_MAX}
        live = with_moved(replace(live, annotations=annotations), ())  # it takes over no further field
        if objection := patch.write_objection(live, write, self._clock.time()):
            return Written(Result.REFUSED, f"{name}: {objection}", live)
        path = resource_path(scaler.api, scaler.plural, live.namespace, live.name)
        try:
            answer = self._apply(path, patch.apply_body(write, policy, live, self._installation), live, deadline)
        except Conflict:
            return Written(Result.REFUSED, f"{name}: it changed while being written; the next tick looks again", live)
        return Written(Result.DONE, f"{name}: {_describe_write(write)}", answer)

    def update_hold(
        self, seen: HpaView, fleet: Fleet | None, *, policy: str, scaling: Scaling, fence: Fence, deadline: Deadline
    ) -> Written:
        """Set or release the scale-down hold, if a fresh read still calls for that.

        It is set by a write of its own, so that a cluster that refuses it still gets the raised minimum.
        """
        for _ in range(WRITE_ATTEMPTS):
            live = self.read(seen.scaler, seen.namespace, seen.name, deadline)
            if live is None or not self.is_marked_for(policy, live) or not fence.valid():
                break
            with suppress(Conflict):
                match scale_down_hold.due_change(live, fleet, self._clock.time()):
                    case HoldChange.RELEASE:
                        return self._release_hold(live, deadline)
                    case HoldChange.SET if fleet is not None and self._may_set_hold(live, fleet, policy):
                        return self._set_hold(live, policy, scaling, deadline)
                    case _:
                        break
        return Written(Result.UNCHANGED, "")

    def is_marked_for(self, policy: str, live: HpaView) -> bool:
        """Return whether this installation has written the object, and no other policy or controller has it now."""
        is_ours = live.annotations.get(INSTALLATION, "") == self._installation
        return is_ours and policy_of(live) in {policy, None} and live.foreign_owner is None and not live.deleted

    def _may_set_hold(self, live: HpaView, fleet: Fleet, policy: str) -> bool:
        """Return whether the planned minimum has been written, and the cluster has not recently refused a hold."""
        is_raised = live.adopted and live.spec.min_replicas >= fleet.minimum
        return is_raised and self._clock.monotonic() - self._hold_refused_at.get(policy, -inf) >= BACKOFF_SECONDS

    def _set_hold(self, live: HpaView, policy: str, scaling: Scaling, deadline: Deadline) -> Written:
        """Apply the scale-down hold with the current bounds. Back off if the cluster does not accept it."""
        name = f"{live.scaler.word} {live.name}"
        live = restricted_to(live, scaling.handed_over, inherits_minimum=scaling.inherits_minimum)
        write = HpaWrite(live.namespace, live.name, live.spec, live.spec, "")
        wanted = patch.apply_body(write, policy, live, self._installation, scaling, sets_hold=True)
        path = resource_path(live.scaler.api, live.scaler.plural, live.namespace, live.name)
        try:
            answer = self._apply(path, wanted, live, deadline)
        except (Denied, Rejected) as error:
            why = error.message
        else:
            if answer.is_scale_down_held:
                return Written(Result.DONE, f"{name}: {scale_down_hold.EXPLANATION}", answer)
            why = "the API server has dropped it"
        self._hold_refused_at[policy] = self._clock.monotonic()
        detail = f"{name}: scale-down cannot be disabled, so a deployment that resets the minimum can stop pods: {why}"
        return Written(Result.REFUSED, detail, live, held=True)

    def _release_hold(self, live: HpaView, deadline: Deadline) -> Written:
        """Remove the scale-down hold. Neither a pause nor another manager's bounds prevent that."""
        path = resource_path(live.scaler.api, live.scaler.plural, live.namespace, live.name)
        query = {"fieldManager": FIELD_MANAGER}
        answer = self._kube.merge(path, scale_down_hold.release_body(live), query=query, deadline=deadline)
        return Written(
            Result.DONE, f"{live.scaler.word} {live.name}: {scale_down_hold.ENDED}", parse_autoscaler(answer)
        )

    def read(self, scaler: ScalerKind, namespace: str, name: str, deadline: Deadline) -> HpaView | None:
        """Fetch an HPA or ScaledObject from the API server, or return None if it does not exist."""
        try:
            live = parse_autoscaler(
                self._kube.get(resource_path(scaler.api, scaler.plural, namespace, name), deadline=deadline)
            )
        except NotFound:
            return None
        return self._with_status(live, deadline)

    def _with_status(self, live: HpaView, deadline: Deadline) -> HpaView:
        """Return a ScaledObject with the status of the HPA generated from it. An HPA is returned unchanged."""
        if live.scaler == HPA:
            return live
        return with_status(live, self.read(HPA, live.namespace, live.made, deadline) if live.made else None)

    def _apply(self, path: str, wanted: dict[str, Any], live: HpaView | None, deadline: Deadline) -> HpaView:
        """Apply the body, forcing it after a field conflict, since ownership has already been checked."""
        try:
            return parse_autoscaler(self._kube.apply(path, wanted, deadline=deadline))
        except FieldConflict:
            if live is None:
                raise
            return parse_autoscaler(self._kube.apply(path, wanted, force=True, deadline=deadline))


def _only_raised_bounds(write: HpaWrite, live: HpaSpec) -> HpaWrite:
    """Return the part of a write that adds capacity. Backing off from another writer must not withhold it."""
    maximum = max(write.after.max_replicas, live.max_replicas)
    return replace(write, after=replace(live, min_replicas=write.after.min_replicas, max_replicas=maximum))


def _describe_write(write: HpaWrite) -> str:
    """Describe an HPA write for logs and Events: the old values, the new ones and the reason."""
    after = patch.describe_spec(write.after)
    if write.before is None:
        return f"created with {after}"
    moved = f"{after}, as it was" if write.before == write.after else f"{patch.describe_spec(write.before)} -> {after}"
    return moved + (f" ({write.reason})" if write.reason else "")


def _describe_adoption(live: HpaView, write: HpaWrite, policy: str) -> str:
    """Return the sentence that tells the owner which fields Trimtab now moves, and how to pause it."""
    if not live.moved:
        return f". Policy {policy} names none of its bounds or targets, so they stay as they are"
    stop = annotate_command(live.scaler, write.name, write.namespace, f"{PAUSED}=true")
    return f". From now on policy {policy} moves its {live.moved_names}. To stop that: {stop}"
