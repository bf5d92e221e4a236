"""Send a seed's requests in a closed or an open loop, and search for the highest rate within the SLO."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection, Sequence
from itertools import count
from math import ceil, inf
from random import Random

from lab.clients.http1 import Client

TIMEOUT_SECONDS = 60.0
SLO_QUANTILE = 0.95
RATE_STEP = 1.2
"""A larger step needs fewer trials, and leaves more to the interpolation."""
MAX_TRIALS = 10


class Load:
    """The clients of one URL. Every loop starts with the first body.

    Attributes:
        answers: each response to a body whose index is in `checked`. They are parsed later, outside the timing.
    """

    def __init__(self, client: Client, url: str, bodies: Sequence[bytes], checked: Collection[int]) -> None:
        self._client = client
        self._url = url
        self._bodies = bodies
        self._checked = checked
        self.answers: list[tuple[int, bytes]] = []
        self.failures: list[str] = []

    async def send(self, number: int) -> bool:
        """Send one request, and return whether it succeeded."""
        index = number % len(self._bodies)
        try:
            async with asyncio.timeout(TIMEOUT_SECONDS):
                response = await self._client.request(self._url, self._bodies[index])
        except (OSError, EOFError) as error:
            self.failures.append(type(error).__name__)
            return False
        if response.status != 200:
            self.failures.append(f"status {response.status}")
            return False
        if index in self._checked:
            self.answers.append((index, response.body))
        return True

    async def run_closed_loop(self, clients: int, seconds: float) -> int:
        """Keep requests in flight for this long, wait for the last of them, and return the number of successes."""
        numbers = count()
        ends_at = time.monotonic() + seconds

        async def run_client() -> int:
            successes = 0
            while time.monotonic() < ends_at:
                successes += await self.send(next(numbers))
            return successes

        return sum(await asyncio.gather(*(run_client() for _ in range(clients))))

    async def measure_p95_seconds(self, rate_rps: float, *, seconds: float, seed: int) -> float:
        """Send requests at random times. Latency counts from when each was due, and a failure makes it infinite."""

        async def measure_latency(number: int, due_at: float) -> float:
            return time.monotonic() - due_at if await self.send(number) else inf

        random = Random(seed)
        offsets = sorted(random.uniform(0, seconds) for _ in range(ceil(rate_rps * seconds)))
        started_at = time.monotonic()
        tasks = []
        for number, offset in enumerate(offsets):
            due_at = started_at + offset
            if due_at > time.monotonic():
                await asyncio.sleep(due_at - time.monotonic())
            tasks.append(asyncio.create_task(measure_latency(number, due_at)))
        latencies = sorted(await asyncio.gather(*tasks))
        return inf if latencies[-1] == inf else latencies[int(SLO_QUANTILE * len(latencies))]


async def find_slo_rate(
    measure_p95_seconds: Callable[[float], Awaitable[float]], rate_rps: float, slo_seconds: float
) -> float:
    """Step from this rate until one trial meets the SLO and one misses it, and interpolate.

    If all trials meet it, return the highest rate that was tried. If none does, return 0.
    """
    met = missed = None
    for _ in range(MAX_TRIALS):
        p95_seconds = await measure_p95_seconds(rate_rps)
        if p95_seconds <= slo_seconds:
            met = rate_rps, p95_seconds
            rate_rps *= RATE_STEP
        else:
            missed = rate_rps, p95_seconds
            rate_rps /= RATE_STEP
        if met and missed:
            met_rps, met_seconds = met
            missed_rps, missed_seconds = missed
            return met_rps + (missed_rps - met_rps) * (slo_seconds - met_seconds) / (missed_seconds - met_seconds)
    return met[0] if met else 0.0
