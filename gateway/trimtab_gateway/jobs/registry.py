"""Remembers the queues and models across restarts, so that a stored job outlasts its service and the flags."""

from __future__ import annotations

import logging
import re

from trimtab_gateway.jobs.options import JobOptions
from trimtab_gateway.jobs.services import Services
from trimtab_gateway.jobs.storage.store import Storage
from trimtab_gateway.jobs.webhooks import delivery

_KEY_OF_A_HOME = re.compile(rb"trimtab:\{([^{}]+/jobs)\}:(.*)", re.DOTALL)
_BATCH_KEYS = (b"file", b"chunks", b"batch", b"active_batches", b"webhook:")
_WEBHOOK_QUEUE_KEYS = f"queue:{delivery.QUEUE_NAME}:".encode()
# Both scripts start with a write that needs no memory, so that a full Redis accepts them.
_ADD_MEMBERS = """
redis.call('SREM', KEYS[1], '')
for _, member in ipairs(ARGV) do redis.call('SADD', KEYS[1], member) end
"""
_MERGE_KEY = """
local call, from, to = redis.call, KEYS[1], KEYS[2]
if call('EXISTS', from) == 0 or call('RENAMENX', from, to) == 1 then return end
local kind = call('TYPE', from).ok
if kind == 'zset' then
  call('ZUNIONSTORE', to, 2, to, from)
elseif kind == 'hash' then
  call('HSET', to, unpack(call('HGETALL', from)))
end
call('UNLINK', from)
"""

log = logging.getLogger("gateway")


class Registry:
    """Keeps three sets in Redis: `queues`, `named_queues` and `models`.

    Attributes:
        webhook_homes: the names under which webhook calls may wait. It is complete after the first `exchange`.
        orphans: the queues without a service, as of the last `exchange`.
    """

    def __init__(self, options: JobOptions, storage: Storage) -> None:
        self._options = options
        self._storage = storage
        self._stored_models: set[str] | None = None
        self._queues: set[str] = set()  # also those that a Redis has forgotten by losing its data
        self.webhook_homes = {options.home}
        self.orphans: set[str] = set()

    async def exchange(self, services: Services) -> list[str]:
        """Store the new queues and models, and return all queues. May raise `RedisError`."""
        if self._stored_models is None:
            if self._options.state_dir:
                await self._adopt_other_homes()
            names = await self._storage.redis.smembers(self._storage.key("models"))
            self._stored_models = {name.decode() for name in names}
            services.known_models |= self._stored_models
        new_models = services.known_models - self._stored_models
        await self._add("models", new_models)
        self._stored_models |= new_models

        queues = {policy for policy, service in services.by_policy.items() if service["accepts_jobs"]}
        if self._options.is_standalone:
            named = {name.decode() for name in await self._storage.redis.smembers(self._storage.key("named_queues"))}
            services.named_queues |= named
            await self._add("named_queues", services.named_queues - named)
            queues.add(self._options.home)
        stored = set(await self._storage.list_queues())
        await self._add(self._storage.queue_set_name, queues - stored)
        self._queues |= queues | stored
        self.orphans = self._queues - queues
        return sorted(self._queues)

    async def _add(self, name: str, members: set[str]) -> None:
        """Add members to one of the sets."""
        if members:
            encoded = (member.encode(errors="replace") for member in members)
            await self._storage.redis.eval(_ADD_MEMBERS, 1, self._storage.key(name), *encoded)

    async def _adopt_other_homes(self) -> None:
        """Take over what 0.6.0 has stored in a private Redis under the name of a `--policy`. This can be repeated.

        Its queues keep their name. Each of its files, batches and subscriptions moves in one atomic step.
        """
        redis = self._storage.redis
        homes = set()
        async for key in redis.scan_iter(match="trimtab:{*/jobs}:*", count=10_000):
            match = _KEY_OF_A_HOME.fullmatch(key)
            if match is None or (home := match[1].decode()) == self._options.home:
                continue
            if home not in homes:
                homes.add(home)
                await self._add("queues", {home})
                log.info("jobs: also serving what was stored as %s", home)
            if match[2].startswith(_WEBHOOK_QUEUE_KEYS):
                self.webhook_homes.add(home)
            if match[2].startswith(_BATCH_KEYS):
                await redis.eval(_MERGE_KEY, 2, key, self._storage.key("").encode() + match[2])
