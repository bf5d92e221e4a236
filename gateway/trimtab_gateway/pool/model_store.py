"""The task that keeps a service's model names in Redis, for gateways that start while it is scaled to zero."""

import asyncio
import json
from collections.abc import Callable
from contextlib import suppress
from math import inf
from typing import Any

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab.contract import Keys
from trimtab_gateway.pool.models import parse_cards
from trimtab_gateway.pool.pool import Pool
from trimtab_gateway.runtime.redis_errors import explain_error
from trimtab_gateway.runtime.tasks import is_cancelled, wait_for_event

CALL_SECONDS = 2.0
"""Timeout of a Redis call."""
REMEMBER_SECONDS = 400 * 86400
"""TTL of the models in Redis. It must outlast the longest time for which a service is scaled to zero."""
REWRITE_SECONDS = 60.0
"""Interval at which they are written again, in case Redis has lost its data."""


class ModelStore:
    """Stores the models that a pool's servers have, or loads them if this gateway has never seen a server.

    Args:
        redis: an asyncio client; None to remember nothing.
        on_load: called after each attempt to load the models.

    Attributes:
        has_loaded: whether the first call to Redis has ended, with any result.
        error: why the last call failed; empty if it did not.
    """

    def __init__(self, pool: Pool, redis: Any, on_load: Callable[[], None], clock: Clock = SYSTEM_CLOCK) -> None:
        self._catalog = pool.models
        self._key = Keys(pool.policy).models
        self._redis = redis
        self._on_load = on_load
        self._clock = clock
        self._wake = asyncio.Event()
        self._stored_version = -1
        self._stored_at = -inf
        self.has_loaded = redis is None
        self.error = ""

    def sync_soon(self) -> None:
        """Have the catalog compared with what is stored."""
        self._wake.set()

    async def run(self) -> None:
        """Sync with Redis after each change, until cancelled."""
        while self._redis is not None and not is_cancelled():
            is_loading = self._catalog.is_blank()
            try:
                async with asyncio.timeout(CALL_SECONDS):
                    await (self._load() if is_loading else self._store())
            except Exception as error:  # noqa: BLE001 - the gateway goes on without Redis
                self.error = explain_error(error) or f"no reply within {CALL_SECONDS:g} s"
            else:
                self.error = ""
            self.has_loaded = True
            if is_loading:
                self._on_load()
            await wait_for_event(self._wake, None)

    async def _load(self) -> None:
        """Take the models from Redis, ignoring a malformed value."""
        text = await self._redis.get(self._key)
        with suppress(ValueError, RecursionError):
            if text and self._catalog.is_blank():
                self._catalog.restore(parse_cards(json.loads(text)))

    async def _store(self) -> None:
        """Write the models if they have changed, or a rewrite is due."""
        cards = self._catalog.remembered
        version = self._catalog.version
        now = self._clock.monotonic()
        if cards and (version != self._stored_version or now - self._stored_at >= REWRITE_SECONDS):
            text = json.dumps([cards[name] for name in sorted(cards)])
            await self._redis.set(self._key, text, ex=REMEMBER_SECONDS)
            self._stored_version = version
            self._stored_at = now
