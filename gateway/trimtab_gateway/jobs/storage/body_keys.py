"""The keys that hold large bodies in a shared Redis. No script touches them, and no command moves more than a chunk.

QUEUE:body:TOKEN    hash: a body's chunks, by their offsets. In a cluster, it is on its queue's node
HOME:bodies         set: the names of all bodies, by which any gateway can sweep them without SCAN
HOME:open_bodies    set: those to which their writer may yet store a reference
"""

import asyncio
from collections.abc import AsyncIterator, Collection
from typing import Any

from redis.exceptions import OutOfMemoryError

from trimtab_gateway.jobs.formats import IN_REDIS, BodyFile
from trimtab_gateway.jobs.storage.body_store import NAME, Database, Owner, new_name, owner_of

CHUNK_BYTES = (256 << 10) - 64
"""Larger chunks save round trips, and enlarge Redis's buffers. Its allocator would add 25 % to a full 256 KiB."""
ABANDONED_SECONDS = 120.0
"""A body that stays open this long has lost its writer. It must exceed a lease, and delays cleanup after a crash."""
NAMES_PER_CALL = 1000
"""More save round trips, and block Redis for longer."""


class BodyKeys:
    """The `BodyStore` of a shared Redis."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._open_since: dict[str, float] = {}

    async def create_name(self, owner: Owner) -> str:
        """Return the name for a new body."""
        return new_name(IN_REDIS, owner)

    async def write(self, name: str, data: bytes, offset: int, *, is_last: bool) -> None:  # noqa: ARG002 - Redis syncs by itself
        """Write a part of a body. It is listed first, so that a crash leaves nothing that cannot be found."""
        listing = self._database.redis.pipeline(transaction=False)
        await listing.sadd(self._database.key("open_bodies"), name).sadd(self._database.key("bodies"), name).execute()
        redis, key = self._locate(name)
        try:
            for start in range(0, len(data), CHUNK_BYTES):
                await redis.hset(key, offset + start, data[start : start + CHUNK_BYTES])
        except OutOfMemoryError:
            await redis.unlink(key)
            raise

    async def read(self, file: BodyFile, chunk_bytes: int) -> AsyncIterator[bytes]:
        """Yield a body in parts of at most this size."""
        redis, key = self._locate(file.name)
        offset = 0
        while offset < file.size:
            chunk = await redis.hget(key, offset)
            if not chunk:
                raise FileNotFoundError(file.name)
            offset += len(chunk)
            for start in range(0, len(chunk), chunk_bytes):
                yield chunk[start : start + chunk_bytes]

    async def disown(self, names: Collection[str]) -> None:
        """Allow all gateways to sweep these bodies."""
        if names:
            await self._database.redis.srem(self._database.key("open_bodies"), *names)

    async def adopt(self) -> list[str]:
        """Return the bodies that no gateway is writing."""
        redis = self._database.redis
        open_since = self._open_since
        self._open_since = {}  # if Redis is down, the writers are waiting for it too, so their time starts again
        names = [name.decode() async for name in redis.sscan_iter(self._database.key("bodies"), count=NAMES_PER_CALL)]
        open_names = [name.decode() for name in await redis.smembers(self._database.key("open_bodies"))]
        now = asyncio.get_running_loop().time()
        self._open_since = {name: open_since.get(name, now) for name in open_names}
        await self.disown([name for name, since in self._open_since.items() if now - since >= ABANDONED_SECONDS])
        return [name for name in names if name not in open_names and NAME.fullmatch(name)]

    async def delete(self, names: Collection[str]) -> None:
        """Delete those of these bodies that exist."""
        for name in names:
            redis, key = self._locate(name)
            await redis.delete(key)  # after UNLINK, the next reading could still include it
        await self._database.redis.srem(self._database.key("bodies"), *names)

    def _locate(self, name: str) -> tuple[Any, str]:
        """Return the client and the key of a body."""
        policy = owner_of(name).policy
        if not policy:  # an upload in data that was copied from a private Redis
            raise FileNotFoundError(name)
        prefix = self._database.jobs(policy).protocol.keys.prefix
        return self._database.client(policy), f"{prefix}:body:{name.rpartition(',')[2]}"
