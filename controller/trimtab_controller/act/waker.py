"""Wake the workloads that are at zero because of Trimtab, once no policy in force would wake them."""

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence

from structlog.typing import FilteringBoundLogger

from trimtab._clock import Clock
from trimtab._outage_log import Outage
from trimtab_common.deadline import Deadline
from trimtab_common.errors import Conflict, Denied, Rejected
from trimtab_common.kubernetes.client import KubeApi
from trimtab_common.policy.schema import LoadPolicy, Mode
from trimtab_common.scaler_kinds import HPA
from trimtab_controller.act.events import HELD, RESCALED, EventRecorder
from trimtab_controller.act.hpa import HpaWriter
from trimtab_controller.act.scale_to_zero import SleepWriter, is_wake_paused
from trimtab_controller.hpa_documents import own_metric, sleep_marks
from trimtab_controller.hpa_documents.parse import policy_of, reference_of
from trimtab_controller.model.fence import Fence
from trimtab_controller.model.sleep_state import SleepRecord
from trimtab_controller.model.snapshot import HpaView
from trimtab_controller.model.state import PolicyState


class Waker:
    """Covers a policy that was switched to `observe` or removed. The restorer decides when to call it."""

    def __init__(self, kube: KubeApi, installation: str, log: FilteringBoundLogger, clock: Clock) -> None:
        self._installation = installation
        self._log = log
        self._clock = clock
        self._sleep = SleepWriter(kube, HpaWriter(kube), installation)
        self._events = EventRecorder(kube, "", clock)
        self._sleeps: dict[str, SleepRecord] = {}
        """By policy. The loop forgets a removed policy before its workload is due to be woken."""
        self._former_policies: dict[str, LoadPolicy] = {}
        self._outages: defaultdict[str, Outage] = defaultdict(Outage)
        self._handled: set[tuple[str, str]] = set()
        """ScaledObjects that were woken once. KEDA may stop them again, and a second wake would start a loop."""

    def remember_sleeps(self, states: Mapping[str, PolicyState]) -> None:
        """Take note of the workloads that the loop knows to be asleep."""
        for key, memory in states.items():
            if memory.replicas.asleep is None:
                self._sleeps.pop(key, None)
            else:
                self._sleeps[key] = memory.replicas.asleep

    def remember_policies(self, policies: Sequence[LoadPolicy]) -> None:
        """Take note of policies that are being replaced: one that only observed has left no annotation."""
        self._former_policies |= {policy.key: policy for policy in policies}

    def reset(self) -> None:
        """Forget what was remembered, once nothing is left to do."""
        self._sleeps.clear()
        self._former_policies.clear()
        self._handled.clear()
        self._outages.clear()

    def wake_all(
        self,
        scalers: Sequence[HpaView],
        policies: Sequence[LoadPolicy],
        stopped: Collection[str],
        fence: Fence,
        deadline: Deadline,
    ) -> bool:
        """Wake every workload that is left at zero, and return whether none remains.

        Args:
            stopped: the keys of policies that have a fault, and so do not count as removed.
        """
        wakes: list[tuple[str, SleepRecord | None, HpaView | None]] = [
            *((record.policy, record, live) for record, live in self._abandoned_sleeps(scalers, policies)),
            *((key, None, live) for live in scalers if (key := self._removed_feeder(live, policies))),
        ]
        done = True
        for key, record, live in wakes:
            if key in stopped or not fence.covers(key):
                continue
            if not fence.valid() or is_wake_paused(live, self._clock.time()):
                done = False
                continue
            try:
                if record is not None:
                    self._wake_recorded(record, live, deadline)
                elif live is not None:
                    self._wake_scaled_object(key, live, deadline)
            except (Conflict, Denied, Rejected) as error:  # one workload's refusal must not block the others
                if self._outages[key].record_failure(error.message, self._clock.monotonic()):
                    self._log.warning("wake failed", policy=key, message=error.message)
                done = False
        return done

    def _abandoned_sleeps(
        self, scalers: Sequence[HpaView], policies: Sequence[LoadPolicy]
    ) -> list[tuple[SleepRecord, HpaView | None]]:
        """Return the sleeps, each with its HPA if there is one, that no enforcing policy would end."""
        hpas = [live for live in scalers if live.scaler == HPA]
        sleeps: list[tuple[SleepRecord, HpaView | None]] = []
        for hpa in hpas:
            marked = sleep_marks.record_of(hpa)
            will_be_given_back = hpa.adopted and not any(steers(policy, hpa) for policy in policies)
            if marked and sleep_marks.installation_of(hpa) == self._installation and not will_be_given_back:
                sleeps.append((marked, hpa))
        for record in self._sleeps.values():
            live = next((hpa for hpa in hpas if sleep_marks.scales(hpa, record)), None)
            if live is None or not (sleep_marks.has_marks(live) or live.foreign_owner):
                sleeps.append((record, live))
        return [(record, live) for record, live in sleeps if not any(_enforces(p, record) for p in policies)]

    def _removed_feeder(self, live: HpaView, policies: Sequence[LoadPolicy]) -> str | None:
        """Return the key of this installation's removed policy whose number the ScaledObject reads, if there is one."""
        if not own_metric.reads_trimtab(live) or (live.namespace, live.name) in self._handled:
            return None
        selected = own_metric.policies_read(live)
        for policy in policies:
            is_read = policy.key in selected if selected else steers(policy, live)
            if is_read and policy.spec.scaling is not None:
                return None
        owner = sleep_marks.installation_of(live)
        if owner is not None:
            return policy_of(live) if owner == self._installation else None
        if self._installation in own_metric.installations_read(live):
            return min(selected, default=None)
        former = self._former_policies.items()
        return next((key for key, policy in former if key in selected or steers(policy, live)), None)

    def _wake_recorded(self, record: SleepRecord, live: HpaView | None, deadline: Deadline) -> None:
        """Wake the workload of a sleep record, then log it and post an Event."""
        if woken := self._sleep.wake_recorded(record, live, deadline):
            message = f"{record.kind} {record.name}: {woken}, as policy {record.policy} no longer scales it"
            self._log.info("woken", policy=record.policy, message=message)
            if live is not None:
                self._events.record(record.policy, live, RESCALED, message, deadline)

    def _wake_scaled_object(self, policy: str, live: HpaView, deadline: Deadline) -> None:
        """Wake a ScaledObject's workload, and warn that its trigger reads the metric of a removed policy."""
        woken = self._sleep.wake_scaled_object(live, deadline)
        self._handled.add((live.namespace, live.name))
        message = f"ScaledObject {live.name}: " + "; ".join(filter(None, (woken, own_metric.REPLACE_TRIGGER)))
        self._log.warning("trigger without a policy", policy=policy, message=message)
        self._events.record(policy, live, HELD, message, deadline, warns=True)


def steers(policy: LoadPolicy, live: HpaView) -> bool:
    """Return whether the policy's `scaleTargetRef` refers to this HPA or ScaledObject."""
    return _target_of(policy) == (live.namespace, *reference_of(live))


def _enforces(policy: LoadPolicy, record: SleepRecord) -> bool:
    """Return whether a policy in `enforce` mode scales the workload of a sleep record."""
    return policy.spec.mode is Mode.ENFORCE and _target_of(policy) == (record.namespace, record.kind, record.name)


def _target_of(policy: LoadPolicy) -> tuple[str, str, str] | None:
    """Return the namespace, kind and name of a policy's `scaleTargetRef`, or None if it has no scaling."""
    scaling = policy.spec.scaling
    if scaling is None:
        return None
    return policy.metadata.namespace, scaling.scaleTargetRef.kind, scaling.scaleTargetRef.name
