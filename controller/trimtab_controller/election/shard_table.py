"""Which replica acts on which policy: a table in the Lease, which all replicas read and write. Pure.

A hash ranks the replicas for each policy, and the first one has it: who comes or goes moves only its own share. Who comes gets a policy
once the one that has had it knows of the newcomer, which it says after the tick that it is in.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from hashlib import sha1
from typing import Self


@dataclass(frozen=True, slots=True)
class Row:
    """One replica.

    Args:
        since: the epoch in which it came.
        knows: the epoch that it goes by: it may act on a policy until it knows of those who came later.
        beat: grows with each renewal.
    """

    since: int
    knows: int
    beat: int = field(compare=False)


@dataclass(frozen=True, slots=True)
class Shares:
    """The table. Its epoch grows whenever a replica comes or goes, so a policy that changes hands is written with a higher one."""

    epoch: int
    rows: Mapping[str, Row]

    @classmethod
    def read(cls, epoch: int, text: str) -> Self | None:
        """From the Lease; None for anything but a table that `__str__` has written."""
        try:
            rows = {name: Row(*map(int, row)) for name, row in json.loads(text).items()}
        except (ValueError, TypeError, AttributeError):
            return None
        return cls(epoch, rows) if rows and all(row.since <= row.knows <= epoch for row in rows.values()) else None

    def __str__(self) -> str:
        """For the Lease."""
        return json.dumps({name: (row.since, row.knows, row.beat) for name, row in self.rows.items()})

    def renewed(self, replica: str, knows: int = 0, gone: Collection[str] = ()) -> Shares:
        """With one more sign of life of this replica, which may be new, and without those that are gone."""
        rows = {name: row for name, row in self.rows.items() if name not in gone}
        epoch = self.epoch + (replica not in rows or len(rows) < len(self.rows))
        row = rows.get(replica, Row(epoch, epoch, 0))
        return Shares(epoch, rows | {replica: Row(row.since, max(row.knows, knows), row.beat + 1)})

    def without(self, replica: str) -> Shares:
        """After it has left."""
        return Shares(self.epoch + 1, {name: row for name, row in self.rows.items() if name != replica})

    def owner(self, policy: str) -> str:
        """The replica that should act on the policy."""
        return self._ranked(policy)[0]

    def leader(self, policy: str) -> str | None:
        """The replica that may; None while another one may still act, as it does not know of the owner yet."""
        ranked = self._ranked(policy)
        for name, row in self.rows.items():
            if name != ranked[0] and name == next(one for one in ranked if self.rows[one].since <= row.knows):
                return None
        return ranked[0]

    def _ranked(self, policy: str) -> list[str]:
        return sorted(self.rows, key=lambda name: sha1(f"{name} {policy}".encode(), usedforsecurity=False).digest())
