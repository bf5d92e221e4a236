"""Ends the jobs that are open when the process stops."""

import asyncio
import logging
from collections.abc import Collection

from trimtab.queue.worker import STOP_GRACE_SECONDS
from trimtab_gateway.jobs.loops import POLL_SECONDS
from trimtab_gateway.jobs.running.forwarder import Forwarder
from trimtab_gateway.jobs.storage.store import SILENCE_SECONDS

log = logging.getLogger("gateway")


async def finish_jobs(forwarders: Collection[Forwarder]) -> None:
    """Wait for the responses to all open jobs, and then for at most the grace period until they are stored."""
    for forwarder in forwarders:
        await forwarder.wait_for_responses()
    job_ids = {task: job_id for forwarder in forwarders for task, job_id in forwarder.open_jobs.items()}
    pending = await _wait(job_ids, SILENCE_SECONDS)
    if not pending:
        return
    remaining_seconds = STOP_GRACE_SECONDS - SILENCE_SECONDS
    log.info(
        "jobs: waiting up to %g s for Redis to store the results; send the signal again to stop now", remaining_seconds
    )
    pending = await _wait(pending, remaining_seconds)
    if pending:
        unstored = ", ".join(sorted(job_ids[task] for task in pending))
        log.warning("jobs: results not stored, so these jobs run again if Redis has kept its data: %s", unstored)
    while pending:  # redis-py can swallow a cancellation
        for task in pending:
            task.cancel()
        pending = await _wait(pending, POLL_SECONDS)


async def _wait(tasks: Collection[asyncio.Task[None]], seconds: float) -> set[asyncio.Task[None]]:
    """Wait up to `seconds` for any number of tasks, and return those that have not ended."""
    return (await asyncio.wait(tasks, timeout=seconds))[1] if tasks else set()
