"""The migration of a queue that Trimtab 0.1 stored in format 1 or 2. It does no I/O.

A client runs lua/adopt.lua, which converts one batch in each call, before its first script. That is not in the
constructor, because Redis may be down then. A client that fails or dies half way leaves the rest to the next call.
"""

from collections.abc import Sequence
from typing import Any

from trimtab.contract import QueueKeys
from trimtab.queue.protocol import Protocol, Script

LOOKUP_SCRIPTS = ("look", "status")
"""Scripts that a read-only Redis user can run, but that find only migrated requests."""


class Migration:
    """One client's progress. Threads and tasks may share it: at worst, they repeat a call that finds nothing."""

    def __init__(self, protocol: Protocol) -> None:
        self._protocol = protocol
        self.is_done = False
        self._can_look_up = False

    def next_arguments(self, lua: Script, arguments: Sequence[bytes]) -> list[bytes] | None:
        """Return the arguments of the `adopt` call that must precede this call, or None if none must."""
        reads_every_format = lua.name in ("adopt", "inspect") or (lua.name == "dead" and arguments[0] == b"list")
        if self.is_done or reads_every_format:
            return None
        if lua.name in LOOKUP_SCRIPTS:
            return None if self._can_look_up else [self._protocol.aging_us, b"keep_leftovers"]
        return [self._protocol.aging_us]

    def record_reply(self, lua: Script, reply: Any) -> None:
        """Note the reply of an `adopt` call that preceded a call of this script."""
        if reply == 0:
            self._can_look_up = True
            self.is_done |= lua.name not in LOOKUP_SCRIPTS


def unmigrated_backlog(keys: QueueKeys) -> str:
    """Return the key of the backlog in formats 1 and 2 (sorted set), for readers that change nothing."""
    return f"{keys.prefix}:waiting"
