"""Verifies the lease that a queue worker sends with a request, so that the request takes no second slot of the limit.

A lease covers one request at a time. Any other request is an ordinary one, and so is every request while Redis fails:
workers then take no new jobs, so few requests can need two slots.
"""

import asyncio
import logging
from collections.abc import Iterator
from contextlib import contextmanager
from hashlib import blake2b
from importlib.resources import files
from itertools import count
from typing import Any
from urllib.parse import unquote_to_bytes

from trimtab._outage_log import OutageLog
from trimtab.contract import Keys
from trimtab_gateway.admission.exchange import PermitExchange
from trimtab_gateway.admission.hold_queue import HoldQueue
from trimtab_gateway.grpc.call import OutOfMemory
from trimtab_gateway.request.answer import NO_ROOM_FOR_BODY, Answered
from trimtab_gateway.request.headers import LEASE_HEADER, Request
from trimtab_gateway.runtime.redis_errors import explain_error

SCRIPT = files("trimtab_gateway.admission").joinpath("leases.lua").read_text(encoding="utf-8")
MAX_HEADER_CHARACTERS = 4096
"""A longer value is not looked up. A lease is a request's id and a short token."""

log = logging.getLogger("gateway")


class Leases:
    """The leases that one service's requests use at this gateway.

    Args:
        redis: an asyncio client for the policy's keys; None if there is none.
    """

    def __init__(self, policy: str, queue: HoldQueue, exchange: PermitExchange, redis: Any) -> None:
        self._keys = Keys(policy)
        self._queue = queue
        self._exchange = exchange
        self._script = None if redis is None else redis.register_script(SCRIPT)
        self._in_use: set[bytes] = set()
        self._uses = count()
        self._endings: set[asyncio.Task[None]] = set()  # the event loop keeps only weak references
        self._outage_log = OutageLog(log)

    @contextmanager
    def use(self, request: Request) -> Iterator[asyncio.Task[bool] | None]:
        """Use a request's lease during the block. Yield its verification, or None if there is nothing to verify."""
        header = request.headers.get(LEASE_HEADER, "").strip()
        lease = unquote_to_bytes(header.encode("latin-1", "replace")) if len(header) <= MAX_HEADER_CHARACTERS else b""
        rules = self._queue.terms.rules
        can_verify = self._script is not None and not self._exchange.error
        is_usable = can_verify and request.traffic.has_caller and lease not in self._in_use
        if rules is None or rules.queue is None or not (lease and is_usable):
            yield None
            return
        use_key = self._keys.admission_lease(blake2b(lease, digest_size=16).hexdigest())
        keys = [use_key, self._keys.queue(rules.queue).leases, self._keys.admission]
        use = next(self._uses)
        self._in_use.add(lease)
        verification = asyncio.create_task(self._call(keys, use, lease))
        try:
            yield verification
        finally:
            self._in_use.remove(lease)
            ending = asyncio.create_task(self._end_use(verification, keys, use))
            self._endings.add(ending)
            ending.add_done_callback(self._endings.discard)

    async def _end_use(self, verification: asyncio.Task[bool], keys: list[str], use: int) -> None:
        """Free a lease for requests at other gateways."""
        if await verification:
            await self._call(keys, use, b"")

    async def _call(self, keys: list[str], use: int, lease: bytes) -> bool:
        """Run the script, and return whether it has accepted the lease."""
        try:
            async with asyncio.timeout(self._exchange.call_seconds):
                arguments = [self._exchange.id, use, lease, *keys[1:]]
                is_accepted = self._script is not None and bool(await self._script(keys=keys[:1], args=arguments))
        except Exception as error:  # noqa: BLE001 - the request goes on whatever the client raises
            self._outage_log.failed(
                "%s: cannot verify a worker's lease, so its request takes a second slot: %s",
                self._keys.policy,
                explain_error(error) or "no reply",
            )
            return False
        self._outage_log.succeeded("%s: workers' leases are verified again", self._keys.policy)
        return is_accepted


async def is_verified(verification: asyncio.Task[bool] | None) -> bool:
    """Wait for a lease's verification in a request's handler."""
    try:
        return verification is not None and await verification
    except OutOfMemory:  # a failed call would become a 500, or bypass admission
        raise Answered(NO_ROOM_FOR_BODY) from None
