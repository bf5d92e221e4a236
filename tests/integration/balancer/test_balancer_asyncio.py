"""What only the asyncio form has: `start()` and event loops."""

import asyncio
import subprocess
import sys

import pytest
from balancer_lab import POLICY
from support.eventually import PATIENCE_SECONDS

from trimtab import AsyncBalancer, NoEndpoints
from trimtab.balancer import State

pytestmark = pytest.mark.integration

A, B = "http://10.0.0.1:8000", "http://10.0.0.2:8000"


async def eventually(condition):
    async with asyncio.timeout(PATIENCE_SECONDS):
        while not condition():  # noqa: ASYNC110 - a thread of no loop may be what changes it
            await asyncio.sleep(0.01)


def seq(balancer):
    return balancer.status().seq


def test_async_balancer_picks_up_a_ranking_published_after_start(lab):
    async def main():
        balancer = AsyncBalancer(POLICY, lab.url, wait_seconds=0.1, poll_seconds=0.1)
        with pytest.raises(NoEndpoints):
            balancer.pick()
        await balancer.start()
        assert balancer.status().state is State.NONE
        lab.publish(1, {A: 1.0}, announce=False)
        await eventually(lambda: seq(balancer) == 1)
        await balancer.close()

    asyncio.run(main())


def test_async_balancer_works_in_successive_event_loops(lab):
    lab.publish(1, {A: 1.0})
    balancer = AsyncBalancer(POLICY, lab.url, wait_seconds=PATIENCE_SECONDS)

    async def first():
        await balancer.start()
        assert balancer.best() == A  # and the loop ends with the task still running

    async def second():
        lab.publish(2, {B: 1.0})
        assert balancer.pick().endpoint == A  # what is known; and it starts to follow anew
        await eventually(lambda: seq(balancer) == 2)
        await balancer.close()

    asyncio.run(first())
    asyncio.run(second())
    assert lab.rows() == set()


def test_async_balancer_resumes_syncing_when_entered_again(lab):
    balancer = AsyncBalancer(POLICY, lab.url, wait_seconds=PATIENCE_SECONDS)

    async def lifespan():
        async with balancer:
            await eventually(lambda: balancer.best() == only)

    for number, only in enumerate([A, B], start=1):
        lab.publish(number, {only: 1.0})
        asyncio.run(lifespan())
    assert lab.rows() == set()


CLOSED_LOOP = """
import asyncio, sys
from trimtab import AsyncBalancer

balancer = AsyncBalancer(sys.argv[1], sys.argv[2], wait_seconds=180)
first = asyncio.new_event_loop()
first.run_until_complete(balancer.start())
first.close()
print(balancer.status().state, flush=True)
next_endpoint = input()

async def main():
    while balancer.pick().endpoint != next_endpoint:
        await asyncio.sleep(0.01)
    await balancer.close()

asyncio.run(main())
"""


def test_async_balancer_restarts_after_its_loop_closed_without_cancelling_it(lab):
    """Close the loop after `run_until_complete()`, in a subprocess because leak warnings can come at any time."""
    lab.publish(1, {A: 1.0})
    command = [sys.executable, "-c", CLOSED_LOOP, POLICY, lab.url]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as program:
        try:
            assert program.stdout.readline().strip() == State.LAST_GOOD
            lab.publish(2, {B: 1.0})
            program.communicate(B, timeout=PATIENCE_SECONDS)
        finally:
            program.kill()
    assert program.returncode == 0
