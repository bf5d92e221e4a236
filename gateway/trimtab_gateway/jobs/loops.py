"""Runs the background tasks of the jobs process through outages."""

import asyncio
import logging
from collections.abc import Awaitable, Callable

import aiohttp

from trimtab._outage_log import OutageLog
from trimtab.errors import QueueError
from trimtab_common.jobs.records import UnknownFormat
from trimtab_common.open_files import is_out_of_files
from trimtab_gateway.jobs.errors import STORAGE_ERRORS, ApiError
from trimtab_gateway.runtime.tasks import is_cancelled

POLL_SECONDS = 0.2
"""The pause of a task that has nothing to do. It delays webhooks and the counts of batches by as much."""
_OUTAGE_ERRORS = (*STORAGE_ERRORS, QueueError, ApiError, UnknownFormat, aiohttp.ClientError, TimeoutError)

log = logging.getLogger("gateway")


async def repeat(purpose: str, step: Callable[[], Awaitable[bool]], stop: asyncio.Event | None = None) -> None:
    """Call `step` until cancelled or stopped, at once if it returns True. Log when failures start and end."""
    outage_log = OutageLog(log)
    while not (is_cancelled() or (stop and stop.is_set())):
        has_more = False
        try:
            has_more = await step()
        except Exception as error:
            if not (isinstance(error, _OUTAGE_ERRORS) or is_out_of_files(error)):
                raise
            outage_log.failed("jobs: cannot %s, and will keep trying: %s", purpose, str(error) or "no answer in time")
        else:
            outage_log.succeeded("jobs: can %s again", purpose)
        await asyncio.sleep(0 if has_more else POLL_SECONDS)
