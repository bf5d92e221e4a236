"""Sharding: several controller replicas hold the Lease together, and each handles a part of the policies.

They need no more RBAC than a single leader, and never write beside one: a replica without `--shares` either sees a
Lease that is held, or holds it while these wait. The first replica to notice an expired one removes it from the table.
"""

import random
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, partial
from typing import Any

from trimtab_common.deadline import Deadline
from trimtab_common.errors import Conflict, DependencyError, NotFound
from trimtab_controller.election.lease import API, LeaseLeader, first_epoch
from trimtab_controller.election.shard_table import ShardTable
from trimtab_controller.model.fence import Fence

ANNOTATION = "trimtab/shares"
HOLDER = "shared by "
"""The prefix of a shared Lease's holderIdentity."""
CONFLICT_BACKOFF_SECONDS = 0.1


@dataclass(frozen=True, slots=True)
class _Membership:
    """The table as last written by the election thread. This replica joined in epoch `since`, and may write `until`
    then.
    """

    shares: ShardTable
    since: int
    until: float


@dataclass(frozen=True, slots=True)
class _Assignment:
    """The assignment of policies that the ticks currently use."""

    shares: ShardTable
    since: int
    owner: Callable[[str], str]
    leads: Callable[[str], bool]


class ShardingLeader(LeaseLeader):
    """A leader for one shard of the policies.

    Args:
        changed: called when the assignment of policies may have changed.
    """

    def __init__(self, *args: Any, changed: Callable[[], None], **options: Any) -> None:
        super().__init__(*args, **options)
        self._changed = changed
        self._answered = self._clock.event()
        self._seat: _Membership | None = None
        self._taken: _Assignment | None = None
        self._groups: Mapping[str, str] = {}
        self._beats: dict[str, tuple[tuple[int, int], float]] = {}
        """Replica -> its last sign of life, and since when we see it."""

    def start(self) -> None:
        """Start competing in the background, and wait for the first result, so that no tick handles another's shard."""
        super().start()
        self._answered.wait(self._timing.renew / 2.5)

    def share(self, policies: Iterable[str], groups: Mapping[str, str] | None = None) -> Mapping[str, str]:
        """Return which replica handles each policy; an empty name means this one. Shards change hands only in this
        call.
        """
        self._groups = groups or {}
        seat, taken = self._seat, self._taken
        if seat is None:
            self._taken = None
            return super().share(policies)
        if taken is None or (taken.shares, taken.since) != (seat.shares, seat.since):
            leads = cache(lambda policy: seat.shares.leader(policy) == self._identity)
            taken = self._taken = _Assignment(seat.shares, seat.since, cache(seat.shares.owner), leads)
        owners = {policy: taken.owner(self._shard_key(policy)) for policy in policies}
        if self._identity not in owners.values():  # more replicas than policies: it stands by
            return super().share(owners)
        return {policy: "" if owner == self._identity else _replica_name(owner) for policy, owner in owners.items()}

    def is_leader(self) -> bool:
        """Return whether this replica currently holds a shard."""
        return self.fence() is not None

    def fence(self) -> Fence | None:
        """Return the fencing token for this replica's shard, or None if it has none."""
        taken = self._taken
        if taken is None or not self._holds(taken):
            return None
        return Fence(taken.shares.epoch, partial(self._holds, taken), lambda key: taken.leads(self._shard_key(key)))

    def status(self) -> str:
        """Describe which replicas share the policies, in one line for logs and `trimtab status`."""
        seat = self._seat
        if self._wake.is_set() or seat is None or self._clock.monotonic() >= seat.until:
            return super().status()
        others = ", ".join(_replica_name(name) for name in seat.shares.rows if name != self._identity)
        return f"shares the policies with {others or 'nobody yet'}, epoch {seat.shares.epoch}"

    def _shard_key(self, policy: str) -> str:
        """Return what is hashed to assign a policy: its group's name if it has one, and otherwise its own."""
        return self._groups.get(policy, policy)

    def _holds(self, taken: _Assignment) -> bool:
        """Return whether an assignment is still valid: this replica has renewed in time, and has not rejoined since."""
        seat, now = self._seat, self._taken
        if self._wake.is_set() or seat is None or now is None or now.shares.epoch != taken.shares.epoch:
            return False
        return seat.since == taken.since and self._clock.monotonic() < seat.until

    def _compete(self) -> None:
        """Renew this replica's row in the shard table, and notify the ticks if the table has changed."""
        before = self._seat
        self._seat = self._retry_on_conflict(self._renew)
        self._answered.set()
        if self._seat is not None and (before is None or before.shares != self._seat.shares):
            self._changed()

    def _release(self) -> None:
        """Leave the table, so that the others take over at once."""
        if self._seat is not None:
            with suppress(DependencyError):  # they see soon that it is silent
                self._retry_on_conflict(self._leave)

    def _retry_on_conflict(self, write: Callable[[Deadline], _Membership | None]) -> _Membership | None:
        """Call `write` until it succeeds without a conflict, or its deadline has passed."""
        deadline = Deadline.after(self._timing.renew / 2.5, self._clock)
        while True:
            try:
                return write(deadline)
            except Conflict:
                if deadline.expired():
                    raise
                self._wake.wait(random.uniform(0.0, CONFLICT_BACKOFF_SECONDS))  # noqa: S311 - spreads replicas, no secret

    def _renew(self, deadline: Deadline) -> _Membership | None:
        """Renew this replica's row, and remove expired ones. Return None while a replica without `--shares` leads."""
        asked_at, seat, taken = self._clock.monotonic(), self._seat, self._taken
        lease = self._read(deadline)
        holder, shares = (lease.get("spec") or {}).get("holderIdentity") or "", _read_shard_table(lease)
        if shares is None and holder and not self._expired(lease):
            self._status = f"waits, {holder} leads"
            return None
        if shares is None:  # a deleted Lease is created again, with the replicas that it had
            rows = seat.shares.rows if seat is not None and not lease else {}
            shares = ShardTable(_lease_epoch(lease) if lease else first_epoch(self._clock), rows)
        own = shares.rows.get(self._identity)
        knows = taken.shares.epoch if own is not None and taken is not None and taken.since == own.since else 0
        after = shares.renewed(self._identity, knows, self._find_expired_replicas(shares))
        self._put(lease, after, deadline)
        self._status = "has lost its share, as it could not renew the Lease in time"
        return _Membership(after, after.rows[self._identity].since, asked_at + self._timing.renew)

    def _leave(self, deadline: Deadline) -> None:
        """Remove this replica's row from the shard table in the Lease."""
        lease = self._read(deadline)
        shares = _read_shard_table(lease)
        if shares is not None and self._identity in shares.rows:
            self._put(lease, shares.without(self._identity), deadline)

    def _find_expired_replicas(self, shares: ShardTable) -> set[str]:
        """Return the replicas whose heartbeat has not changed for a whole lease duration, by this replica's clock."""
        now, beats = self._clock.monotonic(), {name: (row.since, row.beat) for name, row in shares.rows.items()}
        known = {name: seen for name, seen in self._beats.items() if seen[0] == beats.get(name)}
        self._beats = {name: known.get(name, (beat, now)) for name, beat in beats.items() if name != self._identity}
        return {name for name, (_, since) in self._beats.items() if now - since >= self._timing.lease}

    def _read(self, deadline: Deadline) -> dict[str, Any]:
        """Return the Lease, or an empty dict if it does not exist."""
        try:
            return self._kube.get(self._path, deadline=deadline)
        except NotFound:
            return {}

    def _put(self, lease: dict[str, Any], shares: ShardTable, deadline: Deadline) -> None:
        """Write the shard table into the Lease, creating the Lease if necessary. A concurrent write raises
        `Conflict`.
        """
        spec = {**(lease.get("spec") or {}), **self._spec(shares.epoch)}
        spec["holderIdentity"] = HOLDER + ", ".join(map(_replica_name, shares.rows)) if shares.rows else ""
        if shares.epoch != _lease_epoch(lease):
            spec["acquireTime"] = spec["renewTime"]
        metadata: dict[str, Any] = {**(lease.get("metadata") or self._metadata)}
        metadata["annotations"] = {**(metadata.get("annotations") or {}), ANNOTATION: str(shares)}
        body = {"apiVersion": API, "kind": "Lease", "metadata": metadata, "spec": spec}
        if lease:
            self._kube.replace(self._path, body, deadline=deadline)
        else:
            self._kube.create(self._collection, body, deadline=deadline)


def _lease_epoch(lease: Mapping[str, Any]) -> int:
    """Return a Lease's epoch, which is its `leaseTransitions`."""
    return int((lease.get("spec") or {}).get("leaseTransitions") or 0)


def _read_shard_table(lease: Mapping[str, Any]) -> ShardTable | None:
    """Return the Lease's shard table, or None if the Lease is free or held by a single leader."""
    if not ((lease.get("spec") or {}).get("holderIdentity") or "").startswith(HOLDER):
        return None
    annotations = lease["metadata"].get("annotations") or {}
    return ShardTable.read(_lease_epoch(lease), annotations.get(ANNOTATION, ""))


def _replica_name(identity: str) -> str:
    """Return the pod name in an identity, without the process id and start time."""
    return identity.rsplit("_", 2)[0]
