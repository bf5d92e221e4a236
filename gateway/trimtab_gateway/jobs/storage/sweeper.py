"""Deletes the bodies to which Redis no longer refers.

This one rule covers deletion by any client, expiry, duplicate submissions, repeated attempts and crashes.
"""

import asyncio
import math
import random
import re
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable

from trimtab_gateway.jobs.storage.body_store import NAME, BodyStore, Database, Owner, owner_of

SWEEP_SECONDS = 2.0
"""The least time between two checks of all bodies, for which an expired result keeps its space."""
SWEEP_TIME_SHARE = 0.02
"""With many bodies, those checks are spaced so that they take this share of the time."""
OWNERS_PER_CALL = 200
"""More save round trips, and block Redis for longer."""
REFERENCE_BYTES = 512
"""A packed result names its body within this many bytes."""
_REFERENCE = re.compile(NAME.pattern.encode())

type Holder = Callable[[list[str]], Awaitable[Iterable[bytes | None]]]
"""Returns the packed requests and results of these jobs that are kept outside their queue."""


class Sweeper:
    """Knows each body's owner. Its coroutines may raise the errors of Redis, and `OSError`."""

    def __init__(self, database: Database, store: BodyStore, holders: list[Holder]) -> None:
        self._database = database
        self._store = store
        self._holders = holders
        self._names: dict[Owner, set[str]] = {}
        self._pinned: set[str] = set()
        self._unpinned: set[str] = set()
        self._changed: set[Owner] = set()
        self._next_sweep_at = -math.inf

    async def pin_new_name(self, owner: Owner) -> str:
        """Return the name for a new body, which is kept at least until `unpin`."""
        name = await self._store.create_name(owner)
        self._pinned.add(name)
        self._names.setdefault(owner, set()).add(name)
        return name

    def unpin(self, names: list[str], owners: Iterable[Owner]) -> None:
        """Stop protecting these bodies, and have the next step check all bodies of these owners."""
        self._pinned.difference_update(names)
        self._unpinned.update(names)
        self._changed.update(owner for owner in owners if owner in self._names)

    async def adopt(self) -> None:
        """Learn of the bodies that other processes have written."""
        for name in await self._store.adopt():
            self._names.setdefault(owner_of(name), set()).add(name)

    async def step(self) -> None:
        """Check the bodies whose owners have changed, or all if that is due."""
        changed = self._changed
        self._changed = set()
        is_due = asyncio.get_running_loop().time() >= self._next_sweep_at
        await (self._sweep_periodically(changed) if is_due else self.sweep(changed))

    async def sweep_all(self) -> None:
        """Check all bodies."""
        await self.adopt()
        await self._sweep_and_reschedule(self._names)

    async def _sweep_periodically(self, changed: set[Owner]) -> None:
        """Check all bodies, but those of dormant queues only if a sample of one has turned out to be unused."""
        await self.adopt()
        dormant = [owner for owner in self._names if owner.policy in self._database.dormant]
        await self._sweep_and_reschedule((self._names.keys() - dormant) | changed)
        if dormant:
            sample = random.choice(dormant)  # noqa: S311 - no secret
            await self.sweep([sample])
            if sample not in self._names:
                await self.sweep(dormant)

    async def _sweep_and_reschedule(self, owners: Iterable[Owner]) -> None:
        """Check the bodies of these owners, and set the time of the next periodic check."""
        loop = asyncio.get_running_loop()
        seconds = await self.sweep(owners)
        self._next_sweep_at = loop.time() + max(SWEEP_SECONDS, seconds / SWEEP_TIME_SHARE)

    async def sweep(self, owners: Iterable[Owner]) -> float:
        """Check the bodies of these owners, and return how many seconds that takes if nothing else is running."""
        unpinned = set(self._unpinned)
        await self._store.disown(unpinned)
        self._unpinned -= unpinned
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
        """Check the bodies of some owners of one policy."""
        unused = {name: owner for owner in owners for name in self._names.get(owner, set()) - self._pinned}
        for _ in range(2):  # one reading can miss a reference that is moving between a queue and a holder
            if unused:
                used = await self._find_used(unused)
                unused = {name: owner for name, owner in unused.items() if name not in used}
        if not unused:
            return
        await self._store.delete(unused)
        for name, owner in unused.items():
            self._names.get(owner, set()).discard(name)
            if not self._names.get(owner):
                self._names.pop(owner, None)

    async def _find_used(self, bodies: dict[str, Owner]) -> set[str]:
        """Return the names to which the owners of these bodies refer."""
        policy = next(iter(bodies.values())).policy
        if not policy:
            return {name for name, owner in bodies.items() if await self._database.redis.exists(owner.id)}
        ids = list({owner.id for owner in bodies.values()})
        queue = self._database.jobs(policy)
        values = await self._database.client(policy).hmget(queue.protocol.keys.requests, ids)
        values += [status.result for status in await queue.statuses(ids, result_bytes=REFERENCE_BYTES) if status]
        for holder in self._holders:
            values += await holder(ids)
        return {match[0].decode() for value in values if value for match in _REFERENCE.finditer(value)}
