"""Answers for the job routes while the storage cannot: before it is open, and during a shutdown."""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable

import aiohttp
from aiohttp import web
from aiohttp.typedefs import Handler
from redis import exceptions as redis_errors

from trimtab._outage_log import OutageLog
from trimtab.errors import QueueError
from trimtab_gateway.jobs.errors import LOADING_MESSAGE, STORAGE_ERRORS, ApiError, unavailable

POLL_SECONDS = 0.1
LOADING_HOLD_SECONDS = 10.0
"""Calls wait for Redis to load until this long after the start. Longer spares more scripts a 503, but seems to hang."""
ABSENT_HOLD_SECONDS = 3.0
"""The same for a Redis that does not listen, which takes it only milliseconds unless its data is damaged."""

log = logging.getLogger("gateway")


class Availability:
    """Opens the storage, and holds or refuses calls until then."""

    def __init__(self, stop: asyncio.Event) -> None:
        self._stop = stop
        self._started_at = math.inf
        self._is_open = False
        self._is_loading = True

    @property
    def _is_overdue(self) -> bool:
        """Whether calls no longer wait for the storage."""
        hold_seconds = LOADING_HOLD_SECONDS if self._is_loading else ABSENT_HOLD_SECONDS
        return asyncio.get_running_loop().time() - self._started_at >= hold_seconds

    async def open(self, prepare: Callable[[], Awaitable[None]]) -> bool:
        """Call `prepare` until it succeeds or the process is stopped, and return whether it has succeeded."""
        self._started_at = asyncio.get_running_loop().time()
        outage_log = OutageLog(log)
        while not (self._is_open or self._stop.is_set()):
            try:
                await prepare()
                self._is_open = True
            except (*STORAGE_ERRORS, QueueError, ApiError, aiohttp.ClientError, TimeoutError) as error:
                self._is_loading = isinstance(error, redis_errors.BusyLoadingError)
                if self._is_overdue:
                    cause = str(error) or "no answer in time"
                    outage_log.failed("jobs: cannot open the storage, and will keep trying: %s", cause)
                await asyncio.sleep(POLL_SECONDS)
        if self._is_open:
            outage_log.succeeded("jobs: the storage is open")
        return self._is_open

    @web.middleware
    async def guard(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Raise `ApiError` for a call that cannot be served now. Reading and cancelling work during a shutdown."""
        while not (self._is_open or self._is_overdue or self._stop.is_set()):  # noqa: ASYNC110 - one is a moving deadline
            await asyncio.sleep(POLL_SECONDS)
        adds_work = request.method == "POST" and not request.path.endswith("/cancel")
        if self._stop.is_set() and (adds_work or not self._is_open):
            raise unavailable("The gateway is shutting down, and takes no new jobs. Try again after its restart.")
        if self._is_open:
            return await handler(request)
        if self._is_loading:
            raise unavailable(LOADING_MESSAGE)
        raise unavailable("The Redis that stores the jobs is unavailable. The gateway's log says why, and what to do.")
