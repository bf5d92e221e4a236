"""The shard table in the Lease, which assigns policies to controller replicas. Pure.

Rendezvous hashing assigns each policy, so a replica that joins or leaves moves only its own shard. A new replica takes
over a policy only once the previous owner has acknowledged it, after finishing its current tick.
"""

import json
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from hashlib import sha1
from typing import Self


@dataclass(frozen=True, slots=True)
class ShardRow:
    """One replica in the shard table.

    Args:
        since: the epoch in which it joined.
        knows: the latest epoch that it has acknowledged.
        beat: a counter that grows with each renewal.
    """

    since: int
    knows: int
    beat: int = field(compare=False)


@dataclass(frozen=True, slots=True)
class ShardTable:
    """The replicas that share the policies. Its epoch grows whenever one joins or leaves, which fences former
    owners.
    """

    epoch: int
    rows: Mapping[str, ShardRow]

    @classmethod
    def read(cls, epoch: int, text: str) -> Self | None:
        """Parse the table from the Lease's annotation; return None if it is malformed."""
        try:
            rows = {name: ShardRow(*map(int, row)) for name, row in json.loads(text).items()}
        except ValueError, TypeError, AttributeError:
            return None
        return cls(epoch, rows) if rows and all(row.since <= row.knows <= epoch for row in rows.values()) else None

    def __str__(self) -> str:
        """Serialize the table for the Lease's annotation."""
        return json.dumps({name: (row.since, row.knows, row.beat) for name, row in self.rows.items()})

    def renewed(self, replica: str, knows: int = 0, gone: Collection[str] = ()) -> ShardTable:
        """Return the table with a new heartbeat for `replica`, adding it if necessary, and without the `gone`
        replicas.
        """
        rows = {name: row for name, row in self.rows.items() if name not in gone}
        epoch = self.epoch + (replica not in rows or len(rows) < len(self.rows))
        row = rows.get(replica, ShardRow(epoch, epoch, 0))
        return ShardTable(epoch, rows | {replica: ShardRow(row.since, max(row.knows, knows), row.beat + 1)})

    def without(self, replica: str) -> ShardTable:
        """Return the table after a replica has left."""
        return ShardTable(self.epoch + 1, {name: row for name, row in self.rows.items() if name != replica})

    def owner(self, policy: str) -> str:
        """Return the replica that the hash assigns a policy to."""
        return self._ranked(policy)[0]

    def leader(self, policy: str) -> str | None:
        """Return the policy's owner, or None while a previous owner has not acknowledged it and may still write."""
        ranked = self._ranked(policy)
        for name, row in self.rows.items():
            if name != ranked[0] and name == next(one for one in ranked if self.rows[one].since <= row.knows):
                return None
        return ranked[0]

    def _ranked(self, policy: str) -> list[str]:
        """Return the replicas in the policy's rendezvous hash order."""
        return sorted(self.rows, key=lambda name: sha1(f"{name} {policy}".encode(), usedforsecurity=False).digest())
