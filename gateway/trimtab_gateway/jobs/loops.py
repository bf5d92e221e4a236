"""Runs the background tasks of the jobs process through outages."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

import aiohttp

from trimtab.errors import QueueError
from trimtab_gateway.jobs.errors import STORAGE_ERRORS, ApiError
from trimtab_gateway.jobs.formats import UnknownFormat
from trimtab_gateway.runtime.tasks import is_cancelled

POLL_SECONDS = 0.2
"""The pause of a task that has nothing to do. It delays webhooks and the counts of batches by as much."""

log = logging.getLogger("gateway")


async def repeat(purpose: str, step: Callable[[], Awaitable[bool]]) -> None:
    """Call `step` until cancelled, at once if it returns True. Log the start and the end of each run of failures."""
    is_failing = False
    while not is_cancelled():
        has_more = False
        try:
            has_more = await step()
        except (*STORAGE_ERRORS, QueueError, ApiError, UnknownFormat, aiohttp.ClientError, TimeoutError) as error:
            if not is_failing:
                log.warning("jobs: cannot %s, and will keep trying: %s", purpose, str(error) or "no answer in time")
            is_failing = True
        else:
            if is_failing:
                log.info("jobs: can %s again", purpose)
            is_failing = False
        await asyncio.sleep(0 if has_more else POLL_SECONDS)
