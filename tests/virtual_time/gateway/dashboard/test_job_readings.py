"""The task that reads the stored jobs for the dashboard."""

import asyncio
from contextlib import suppress

from lab.clock.loop import run
from trimtab_gateway.dashboard.jobs import READ_SECONDS, JobFigures


class QueuesThatSwallowOneCancellation:
    """Behaves like redis-py when a cancellation arrives just as a command has been sent."""

    has_swallowed = False

    async def inspect(self):
        if not self.has_swallowed:
            with suppress(asyncio.CancelledError):
                await asyncio.Event().wait()
            self.has_swallowed = True
        return {}


def test_the_readings_end_although_redis_swallows_their_cancellation(clock):
    async def has_ended_after_a_stop():
        task = asyncio.create_task(JobFigures(clock).follow(QueuesThatSwallowOneCancellation()))
        await asyncio.sleep(1)
        task.cancel()
        await asyncio.sleep(READ_SECONDS + 1)
        return task.done()

    assert run(has_ended_after_a_stop())
