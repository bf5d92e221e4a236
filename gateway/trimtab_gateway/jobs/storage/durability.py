"""Refuses new work while a shared Redis would lose it in a crash."""

import asyncio
import logging
from collections.abc import Mapping
from enum import Enum
from http import HTTPStatus
from typing import Any

from redis import ResponseError

from trimtab_gateway.jobs.errors import ApiError
from trimtab_gateway.jobs.storage.body_store import Database

RECHECK_SECONDS = 5.0
"""How long a reading admits submissions. A shorter time notices a changed Redis sooner, and costs more calls."""
_REMEDY = (
    "Set appendonly to yes in Redis's configuration, or give it a replica with automatic failover; "
    "without that, a restart empties the replica too. "
    "To accept the risk, start the gateway with --jobs-allow-volatile-redis."
)

log = logging.getLogger("gateway")


class Risk(Enum):
    """Why a Redis may lose jobs. Each value continues the sentence "Redis ..."."""

    NONE = ""
    UNKNOWN = "does not show this user in INFO whether it has an append-only file or a replica"
    REPLICA_LOST = "has no append-only file, and has lost its replica"
    VOLATILE = "has neither an append-only file nor a replica"


def assess(info: Mapping[str, Any]) -> Risk:
    """Judge a reply to INFO. Redis itself remembers a replica or a failover, so a new gateway learns of them too."""
    if info.get("aof_enabled") or info.get("connected_slaves"):
        return Risk.NONE
    if "aof_enabled" not in info or "connected_slaves" not in info:
        return Risk.UNKNOWN
    was_promoted = info.get("second_repl_offset", -1) >= 0
    if was_promoted or info.get("repl_backlog_active") or info.get("sync_full"):
        return Risk.REPLICA_LOST
    return Risk.VOLATILE


class Durability:
    """Checks the Redis server that holds a policy's keys, since the nodes of a cluster may differ.

    Args:
        is_required: false for the private Redis, and if the operator accepts the risk.
    """

    def __init__(self, database: Database, *, is_required: bool) -> None:
        self._database = database
        self._is_required = is_required
        self._admitted_until: dict[str, float] = {}
        self._has_seen_replica = False
        self._risks: dict[str, Risk] = {}

    async def require(self, policy: str) -> None:
        """Raise `ApiError` if a crash would certainly lose new work. May raise `RedisError`."""
        if await self.measure(policy) is Risk.VOLATILE:
            message = f"Nothing was stored, because Redis {Risk.VOLATILE.value}, so a crash would lose it. {_REMEDY}"
            raise ApiError(HTTPStatus.SERVICE_UNAVAILABLE, "storage_not_durable", message)

    async def measure(self, policy: str) -> Risk:
        """Return the risk, and log a new one. A refusal is never cached, so that its remedy works at once."""
        if not self._is_required:
            return Risk.NONE
        now = asyncio.get_running_loop().time()
        if now < self._admitted_until.get(policy, now):
            return self._risks[policy]
        try:
            info = await self._database.client(policy).info()
        except ResponseError:  # this user may not ask
            info = {}
        if info.get("loading"):  # Redis turns its file off while it reads it, and refuses the write itself
            return Risk.NONE
        if info.get("connected_slaves"):
            self._has_seen_replica = True
        risk = assess(info)
        if risk is Risk.VOLATILE and self._has_seen_replica:
            risk = Risk.REPLICA_LOST
        if risk is not Risk.NONE and risk not in self._risks.values():
            effect = "new jobs are refused" if risk is Risk.VOLATILE else "a crash may lose jobs"
            log.warning("jobs: Redis %s, so %s. %s", risk.value, effect, _REMEDY)
        self._risks[policy] = risk
        if risk is not Risk.VOLATILE:
            self._admitted_until[policy] = now + RECHECK_SECONDS
        return risk
