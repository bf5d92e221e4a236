"""Several replicas that act, each on its share of the policies. They hold the Lease `trimtab-controller` together.

So they need no more rights than one leader, and never act beside one: a replica that knows no shares, of an earlier release or without the
setting, sees a Lease that another one holds, or holds it itself while these wait. The first replica that notices a silent one takes it out
of the table, and only the policies of that one move.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, partial
from typing import Any

from trimtab_controller.clients.deadline import Deadline
from trimtab_controller.election.lease import API, LeaseLeader, first_epoch
from trimtab_controller.election.shard_table import Shares
from trimtab_controller.errors import Conflict, DependencyError, NotFound
from trimtab_controller.model.fence import Fence

ANNOTATION = "trimtab/shares"
HOLDER = "shared by "
"""What the holder of a shared Lease begins with."""
OVERTAKEN_SECONDS = 0.1


@dataclass(frozen=True, slots=True)
class _Seat:
    """What the elector's thread has last written: this replica came with the epoch `since`, and may act until then."""

    shares: Shares
    since: int
    until: float


@dataclass(frozen=True, slots=True)
class _Taken:
    """What the ticks go by."""

    shares: Shares
    since: int
    owner: Callable[[str], str]
    leads: Callable[[str], bool]


class SharingLeader(LeaseLeader):
    """A Leader of its share.

    Args:
        changed: called when `share` may give another answer.
    """

    def __init__(self, *args: Any, changed: Callable[[], None], **options: Any) -> None:
        super().__init__(*args, **options)
        self._changed = changed
        self._answered = self._clock.event()
        self._seat: _Seat | None = None
        self._taken: _Taken | None = None
        self._beats: dict[str, tuple[tuple[int, int], float]] = {}
        """Replica -> its last sign of life, and since when we see it."""

    def start(self) -> None:
        """Begin to compete, in the background. Waits for the first answer, so that no tick looks after the share of others."""
        super().start()
        self._answered.wait(self._timing.renew / 2.5)

    def share(self, policies: Iterable[str]) -> Mapping[str, str]:
        """Which replica looks after each of these policies; empty for this one. What is lost or won changes hands here, between two ticks."""
        seat, taken = self._seat, self._taken
        if seat is None:
            self._taken = None
            return super().share(policies)
        if taken is None or (taken.shares, taken.since) != (seat.shares, seat.since):
            leads = cache(lambda policy: seat.shares.leader(policy) == self._identity)
            taken = self._taken = _Taken(seat.shares, seat.since, cache(seat.shares.owner), leads)
        owners = {policy: taken.owner(policy) for policy in policies}
        if self._identity not in owners.values():  # more replicas than policies: it stands by
            return super().share(owners)
        return {policy: "" if owner == self._identity else _short(owner) for policy, owner in owners.items()}

    def is_leader(self) -> bool:
        """Whether this replica may act at this instant."""
        return self.fence() is not None

    def fence(self) -> Fence | None:
        """The right to act on its share; None when it has none."""
        taken = self._taken
        if taken is None or not self._holds(taken):
            return None
        return Fence(taken.shares.epoch, partial(self._holds, taken), taken.leads)

    def status(self) -> str:
        """One line for logs and `status`."""
        seat = self._seat
        if self._wake.is_set() or seat is None or self._clock.monotonic() >= seat.until:
            return super().status()
        others = ", ".join(_short(name) for name in seat.shares.rows if name != self._identity)
        return f"shares the policies with {others or 'nobody yet'}, epoch {seat.shares.epoch}"

    def _holds(self, taken: _Taken) -> bool:
        """Whether what was taken up is still this replica's: not if it has fallen silent, or has come anew since."""
        seat, now = self._seat, self._taken
        if self._wake.is_set() or seat is None or now is None or now.shares.epoch != taken.shares.epoch:
            return False
        return seat.since == taken.since and self._clock.monotonic() < seat.until

    def _compete(self) -> None:
        before = self._seat
        self._seat = self._until_done(self._renew)
        self._answered.set()
        if self._seat is not None and (before is None or before.shares != self._seat.shares):
            self._changed()

    def _release(self) -> None:
        """Leave the table, so that the others take over at once."""
        if self._seat is not None:
            with suppress(DependencyError):  # they see soon that it is silent
                self._until_done(self._leave)

    def _until_done(self, write: Callable[[Deadline], _Seat | None]) -> _Seat | None:
        """Replicas write one after the other: who was overtaken begins again."""
        deadline = Deadline.after(self._timing.renew / 2.5, self._clock)
        while True:
            try:
                return write(deadline)
            except Conflict:
                if deadline.expired():
                    raise
                self._wake.wait(random.uniform(0.0, OVERTAKEN_SECONDS))  # noqa: S311 - spreads replicas, no secret

    def _renew(self, deadline: Deadline) -> _Seat | None:
        """Renew our row, and remove the rows of silent replicas. None while a replica without `--shares` leads."""
        asked_at, seat, taken = self._clock.monotonic(), self._seat, self._taken
        lease = self._read(deadline)
        holder, shares = (lease.get("spec") or {}).get("holderIdentity") or "", _shares_of(lease)
        if shares is None and holder and not self._expired(lease):
            self._status = f"waits, {holder} leads"
            return None
        if shares is None:  # a deleted Lease is created again, with the replicas that it had
            rows = seat.shares.rows if seat is not None and not lease else {}
            shares = Shares(_epoch_of(lease) if lease else first_epoch(self._clock), rows)
        own = shares.rows.get(self._identity)
        knows = taken.shares.epoch if own is not None and taken is not None and taken.since == own.since else 0
        after = shares.renewed(self._identity, knows, self._silent(shares))
        self._put(lease, after, deadline)
        self._status = "has lost its share, as it could not renew the Lease in time"
        return _Seat(after, after.rows[self._identity].since, asked_at + self._timing.renew)

    def _leave(self, deadline: Deadline) -> None:
        lease = self._read(deadline)
        shares = _shares_of(lease)
        if shares is not None and self._identity in shares.rows:
            self._put(lease, shares.without(self._identity), deadline)

    def _silent(self, shares: Shares) -> set[str]:
        """The replicas without a sign of life for a whole lease, by our own clock."""
        now, beats = self._clock.monotonic(), {name: (row.since, row.beat) for name, row in shares.rows.items()}
        known = {name: seen for name, seen in self._beats.items() if seen[0] == beats.get(name)}
        self._beats = {name: known.get(name, (beat, now)) for name, beat in beats.items() if name != self._identity}
        return {name for name, (_, since) in self._beats.items() if now - since >= self._timing.lease}

    def _read(self, deadline: Deadline) -> dict[str, Any]:
        """The Lease; empty when there is none."""
        try:
            return self._kube.get(self._path, deadline=deadline)
        except NotFound:
            return {}

    def _put(self, lease: dict[str, Any], shares: Shares, deadline: Deadline) -> None:
        """Of two that try, the server takes one."""
        spec = {**(lease.get("spec") or {}), **self._spec(shares.epoch)}
        spec["holderIdentity"] = HOLDER + ", ".join(map(_short, shares.rows)) if shares.rows else ""
        if shares.epoch != _epoch_of(lease):
            spec["acquireTime"] = spec["renewTime"]
        metadata: dict[str, Any] = {**(lease.get("metadata") or self._metadata)}
        metadata["annotations"] = {**(metadata.get("annotations") or {}), ANNOTATION: str(shares)}
        body = {"apiVersion": API, "kind": "Lease", "metadata": metadata, "spec": spec}
        if lease:
            self._kube.replace(self._path, body, deadline=deadline)
        else:
            self._kube.create(self._collection, body, deadline=deadline)


def _epoch_of(lease: Mapping[str, Any]) -> int:
    return int((lease.get("spec") or {}).get("leaseTransitions") or 0)


def _shares_of(lease: Mapping[str, Any]) -> Shares | None:
    """The table; None when the Lease is free, or held by a replica without `--shares`, beside an old table."""
    if not ((lease.get("spec") or {}).get("holderIdentity") or "").startswith(HOLDER):
        return None
    annotations = lease["metadata"].get("annotations") or {}
    return Shares.read(_epoch_of(lease), annotations.get(ANNOTATION, ""))


def _short(identity: str) -> str:
    """The replica's name, without what tells it from an earlier process of that name."""
    return identity.rsplit("_", 2)[0]
