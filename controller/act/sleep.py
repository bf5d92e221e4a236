"""Scales the workload of an HPA to 0 and back, through its scale subresource, and keeps the mark on the HPA that says so.

The mark stands before the replicas go, and goes after they are back: wherever this is interrupted, the service can still be woken.
"""

from __future__ import annotations

from controller.act.hpa import HpaWriter, Written
from controller.clients.deadline import Deadline
from controller.clients.kube import FIELD_MANAGER, FieldConflict, KubeApi, path_of
from controller.errors import Conflict, Denied, NotFound, Rejected
from controller.model.fence import Fence
from controller.model.outcome import Result
from controller.model.plan import ScaleWrite
from controller.model.snapshot import HpaView
from controller.scaler.kinds import HPA
from controller.scaler.may_write import parse_pause
from controller.scaler.objects import ApiResources, Scale, parsed
from controller.scaler.read import ASLEEP

BUILT_IN = ("/apis/apps/", "/api/")
"""Where a Deployment or a StatefulSet is."""
WITNESS = "trimtab-asks"
"""A field manager that never writes: whom the API server names as its opponent has set the replicas last."""


class SleepWriter:
    """Looks again before each write: a person may have been quicker. What the API server does not do is a `DependencyError`."""

    def __init__(self, kube: KubeApi, hpas: HpaWriter) -> None:
        self._kube = kube
        self._hpas = hpas

    def write(self, write: ScaleWrite, *, at: float, fence: Fence, deadline: Deadline) -> Written:
        """Scale one workload, or only put its mark right.

        Args:
            at: when it was decided, seconds since the epoch.
        """
        name, live = f"HPA {write.hpa}", self._hpas.read(HPA, write.namespace, write.hpa, deadline)
        if live is None:
            return Written(Result.REFUSED, f"{name}: it is gone since it was read")
        path, pause = self._path(live, deadline), parse_pause(live.paused, at)
        now = parsed(Scale, self._kube.get(path, deadline=deadline)).spec.replicas
        if now != write.before:
            return Written(Result.REFUSED, f"{name}: {now} replicas by now, not {write.before}", live)
        if (pause.raising and write.after > now) or (pause.lowering and write.after < now):
            return Written(Result.REFUSED, f"{name}: {pause.why}", live)
        if not fence.valid():
            return Written(Result.REFUSED, "this replica no longer leads", live)
        if write.after == 0:
            self._stop(live, path, deadline)
        elif now == 0 and not self._start(live, path, write.after, deadline):
            why = "somebody else has set its workload to 0 since, and it stays there"
            return Written(Result.REFUSED, f"{name}: {why}", live, held=True)
        elif now > 0:
            self._mark(live, None, deadline)
        return Written(Result.DONE, f"{name}: replicas {now} -> {write.after} ({write.reason})", live)

    def wake(self, live: HpaView, deadline: Deadline) -> str:
        """Before an HPA is given back: start what Trimtab has put to sleep. What was done, in words; empty for nothing."""
        if ASLEEP not in live.annotations:
            return ""
        path, after = self._path(live, deadline), max(1, live.spec.min_replicas)
        asleep = parsed(Scale, self._kube.get(path, deadline=deadline)).spec.replicas == 0
        return f"woken with {after} replicas" if asleep and self._start(live, path, after, deadline) else ""

    def _stop(self, live: HpaView, path: str, deadline: Deadline) -> None:
        self._mark(live, deadline.clock.now().strftime("%Y-%m-%dT%H:%M:%SZ"), deadline)
        try:
            self._scale(path, 0, deadline, force=True)
        except (Conflict, Denied, NotFound, Rejected):  # what had no answer may have been done
            self._mark(live, None, deadline)
            raise

    def _start(self, live: HpaView, path: str, replicas: int, deadline: Deadline) -> bool:
        """Whether the 0 was Trimtab's own, so that it is back."""
        ours = self._is_ours(path, deadline)
        if ours:
            self._scale(path, replicas, deadline, force=True)  # a manager that re-applied the 0 would conflict
        self._mark(live, None, deadline)
        return ours

    def _is_ours(self, path: str, deadline: Deadline) -> bool:
        """Whether Trimtab has changed the replicas last, by the API server's own record. Of kinds that are not its own it keeps none: the mark counts."""
        if not path.startswith(BUILT_IN):
            return True
        try:
            self._scale(path, 1, deadline, manager=WITNESS)
        except FieldConflict as error:
            # A tool that re-applies the 0 becomes a second manager. Only changing the count removes Trimtab.
            return FIELD_MANAGER in error.managers
        except Rejected:  # a webhook there takes no questions: the mark is what is known
            return True
        return False

    def _scale(
        self, path: str, replicas: int, deadline: Deadline, *, force: bool = False, manager: str = FIELD_MANAGER
    ) -> None:
        """The witness only asks. Server-side apply of replicas works for the API server's own kinds only."""
        if not path.startswith(BUILT_IN):
            query = {"fieldManager": FIELD_MANAGER}
            self._kube.merge(path, {"spec": {"replicas": replicas}}, query=query, deadline=deadline)
            return
        named = {"name": path.split("/")[-2]}
        body = {"apiVersion": "autoscaling/v1", "kind": "Scale", "metadata": named, "spec": {"replicas": replicas}}
        asks = manager == WITNESS
        self._kube.apply(path, body, force=force, field_manager=manager, dry_run=asks, deadline=deadline)

    def _path(self, live: HpaView, deadline: Deadline) -> str:
        """The scale subresource of what the HPA scales, which the API server names in its own way."""
        api, kind = live.spec.target_api, live.spec.target_kind
        served = parsed(
            ApiResources, self._kube.get(f"/api{'' if api == 'v1' else 's'}/{api}", deadline=deadline)
        ).resources
        plural = next((r.name for r in served if r.kind == kind and "/" not in r.name), kind)
        return f"{path_of(api, plural, live.namespace, live.spec.target_name)}/scale"

    def _mark(self, live: HpaView, since: str | None, deadline: Deadline) -> None:
        """Put the mark on the HPA; None takes away whichever is there."""
        body = {"metadata": {"annotations": {ASLEEP: since}}}
        path = path_of(HPA.api, HPA.plural, live.namespace, live.name)
        self._kube.merge(path, body, query={"fieldManager": FIELD_MANAGER}, deadline=deadline)
