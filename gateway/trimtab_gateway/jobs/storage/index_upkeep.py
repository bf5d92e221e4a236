"""Brings a queue's index up to date with what nothing has told it: expiry, crashes, and requeued jobs."""

import json
from math import inf

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab_common.jobs.index import Progress, in_groups
from trimtab_common.jobs.summary import batch_of
from trimtab_gateway.jobs.storage.store import Storage

STEP_SECONDS = 1.0
"""The pause while the index is correct. A shorter one notices changes sooner, and keeps an idle Redis busier."""
ENTRIES_PER_STEP = 400
"""The entries that one step checks. More find a single outdated one sooner, and block Redis for longer."""
BACKFILL_SHARE = 0.1
"""The part of the time that backfills may take while the index keeps missing jobs. More lists them sooner."""


class IndexUpkeep:
    """Each step can be repeated or interrupted, and several gateways may take them at once."""

    def __init__(self, storage: Storage, policy: str, clock: Clock = SYSTEM_CLOCK) -> None:
        self._storage = storage
        self._redis = storage.client(policy)
        self._index = storage.index(policy)
        self._clock = clock
        self._scan_position = 0
        self._earlier_arrivals = inf
        self._next_step_at = -inf
        self._next_backfill_at = -inf

    async def step(self) -> bool:
        """Add missing entries and check some of the others. Return whether to continue at once."""
        if self._clock.monotonic() < self._next_step_at:
            return False
        await self._backfill_if_behind()
        self._scan_position, ids = await self._index.scan(self._scan_position, ENTRIES_PER_STEP)
        stale = await self._index.find_stale(ids)
        await self._index.refresh(stale)
        if stale and self._scan_position:  # results expire in large groups
            return True
        self._next_step_at = self._clock.monotonic() + STEP_SECONDS
        return False

    async def spot_check(self) -> None:
        """Stand in for `step` in a dormant queue: check one entry, and all if it is outdated. Expire dead letters."""
        queue = self._index.queue
        if await self._redis.exists(queue.protocol.keys.dead):
            await queue.step([], 0)
        await self._backfill_if_behind()
        self._scan_position, ids = await self._index.scan(self._scan_position, 1)
        has_more = bool(await self._index.find_stale(ids))
        position = 0
        while has_more:
            position, ids = await self._index.scan(position, ENTRIES_PER_STEP)
            await self._index.refresh(await self._index.find_stale(ids))
            has_more = position != 0

    async def _backfill_if_behind(self) -> None:
        """Backfill if the index lacks an arrival of the previous check. A later one may just be on its way."""
        started_at = self._clock.monotonic()
        if started_at < self._next_backfill_at:
            return
        progress = await self._index.read_progress()
        if progress.seen < min(progress.arrivals, self._earlier_arrivals):
            await self.backfill(progress)
        self._earlier_arrivals = progress.arrivals
        spent_seconds = self._clock.monotonic() - started_at
        self._next_backfill_at = started_at + max(spent_seconds / BACKFILL_SHARE, STEP_SECONDS)

    async def backfill(self, progress: Progress) -> None:
        """Index all jobs of the queue. The pending ones come first, so that one that ends meanwhile is still found."""
        await self._index_fields(self._index.queue.protocol.keys.requests)
        for key in (await self._index.read_progress()).result_hashes:
            await self._index_fields(key)
        await self._index.mark_caught_up(progress)

    async def _index_fields(self, key: str | bytes) -> None:
        """Index the jobs in one of the queue's hashes. HSCAN would also transfer their bodies."""
        for ids in in_groups(each.decode(errors="replace") for each in await self._redis.hkeys(key)):
            stale = await self._index.find_stale(ids, suspects_restarts=True)
            await self._index.refresh(stale, await self._find_owners(stale))

    async def _find_owners(self, ids: list[str]) -> dict[str, str]:
        """Return each job's owner, which is in its id or its batch. A line whose batch has gone is left out."""
        owners = {job_id: job_id.partition("@")[2] for job_id in ids if not batch_of(job_id)}
        for batch_id in set(filter(None, map(batch_of, ids))):
            if owner := await self._storage.redis.hget(self._storage.key("batch", batch_id), "owner"):
                owners |= dict.fromkeys((each for each in ids if batch_of(each) == batch_id), json.loads(owner))
        return owners
