"""Check that `serve --slots` is exact: servers that answer 409 while they are busy must never do so.

Twice as many callers as slots send jobs of 20 to 400 ms in a closed loop, each to a random gateway.
Several gateways share a Redis. The slots' utilisation shows what the exactness costs.
"""

import argparse
import asyncio
import tempfile
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import AsyncExitStack
from functools import partial
from http import HTTPStatus
from itertools import product
from pathlib import Path
from random import Random

from lab.models.servers.calls import Call
from lab.models.servers.plain import ServerSpec, build_servers
from lab.redis import RedisServer
from lab.simulations.arguments import positive
from lab.simulations.gateway.clients import RETRY_PAUSE_SECONDS
from lab.simulations.gateway.replay import listen, run_trimtab, start_proxy
from lab.simulations.gateway.sockets import HttpClient
from lab.simulations.report import Report

SERVERS = 4
CALLERS_PER_SLOT = 2
JOB_SECONDS = (0.02, 0.4)


async def call_gateways(clients: Sequence[HttpClient], callers: int, seconds: float) -> tuple[Counter[int], float]:
    """Run the callers. Return the responses by status, and the mean number of busy slots."""
    statuses: Counter[int] = Counter()
    work_seconds: list[float] = []
    started_at = time.monotonic()

    async def call(random: Random) -> None:
        while time.monotonic() < started_at + seconds:
            job_seconds = random.uniform(*JOB_SECONDS)
            status = (await random.choice(clients).send(Call(seconds=job_seconds))).status
            statuses[status] += 1
            if status == HTTPStatus.OK:
                work_seconds.append(job_seconds)
            else:
                await asyncio.sleep(RETRY_PAUSE_SECONDS)

    await asyncio.gather(*(call(Random(seed)) for seed in range(callers)))
    return statuses, sum(work_seconds) / (time.monotonic() - started_at)


async def run_fleet(gateways: int, slots: int, seconds: float, folder: Path) -> tuple[Counter[int], float]:
    """Start the servers and gateways, and return the result of `call_gateways`."""
    async with AsyncExitStack() as stack:
        addresses = await listen(build_servers(ServerSpec("refuse", slots), [1.0] * SERVERS), stack)
        flags = [f"--slots={slots}"]
        if gateways > 1:
            redis = stack.enter_context(RedisServer.start(folder / "redis"))
            flags.append(f"--redis-url={redis.url}")
        clients = [await start_proxy(partial(run_trimtab, flags=flags), addresses, stack) for _ in range(gateways)]
        return await call_gateways(clients, CALLERS_PER_SLOT * SERVERS * slots, seconds)


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser("python -m bench busy-servers", description=__doc__)
    parser.add_argument("--gateways", nargs="+", type=positive(int), default=(1, 3), metavar="N", help="default: 1 3")
    parser.add_argument("--slots", nargs="+", type=positive(int), default=(1, 2), metavar="N", help="default: 1 2")
    parser.add_argument("--seconds", type=positive(float), default=20.0, help="of each run; default: 20")
    options = parser.parse_args(argv)
    report = Report(f"{SERVERS} servers that answer 409 while they are busy")
    all_statuses: Counter[int] = Counter()
    for gateways, slots in product(options.gateways, options.slots):
        with tempfile.TemporaryDirectory(prefix="trimtab-bench-") as folder:
            statuses, busy_slots = asyncio.run(run_fleet(gateways, slots, options.seconds, Path(folder)))
        all_statuses += statuses
        report.row(
            gateways=gateways,
            slots=slots,
            requests=statuses.total(),
            succeeded=statuses[HTTPStatus.OK],
            conflicts=statuses[HTTPStatus.CONFLICT],
            utilisation=busy_slots / (SERVERS * slots),
        )
    conflicts = all_statuses[HTTPStatus.CONFLICT]
    other_failures = all_statuses.total() - all_statuses[HTTPStatus.OK] - conflicts
    report.check("requests that went to a busy server", conflicts, "0", not conflicts)
    report.check("other failed requests", other_failures, "0", not other_failures)
    return report.finish()
