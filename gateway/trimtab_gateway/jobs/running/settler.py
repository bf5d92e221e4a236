"""Reports the outcomes of jobs to their queue. Those that end during a round trip share the next, and its disk sync."""

import asyncio
import logging

from trimtab.errors import QueueUnavailable
from trimtab.queue import AsyncRequestQueue
from trimtab.queue.protocol import MAX_BATCH, Settlement
from trimtab_common.open_files import is_out_of_files

RETRY_SECONDS = 0.5
"""The pause between attempts while Redis is unavailable."""
MAX_GROUP_BYTES = 1 << 20
"""A round trip takes no further result once it has this size, which bounds how long it blocks Redis."""

log = logging.getLogger("gateway")


class Settler:
    """Groups the settlements of one queue."""

    def __init__(self, queue: AsyncRequestQueue) -> None:
        self._queue = queue
        self._pending: dict[bytes, Settlement] = {}  # by lease
        self._lock = asyncio.Lock()

    async def settle(self, settlement: Settlement) -> None:
        """Return once the queue has an outcome, however long Redis is unavailable. A stop cancels this in time."""
        lease = settlement[1].key
        self._pending[lease] = settlement
        try:
            async with self._lock:
                while lease in self._pending:
                    await self._send_group()
        finally:
            self._pending.pop(lease, None)

    async def _send_group(self) -> None:
        """Make one attempt with the oldest settlements."""
        group = []
        size = 0
        for settlement in self._pending.values():
            group.append(settlement)
            size += len(settlement[2])
            if len(group) == MAX_BATCH or size >= MAX_GROUP_BYTES:
                break
        try:
            _, _, lost_ids = await self._queue.step(group, 0)
        except OSError as error:  # the forwarder's loop logs that
            if not (isinstance(error, QueueUnavailable) or is_out_of_files(error)):
                raise
            await asyncio.sleep(RETRY_SECONDS)
            return
        for job_id in lost_ids:
            log.warning("jobs: the lease of %s expired, so it runs again", job_id)
        for _, job, _ in group:
            self._pending.pop(job.key, None)
