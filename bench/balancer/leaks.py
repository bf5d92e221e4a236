"""Check that in-flight counts return to zero after a million picks that end in every possible way."""

from __future__ import annotations

import asyncio
import gc
import os
import random
import threading
from contextlib import suppress

from trimtab.balancer import AsyncBalancer, Balancer
from trimtab.balancer.base import BalancerBase


class SimulatedError(Exception):
    pass


def drop_ticket(balancer: BalancerBase) -> None:
    balancer.pick()


def release_twice(balancer: BalancerBase) -> None:
    ticket = balancer.pick()
    ticket.release(ok=False)
    ticket.release()


def succeed(balancer: BalancerBase) -> None:
    with balancer.pick():
        pass


def fail(balancer: BalancerBase) -> None:
    with balancer.pick():
        raise SimulatedError


def interrupt(balancer: BalancerBase) -> None:
    with balancer.pick():
        raise KeyboardInterrupt


def abandon_generator(balancer: BalancerBase) -> None:
    def tokens():  # noqa: ANN202 - one line
        with balancer.pick():
            yield 1

    next(tokens())


REQUEST_ENDINGS = [drop_ticket, release_twice, succeed, fail, interrupt, abandon_generator]


def run_requests(balancer: BalancerBase, count: int, seed: int) -> None:
    """Make `count` picks, ending each in a randomly chosen way."""
    rng = random.Random(seed)
    for _ in range(count):
        with suppress(SimulatedError, KeyboardInterrupt):
            rng.choice(REQUEST_ENDINGS)(balancer)


def count_in_flight(balancer: BalancerBase) -> int:
    """Collect garbage, and return the requests that the balancer still counts as in flight."""
    gc.collect()
    return sum(balancer.status().in_flight.values())


def run_in_fork(balancer: BalancerBase, count: int, seed: int) -> int:
    """Run picks in a child forked mid-traffic, and return the child's final in-flight count."""
    child = os.fork()
    if child == 0:
        code = 99
        try:
            run_requests(balancer, count, seed)
            code = min(98, count_in_flight(balancer))
        finally:
            os._exit(code)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


def run_threads_and_forks(balancer: Balancer, picks: int, forks: int = 10) -> tuple[int, int]:
    """Run picks in threads and forks; return the leaked counts of this process and of the children."""
    threads = [threading.Thread(target=run_requests, args=(balancer, picks // 4, seed)) for seed in range(4)]
    for thread in threads:
        thread.start()
    in_children = sum(run_in_fork(balancer, 1000, seed) for seed in range(forks))
    for thread in threads:
        thread.join()
    return count_in_flight(balancer), in_children


async def run_tasks(balancer: AsyncBalancer, picks: int, batch: int = 1000) -> int:
    """Run picks in tasks that are randomly cancelled, fail or time out; return the leaked in-flight count."""
    rng = random.Random(1)

    async def request() -> None:
        async with asyncio.timeout(0.0008), balancer.pick():
            await asyncio.sleep(rng.random() * 0.001)
            if rng.random() < 0.2:
                raise SimulatedError

    for _ in range(picks // batch):
        group = [asyncio.create_task(request()) for _ in range(batch)]
        await asyncio.sleep(0.0004)
        for task in rng.sample(group, batch // 5):
            task.cancel()
        await asyncio.gather(*group, return_exceptions=True)
    return count_in_flight(balancer)
