"""Restore bounds between two ticks, as soon as another manager lowers them below the need or exceeds a GPU grant."""

import threading
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import astuple, dataclass, field
from functools import partial
from math import inf

from structlog.typing import FilteringBoundLogger

from trimtab._clock import Clock
from trimtab._outage_log import Outage
from trimtab._project import DOCS
from trimtab_common.deadline import Deadline
from trimtab_common.errors import DependencyError, Rejected
from trimtab_common.kubernetes.client import SYSTEM, KubeApi
from trimtab_common.kubernetes.watch import WatchEvent
from trimtab_common.policy.scaling_section import Scaling
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.scaler_kinds import BOUNDS, ScalerKind
from trimtab_controller.act.events import RESTORED, EventRecorder
from trimtab_controller.act.hpa import HpaWriter, Written
from trimtab_controller.clients.change_feed import ChangeFeed
from trimtab_controller.hpa_documents.ownership import restricted_to, taken_by
from trimtab_controller.hpa_documents.parse import field_values, parse_autoscaler
from trimtab_controller.hpa_documents.restore import restore_reason, restored_spec, within_grant
from trimtab_controller.model.fence import Fence
from trimtab_controller.model.outcome import Outcome, Result
from trimtab_controller.model.plan import BoundsGuard, HpaWrite
from trimtab_controller.model.snapshot import HpaView, known
from trimtab_controller.model.tick import PolicyTick, TickReport

ACTUATOR = "restore"
WRITE_SECONDS = 5.0
QUICK_REVERT_SECONDS = 2.0
"""A bound that is lowered again this soon after a restore suggests a controller, not another deployment."""
MOST_QUICK_RESTORES = 25
"""Restores in a row that are answered so quickly, before throttling starts. It is above any burst of deployments."""
THROTTLED_SECONDS = 10.0
"""The time between two restores after that, and after a failed write."""
POLL_SECONDS = 1.0
MOST_POLLS_PER_SECOND = 5.0
"""Over all namespaces. With more of them each is polled less often, to spare the API server."""


@dataclass(slots=True)
class _Guarded:
    """One HPA or ScaledObject that is protected, with its throttling state."""

    policy: str
    scaling: Scaling
    guard: BoundsGuard
    workload: tuple[str, str]
    grant: int | None = None
    """The maxReplicas that a GPU pool allows; None outside a pool."""
    restored_at: float = -inf
    quick_restores: int = 0
    is_waiting: bool = False
    """Whether a delayed restore is scheduled."""
    outage: Outage = field(default_factory=Outage)
    lock: threading.Lock = field(default_factory=threading.Lock)


def _grant(tick: PolicyTick, hpa: HpaView) -> int:
    """Return the maxReplicas that a tick has left a GPU pool's member with."""
    return (hpa.spec if tick.plan.hpa is None else tick.plan.hpa.after).max_replicas


def _capped(guard: BoundsGuard, grant: int) -> BoundsGuard:
    """Return a guard that restores neither bound above a GPU pool's grant."""
    return BoundsGuard(*(min(bound, grant) for bound in astuple(guard)))


class BoundsWatch:
    """Watches the objects that this replica steers, and restores the bounds that the last tick asked to protect.

    Args:
        fence: returns the current right to act.
        record: counts outcomes in the metrics.
    """

    def __init__(
        self,
        kube: KubeApi,
        *,
        identity: str,
        installation: str,
        fence: Callable[[], Fence | None],
        record: Callable[[Iterable[Outcome]], None],
        log: FilteringBoundLogger,
        clock: Clock,
    ) -> None:
        self._kube = kube
        self._writer = HpaWriter(kube, installation=installation, clock=clock)
        self._events = EventRecorder(kube, identity, clock)
        self._events_lock = threading.Lock()
        self._fence = fence
        self._record = record
        self._log = log
        self._clock = clock
        self._guarded: dict[tuple[ScalerKind, str, str], _Guarded] = {}
        """By kind, namespace and name. Only the tick's thread changes it."""
        self._keys: dict[str, tuple[ScalerKind, str, str]] = {}
        """By policy."""
        self._feeds: dict[tuple[ScalerKind, str], ChangeFeed] = {}

    def update(self, policies: Sequence[LoadPolicy], report: TickReport) -> None:
        """Take over the guards of a finished tick."""
        scalings = {policy.key: policy.spec.scaling for policy in policies}
        for tick in report.parts():
            scaling = scalings[tick.plan.policy]
            if scaling is None or not tick.applied:
                self._drop(tick.plan.policy)
            else:
                self._update_one(scaling, tick)
        self._sync_feeds()

    def retain_only(self, kept: Collection[str]) -> None:
        """Stop protecting the objects of all other policies."""
        for policy in self._keys.keys() - set(kept):
            self._drop(policy)
        self._writer.retain_only(kept)
        self._sync_feeds()

    def _update_one(self, scaling: Scaling, tick: PolicyTick) -> None:
        """Store, replace or drop one policy's guard according to its latest tick."""
        plan = tick.plan
        hpa = known(tick.service.hpa)
        is_unwritten = any(o.actuator == "hpa" and o.result in {Result.REFUSED, Result.FAILED} for o in tick.outcomes)
        if hpa is None or known(tick.service.scale) is None or is_unwritten:
            return  # the previous guard stays: it is the last one that is known to be right
        key = (hpa.scaler, hpa.namespace, hpa.name)
        if plan.guard is None or self._keys.get(plan.policy) != key:
            self._drop(plan.policy)
        if plan.guard is None:
            return
        workload = (hpa.spec.target_kind, hpa.spec.target_name)
        guarded = self._guarded.setdefault(key, _Guarded(plan.policy, scaling, plan.guard, workload))
        guarded.policy = plan.policy
        guarded.scaling = scaling
        guarded.grant = _grant(tick, hpa) if scaling.gpuPool else None
        guarded.guard = plan.guard if guarded.grant is None else _capped(plan.guard, guarded.grant)
        guarded.workload = workload
        self._keys[plan.policy] = key

    def _drop(self, policy: str) -> None:
        """Stop protecting a policy's object, unless another policy has taken it over."""
        key = self._keys.pop(policy, None)
        if key is not None and key not in self._keys.values():  # a renamed policy may protect it by now
            del self._guarded[key]

    def _sync_feeds(self) -> None:
        """Start a feed for each kind and namespace with a protected object, and stop the other feeds."""
        collections = {(scaler, namespace) for scaler, namespace, _ in self._guarded}
        for collection in self._feeds.keys() - collections:
            self._feeds.pop(collection).stop()
        for scaler, namespace in collections - self._feeds.keys():
            self._feeds[scaler, namespace] = ChangeFeed(
                self._kube,
                scaler.api,
                scaler.plural,
                namespace,
                callback=partial(self._on_change, scaler),
                consequence="a lowered minReplicas is restored later",
                poll_seconds=self._poll_seconds,
                log=self._log,
                clock=self._clock,
            )

    def _poll_seconds(self) -> float:
        """Return the polling interval, which grows with the number of feeds that cannot watch."""
        polling = sum(feed.is_polling for feed in tuple(self._feeds.values()))
        return max(POLL_SECONDS, polling / MOST_POLLS_PER_SECOND)

    def _on_change(self, scaler: ScalerKind, event: WatchEvent) -> None:
        """Restore a changed object's bounds if they are below its guard, or delay that while it is throttled."""
        if event.is_deleted:
            return
        try:
            live = parse_autoscaler(event.object)
        except Rejected:
            return  # the tick reports an object that cannot be read
        key = (scaler, live.namespace, live.name)
        guarded = self._guarded.get(key)
        if guarded is None or self._restoring_write(guarded, live) is None:
            return
        with guarded.lock:
            if guarded.is_waiting:
                return
            since_restore = self._clock.monotonic() - guarded.restored_at
            if since_restore >= QUICK_REVERT_SECONDS:
                guarded.quick_restores = 0
            if guarded.quick_restores < MOST_QUICK_RESTORES:
                self._restore(key, guarded)
            else:
                self._restore_later(key, guarded)

    def _restoring_write(self, guarded: _Guarded, live: HpaView) -> HpaWrite | None:
        """Return the write that restores the object's bounds, or None if it needs none."""
        if (live.spec.target_kind, live.spec.target_name) != guarded.workload:
            return None
        live = restricted_to(live, guarded.scaling.handed_over, inherits_minimum=guarded.scaling.inherits_minimum)
        after = restored_spec(guarded.guard, live, self._clock.time())
        if guarded.grant is not None:
            after = within_grant(after, guarded.grant, live, self._clock.time())
        restored = [bound for bound in BOUNDS if field_values(after)[bound] != field_values(live.spec)[bound]]
        if not restored:
            return None
        reason = str(restore_reason(live, restored[0]))
        if after.max_replicas < live.spec.max_replicas:
            manager = taken_by(live, "maxReplicas")
            reason = f"{manager} raised the maximum above the GPU pool's grant; see {DOCS}/gitops.md#gpu-pools"
        return HpaWrite(live.namespace, live.name, live.spec, after, reason, overrides_holder=True)

    def _restore_later(self, key: tuple[ScalerKind, str, str], guarded: _Guarded) -> None:
        """Schedule a restore after the throttling period, if the object is still protected by then."""

        def restore_if_still_guarded() -> None:
            with guarded.lock:
                guarded.is_waiting = False
                if self._guarded.get(key) is guarded:
                    self._restore(key, guarded)

        guarded.is_waiting = True
        self._clock.call_later(THROTTLED_SECONDS, restore_if_still_guarded)

    def _restore(self, key: tuple[ScalerKind, str, str], guarded: _Guarded) -> None:
        """Restore the bounds from a fresh read. A write that loses a race is retried on the winner's event."""
        fence = self._fence()
        if fence is None or not fence.covers(guarded.policy):
            return
        deadline = Deadline.after(WRITE_SECONDS, self._clock)
        try:
            live = self._writer.read(*key, deadline)
            write = None if live is None else self._restoring_write(guarded, live)
            if write is None:
                guarded.outage.record_success(self._clock.monotonic())
                return
            now = self._clock.time()
            written = self._writer.write(
                write, policy=guarded.policy, scaling=guarded.scaling, at=now, fence=fence, deadline=deadline
            )
        except DependencyError as error:
            if guarded.outage.record_failure(error.message, self._clock.monotonic()):
                self._log.error("bounds not restored", policy=guarded.policy, message=error.message)
            self._record([Outcome(guarded.policy, ACTUATOR, Result.FAILED, error.message, SYSTEM)])
            self._restore_later(key, guarded)
            return
        guarded.outage.record_success(self._clock.monotonic())
        if written.result is Result.DONE:
            guarded.restored_at = self._clock.monotonic()
            guarded.quick_restores += 1
            self._report(guarded, written, deadline)
        self._record([Outcome(guarded.policy, ACTUATOR, written.result, written.detail)])

    def _report(self, guarded: _Guarded, written: Written, deadline: Deadline) -> None:
        """Log a restore as a warning, and post an Event about it."""
        message = written.detail
        if guarded.quick_restores >= MOST_QUICK_RESTORES:
            message = f"every restore is undone at once, so the next one waits {THROTTLED_SECONDS:g} s. {message}"
        self._log.warning("bounds restored", policy=guarded.policy, message=message)
        if written.live is not None:
            with self._events_lock:
                self._record(self._events.record(guarded.policy, written.live, RESTORED, message, deadline, warns=True))
