"""`trimtab uninstall`: release every autoscaler, and delete a stopped controller's data in Kubernetes and Redis."""

import contextlib
import math
import sys
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from itertools import chain
from typing import Any

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab.contract import InvalidDocument, Keys, parse_ranking, policy_index_key
from trimtab_common.deadline import Deadline
from trimtab_common.errors import ConfigError, Denied, DependencyError, NotFound
from trimtab_common.kubernetes.client import KubeApi, list_or_empty, resource_path
from trimtab_common.policy.load import deserialize_policies
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.scaler_kinds import HPA, KINDS, ScalerKind
from trimtab_common.settings import Settings
from trimtab_common.terminal import print_safe
from trimtab_controller.act.bullmq import OutputWriter
from trimtab_controller.act.hpa import HpaWriter
from trimtab_controller.act.limit_release import LimitRelease, records_key
from trimtab_controller.act.policy_backup import backup_key
from trimtab_controller.act.scale_to_zero import SleepWriter, is_wake_paused
from trimtab_controller.act.waker import steers
from trimtab_controller.clients import state_codec
from trimtab_controller.clients.redis import connect, redis_errors
from trimtab_controller.election import lease
from trimtab_controller.hpa_documents import give_back, own_metric, sleep_marks
from trimtab_controller.hpa_documents.parse import INSTALLATION, parse_autoscaler_list
from trimtab_controller.model.fence import ANY_EPOCH, Fence
from trimtab_controller.model.outcome import Result
from trimtab_controller.model.sleep_state import SleepRecord
from trimtab_controller.model.snapshot import HpaView

TIMEOUT_SECONDS = 120.0
MAX_RELEASE_ATTEMPTS = 50
"""Attempts to release one HPA. A write conflicts whenever the HPA controller has just updated the status."""
RECENT_RANKING_SECONDS = 60.0
"""A ranking newer than this indicates that a controller is still running."""
PAGE_SIZE = 200
"""HPAs or ScaledObjects per API call."""
HOUSEKEEPING_KEYS = {"queues", "counters", "wake", "gateway_slots"}
"""Keys of a queue that hold no request, result or dead letter."""
JOBS = "_jobs"
"""Stands for the policy's name in the keys of a namespace's HTTP jobs that belong to no policy, such as batches."""


def uninstall(
    settings: Settings,
    installation: str,
    *,
    queues: bool,
    keep_bounds: bool = False,
    dry_run: bool = False,
    clock: Clock = SYSTEM_CLOCK,
) -> int:
    """Undo what the Trimtab of namespace `installation` did. Return 1 if something is left, or if nothing was found.

    Args:
        queues: also delete request queues and HTTP jobs that hold something.
        keep_bounds: leave minReplicas and maxReplicas at their current values.
        dry_run: only print what would happen to autoscalers and workloads. The controller may still be running.

    Raises:
        TrimtabError: it still runs, or a system does not answer.
    """
    kube = KubeApi.connect(settings)
    redis = connect(settings)
    deadline = Deadline.after(TIMEOUT_SECONDS, clock)
    found = incomplete = False
    if kube is None:
        print_safe("HPAs and ScaledObjects are skipped: Kubernetes is disabled", sys.stderr)
    else:
        if not dry_run:
            _await_stop(kube, installation, deadline)
        policies, sleeps = _load_stored_state(redis, installation)
        handover = _Handover(kube, installation, policies, sleeps, deadline, keep_bounds=keep_bounds, dry_run=dry_run)
        for done, message in handover.run():
            print_safe(message, None if done else sys.stderr)
            incomplete |= not done
            found = True
    if dry_run:
        print_safe("dry run: nothing was changed" if found else f"no autoscaler of Trimtab in {installation} was found")
        return int(incomplete or not found)
    if kube is not None:
        with contextlib.suppress(NotFound):
            kube.delete(resource_path(lease.API, "leases", installation, lease.NAME), deadline=deadline)
            print_safe(f"{installation}: Lease {lease.NAME}: deleted")
            found = True
    may_run = kube is None
    if deleted := _delete_redis_keys(
        redis, installation, queues=queues, may_run=may_run, keep_state=incomplete, now=clock.time()
    ):
        print_safe(f"Redis: keys deleted: {deleted}")
    elif not found:
        print_safe(f"no Trimtab was found in namespace {installation}", sys.stderr)
        return 1
    _release_limits(settings, redis, installation, deadline)
    return int(incomplete)


def _release_limits(settings: Settings, redis: Any, installation: str, deadline: Deadline) -> None:
    """Raise the limits that a killed controller has left low in BullMQ, and delete their records."""
    with contextlib.closing(OutputWriter(settings, redis)) as outputs:
        outcomes = LimitRelease(redis, outputs, installation).release((), (), Fence(ANY_EPOCH, lambda: True), deadline)
    for outcome in outcomes:
        if outcome.result is Result.DONE:
            print_safe(f"{outcome.policy}: {outcome.detail}")
        elif outcome.result is Result.FAILED:
            remedy = "check the global concurrency of its BullMQ queue by hand"
            print_safe(f"{outcome.policy or installation}: limit not released: {outcome.detail}; {remedy}", sys.stderr)
    with redis_errors():
        redis.unlink(records_key(installation))


def _await_stop(kube: KubeApi, installation: str, deadline: Deadline) -> None:
    """Wait for terminating controller pods to exit; raise `ConfigError` if one still runs or holds the Lease."""
    query = {"labelSelector": "app.kubernetes.io/name=trimtab"}
    while pods := kube.get(resource_path("v1", "pods", installation), query=query, deadline=deadline)["items"]:
        running = [pod["metadata"]["name"] for pod in pods if not pod["metadata"].get("deletionTimestamp")]
        if running:
            raise ConfigError(f"Trimtab still runs in {installation} ({running[0]}): first `kubectl delete -k FOLDER`")
        deadline.clock.sleep(1.0)
    with contextlib.suppress(NotFound):  # a controller outside the cluster has a Lease but no pod
        lease_spec = (
            kube.get(resource_path(lease.API, "leases", installation, lease.NAME), deadline=deadline).get("spec") or {}
        )
        if lease_spec.get("holderIdentity") and lease_spec.get("renewTime"):
            seconds_since_renewal = deadline.clock.time() - datetime.fromisoformat(lease_spec["renewTime"]).timestamp()
            if seconds_since_renewal < (lease_spec.get("leaseDurationSeconds") or 0):
                raise ConfigError(
                    f"Trimtab still runs: {lease_spec['holderIdentity']} holds the Lease {lease.NAME}. Stop it first"
                )


def _scalers(kube: KubeApi, scaler: ScalerKind, installation: str, deadline: Deadline) -> Iterator[HpaView]:
    """List the objects of one kind in all namespaces, or in the installation's own if RBAC allows no more."""
    path = f"/apis/{scaler.api}/{scaler.plural}"
    query = {"limit": str(PAGE_SIZE)}
    try:
        list_or_empty(kube, path, query={"limit": "1"}, deadline=deadline)
    except Denied:
        where = f"{scaler.word}s outside namespace {installation}"
        print_safe(f"{where} are skipped: this account may not list them", sys.stderr)
        path = resource_path(scaler.api, scaler.plural, installation)
    while True:
        page = list_or_empty(kube, path, query=query, deadline=deadline)
        # KEDA copies annotations to the HPAs that it owns.
        yield from (live for live in parse_autoscaler_list(page, scaler) if live and live.foreign_owner is None)
        if not page["metadata"].get("continue"):
            return
        query["continue"] = page["metadata"]["continue"]


def _load_stored_state(redis: Any, installation: str) -> tuple[list[LoadPolicy], list[SleepRecord]]:
    """Return the installation's last policies and its sleeping workloads, for objects without annotations."""
    try:
        with redis_errors():
            policies = [item.policy for item in deserialize_policies(redis.get(backup_key(installation)) or "")]
            states = [state_codec.decode_state(redis.get(Keys(p.key).state) or "", p.key, math.inf) for p in policies]
    except DependencyError:  # autoscalers are given back all the same, and deleting the keys reports the failure
        return [], []
    return policies, [memory.replicas.asleep for memory in states if memory and memory.replicas.asleep]


@dataclass
class _Handover:
    """The step that wakes an installation's workloads and releases its autoscalers, yielding (succeeded, message)."""

    kube: KubeApi
    installation: str
    policies: Sequence[LoadPolicy]
    sleeps: Sequence[SleepRecord]
    deadline: Deadline
    keep_bounds: bool
    dry_run: bool

    def __post_init__(self) -> None:
        """Create the writers for autoscalers and for workloads that were scaled to zero."""
        self._hpas = HpaWriter(self.kube)
        self._sleep = SleepWriter(self.kube, self._hpas, self.installation)

    def run(self) -> Iterator[tuple[bool, str]]:
        """Handle each autoscaler, then each sleeping workload whose HPA was deleted."""
        without_hpa = list(self.sleeps)
        for live in chain(*(_scalers(self.kube, kind, self.installation, self.deadline) for kind in KINDS.values())):
            without_hpa = [record for record in without_hpa if not sleep_marks.scales(live, record)]
            yield from self._hand_over(live)
        for record in without_hpa:
            if woken := self._sleep.wake_recorded(record, None, self.deadline, dry_run=self.dry_run):
                yield True, f"{record.namespace}: {record.kind} {record.name}: {woken}"

    def _hand_over(self, live: HpaView) -> Iterator[tuple[bool, str]]:
        """Wake one autoscaler's workload if it was scaled to zero, then release the autoscaler; yield each outcome."""
        owner = sleep_marks.installation_of(live)
        if owner not in {None, self.installation}:
            return
        subject = f"{live.namespace}: {live.scaler.word} {live.name}"
        record = self._sleep_record(live, is_ours=owner is not None)
        has_our_trigger = own_metric.reads_trimtab(live) and (owner is not None or self._feeds(live))
        woken = ""
        if record is not None and is_wake_paused(live, self.deadline.clock.time()):
            yield (
                False,
                f"{subject}: it is paused, so its workload stays asleep. End the pause, then run this command again",
            )
            return
        if record is not None:
            woken = self._sleep.wake_recorded(record, live, self.deadline, dry_run=self.dry_run)
        elif has_our_trigger:
            woken = self._sleep.wake_scaled_object(live, self.deadline, dry_run=self.dry_run)
        if woken:
            yield True, f"{subject}: {woken}, as it could not wake by itself after this"
        if has_our_trigger:
            yield True, f"{subject}: {own_metric.REPLACE_TRIGGER}"
        if INSTALLATION in live.annotations:
            yield self._give_back(live, subject, was_woken=bool(woken))
        elif owner is not None and live.scaler == HPA and not self.dry_run:
            self._sleep.remove_marks(live, self.deadline)

    def _sleep_record(self, live: HpaView, *, is_ours: bool) -> SleepRecord | None:
        """Return the scale-to-zero record of an HPA's workload, from its annotations or from Redis; None if it has
        none.
        """
        if live.scaler != HPA:
            return None
        if sleep_marks.has_marks(live):
            return sleep_marks.record_of(live) if is_ours else None
        return next((record for record in self.sleeps if sleep_marks.scales(live, record)), None)

    def _feeds(self, live: HpaView) -> bool:
        """Return whether this installation feeds the trigger of a ScaledObject that it never annotated."""
        addressed = own_metric.installations_read(live)
        if self.installation in addressed:
            return True
        selected = own_metric.policies_read(live)
        if self.policies:
            return any(policy.key in selected or steers(policy, live) for policy in self.policies)
        return not addressed and live.namespace == self.installation  # Redis has lost the policies

    def _give_back(self, live: HpaView, subject: str, *, was_woken: bool) -> tuple[bool, str]:
        """Restore an autoscaler's original settings, or delete it if Trimtab created it; return (succeeded,
        message).
        """
        namespace = live.namespace
        name = live.name
        scaler = live.scaler
        if live.created and live.holder is None:
            if not self.dry_run:
                self.kube.delete(resource_path(scaler.api, scaler.plural, namespace, name), deadline=self.deadline)
            return True, f"{subject}: deleted, as Trimtab had created it; its workload keeps its replicas"
        for _ in range(MAX_RELEASE_ATTEMPTS):
            current = self._hpas.read(scaler, namespace, name, self.deadline)
            if current is None:
                return True, f"{subject}: it was deleted in the meantime"
            if self.keep_bounds:
                current = give_back.keeping_bounds(current)
            now = self.deadline.clock.time()
            if self.dry_run:
                obstacle = None if was_woken else give_back.obstacle_to_giving_back(current, now)
                return obstacle is None, f"{subject}: {obstacle or give_back.restore_patch(current)[1]}"
            written = self._hpas.give_back(current, at=now, renamed=False, deadline=self.deadline)
            if written.result is Result.DONE:
                return True, f"{namespace}: {written.detail}"
            if was_woken:  # the HPA updates its status every 15 s
                self.deadline.clock.sleep(1.0)
        return False, f"{namespace}: {written.detail}. Then run this command again"


def _delete_redis_keys(
    redis: Any, installation: str, *, queues: bool, may_run: bool, keep_state: bool, now: float
) -> int:
    """Delete the Redis keys of this installation's policies, and return how many were deleted.

    Other installations' keys are kept, and so are non-empty queues unless `queues` is set.

    Args:
        keep_state: keep the policies and their state, which the next run needs to finish what this one could not.
    """
    own = backup_key(installation)
    parts = defaultdict[str, list[str]](list)
    deleted = 0
    with redis_errors():
        others = [redis.get(key) for key in redis.scan_iter("trimtab:policies:*") if key != own]
        other_installations_policies = {item.policy.key for text in others for item in deserialize_policies(text or "")}
        keys = set(redis.scan_iter("trimtab:{*}:*", count=1000))
        for key in keys:
            policy, _, part = key.removeprefix("trimtab:{").partition("}:")
            if keep_state and part == "state":
                continue
            # Only a controller writes these two: a queue may be used without one.
            if policy not in other_installations_policies and not keys.isdisjoint(
                (Keys(policy).fence, Keys(policy).state)
            ):
                _, of_queue, name = part.partition("queue:")
                parts[Keys(policy).queue(name.partition(":")[0]).prefix if of_queue else ""].append(key)
        own_keys = (key for names in parts.values() for key in names)
        namespaces = {installation, *(key.removeprefix("trimtab:{").partition("/")[0] for key in own_keys)}
        parts |= _job_keys(keys, namespaces - {policy.partition("/")[0] for policy in other_installations_policies})
        rankings = [redis.get(key) for key in parts.get("", ()) if may_run and key.endswith("}:ranking")]
    _require_no_recent_ranking(rankings, now)
    with redis_errors():
        for queue, names in parts.items():
            if queue and not queues and {key.rpartition(":")[2] for key in names} - HOUSEKEEPING_KEYS:
                print_safe(f"Redis: {queue} holds requests or results, and stays; --queues deletes it too")
            else:
                deleted += redis.unlink(*names)
        deleted += _clear_policy_indexes(redis, keys, other_installations_policies)
        return deleted if keep_state else deleted + int(redis.unlink(own))


def _job_keys(keys: Collection[str], namespaces: Collection[str]) -> dict[str, list[str]]:
    """Return the keys of these namespaces' HTTP jobs by their prefix. Like a queue's, they stay or go together."""
    prefixes = (f"trimtab:{{{namespace}/{JOBS}}}" for namespace in sorted(namespaces))
    groups = {prefix: [key for key in keys if key.startswith(f"{prefix}:")] for prefix in prefixes}
    return {prefix: names for prefix, names in groups.items() if names}


def _clear_policy_indexes(redis: Any, keys: Collection[str], kept_policies: Collection[str]) -> int:
    """Remove all but `kept_policies` from the policy indexes among `keys`, and return how many indexes are gone."""
    kept_namespaces = {policy.partition("/")[0] for policy in kept_policies}
    deleted = 0
    for key in keys:
        namespace = key.removeprefix("trimtab:{").partition("}:")[0]
        if key != policy_index_key(namespace):
            continue
        if namespace not in kept_namespaces:
            deleted += redis.unlink(key)
        elif names := [name for name in redis.zrange(key, 0, -1) if f"{namespace}/{name}" not in kept_policies]:
            redis.zrem(key, *names)
            deleted += not redis.exists(key)
    return deleted


def _require_no_recent_ranking(rankings: Sequence[Any], now: float) -> None:
    """Raise `ConfigError` if a ranking was published in the last minute, since a controller must still be running."""
    for text in rankings:
        with contextlib.suppress(InvalidDocument):
            ranking = parse_ranking(str(text))
            if now - ranking.published_at < RECENT_RANKING_SECONDS:
                raise ConfigError(
                    f"Trimtab still runs: it has just published weights for {ranking.policy}. Stop it, "
                    "and wait a minute"
                )
