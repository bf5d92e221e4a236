"""Deletes the files to which Redis no longer refers.

This one rule covers deletion by any client, expiry, duplicate submissions, repeated attempts and crashes.
"""

from __future__ import annotations

import asyncio
import logging
import math
import re
import secrets
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Protocol

from trimtab.queue import AsyncRequestQueue
from trimtab_gateway.jobs.storage.body_folder import BodyFolder, Owner, new_name, parse_name

SWEEP_SECONDS = 2.0
"""The least time between two checks of all files, for which an expired result keeps its space."""
SWEEP_TIME_SHARE = 0.02
"""With many files, those checks are spaced so that they take this share of the time."""
OWNERS_PER_CALL = 200
"""More save round trips, and block Redis for longer."""
REFERENCE_BYTES = 512
"""A packed result names its file within this many bytes."""
_REFERENCE = re.compile(rb"[0-9a-f]{8},[\w.~%@:{}-]*,[\w.~%@:{}-]+,[0-9a-f]{16}")
_READ_DATABASE_ID = """
if redis.call('EXISTS', KEYS[1]) == 0 then
  redis.call('DEL', KEYS[1]) -- after a write that needs no memory, Redis allows others at maxmemory
  redis.call('SET', KEYS[1], ARGV[1])
end
return redis.call('GET', KEYS[1])
"""

Holder = Callable[[list[str]], Awaitable[Iterable[bytes | None]]]
"""Returns the packed requests and results of these jobs that are kept outside their queue."""

log = logging.getLogger("gateway")


class Database(Protocol):
    """The private Redis."""

    redis: Any

    def key(self, *parts: str) -> str:
        """Return the name of a key that belongs to no policy."""

    def jobs(self, policy: str) -> AsyncRequestQueue:
        """Return a policy's queue of jobs."""


class Sweeper:
    """Knows each file's owner. Its coroutines may raise the errors of Redis, and `OSError`.

    A file's name starts with a random id that Redis stores. If Redis's data is moved away for a repair, the id
    changes, and the files stay until that data is back.

    During a `--replace`, the other process may be writing a file to which Redis does not refer yet. A sweeper
    therefore adopts the files that it has not written only once it is alone.
    """

    def __init__(self, database: Database, folder: BodyFolder, holders: list[Holder]) -> None:
        self._database = database
        self._folder = folder
        self._holders = holders
        self._database_id = ""
        self._adopted_id = ""
        self._names: dict[Owner, set[str]] = {}
        self._pinned: set[str] = set()
        self._changed: set[Owner] = set()
        self._listing = asyncio.Lock()
        self._next_sweep_at = -math.inf

    async def pin_new_name(self, owner: Owner) -> str:
        """Return the name for a new file, which is kept at least until `unpin`."""
        name = new_name(self._database_id or await self.identify_database(), owner)
        self._pinned.add(name)
        self._names.setdefault(owner, set()).add(name)
        return name

    def unpin(self, names: Iterable[str], owners: Iterable[Owner]) -> None:
        """Stop protecting these files, and have the next step check all files of these owners."""
        self._pinned.difference_update(names)
        self._changed.update(owner for owner in owners if owner in self._names)

    async def step(self) -> None:
        """Check the files whose owners have changed, or all if that is due."""
        changed = self._changed
        self._changed = set()
        is_due = asyncio.get_running_loop().time() >= self._next_sweep_at
        await (self.sweep_all() if is_due else self.sweep(changed))

    async def sweep_all(self) -> None:
        """Check all files."""
        await self.identify_database()
        loop = asyncio.get_running_loop()
        seconds = await self.sweep(self._names)
        self._next_sweep_at = loop.time() + max(SWEEP_SECONDS, seconds / SWEEP_TIME_SHARE)

    async def sweep(self, owners: Iterable[Owner]) -> float:
        """Check the files of these owners, and return how many seconds that takes if nothing else is running."""
        by_policy = defaultdict(list)
        for owner in owners:
            if owner in self._names:
                by_policy[owner.policy].append(owner)
        loop = asyncio.get_running_loop()
        seconds_per_owner = []
        for group in by_policy.values():
            for start in range(0, len(group), OWNERS_PER_CALL):
                started_at = loop.time()
                part = group[start : start + OWNERS_PER_CALL]
                await self._sweep_group(part)
                if len(part) == OWNERS_PER_CALL:
                    seconds_per_owner.append((loop.time() - started_at) / len(part))
        return min(seconds_per_owner, default=0.0) * len(self._names)

    async def _sweep_group(self, owners: list[Owner]) -> None:
        """Check the files of some owners of one policy."""
        unused = {name: owner for owner in owners for name in self._names.get(owner, set()) - self._pinned}
        for _ in range(2):  # one reading can miss a reference that is moving between a queue and a holder
            if unused:
                used = await self._find_used(unused)
                unused = {name: owner for name, owner in unused.items() if name not in used}
        if not unused:
            return
        database_id = await self.identify_database()
        await self._folder.delete([name for name in unused if name.startswith(database_id)])
        for name, owner in unused.items():
            self._names.get(owner, set()).discard(name)
            if not self._names.get(owner):
                self._names.pop(owner, None)

    async def _find_used(self, files: dict[str, Owner]) -> set[str]:
        """Return the names to which the owners of these files refer."""
        redis = self._database.redis
        policy = next(iter(files.values())).policy
        if not policy:
            return {name for name, owner in files.items() if await redis.exists(owner.id)}
        ids = list({owner.id for owner in files.values()})
        queue = self._database.jobs(policy)
        values = await redis.hmget(queue.protocol.keys.requests, ids)
        values += [status.result for status in await queue.statuses(ids, result_bytes=REFERENCE_BYTES) if status]
        for holder in self._holders:
            values += await holder(ids)
        return {name.decode() for value in values if value for name in _REFERENCE.findall(value)}

    async def identify_database(self) -> str:
        """Return the id of Redis's data. If it is new to this process, find the files that belong to it."""
        key = self._database.key("database_id")
        database_id: str = (await self._database.redis.eval(_READ_DATABASE_ID, 1, key, secrets.token_hex(4))).decode()
        async with self._listing:
            if database_id != self._adopted_id and (names := await self._folder.join()) is not None:
                self._adopt(database_id, names)
            self._database_id = database_id
        return database_id

    def _adopt(self, database_id: str, names: list[str]) -> None:
        """Note the owners of the files that belong to this data, and report the others."""
        self._adopted_id = database_id
        other_ids = set()
        for name in names:
            match parse_name(name):
                case (prefix, owner) if prefix == database_id:
                    self._names.setdefault(owner, set()).add(name)
                case (prefix, _):
                    other_ids.add(prefix)
        for prefix in sorted(other_ids):
            message = "jobs: the files %s/%s,* belong to Redis data that is missing; restore that data, or delete them"
            log.warning(message, self._folder.path, prefix)
