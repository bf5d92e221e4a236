"""`make bench-zero`: measure scale to zero and back on a real control plane, with cold starts of 20 to 90 s.

Each service scales to zero, gets a request at a random time, and scales to zero again. BENCH_SERVICES services run in
parallel, for BENCH_CYCLES cycles each. With BENCH_HARM=1, the controller, Redis or the API server is killed about every
30 s, and only the responses are checked.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path
from random import Random

from bench.report import Report
from bench.zero.environment import INTERVAL_SECONDS, NAMESPACE, START_SECONDS, Environment, wait_asleep
from lab.connections import Client
from trimtab import AsyncBalancer

SERVICES, CYCLES = int(os.environ.get("BENCH_SERVICES", "10")), int(os.environ.get("BENCH_CYCLES", "5"))
INJECT_FAULTS, FAULT_INTERVAL_SECONDS = bool(os.environ.get("BENCH_HARM")), (15.0, 45.0)
WAIT_SECONDS = 600.0


@dataclass(frozen=True, slots=True)
class ScaleUp:
    """One scale-up from zero: the seconds that the request waited, and the seconds of the server's cold start."""

    service: str
    answered: bool
    waited: float
    start: float

    @property
    def overhead_seconds(self) -> float:
        """The seconds that the request waited beyond the server's cold start."""
        return self.waited - self.start


async def send_request(environment: Environment, service: str, balancer: AsyncBalancer) -> ScaleUp:
    """Send one request that waits for a server to become available, and return its timings."""
    sent_at, client = time.monotonic(), Client("/v1/completions")
    async with balancer.pick(wait_seconds=WAIT_SECONDS) as endpoint:
        waited = time.monotonic() - sent_at
        status = await client.post(endpoint, json.dumps({"work": 0.1}).encode())
    client.close()
    return ScaleUp(service, status == 200, waited, environment.pods.of(service)[-1].cold_start_seconds)


async def run_cycles(environment: Environment, service: str, seed: int) -> list[ScaleUp]:
    """Run all scale-to-zero cycles of one service."""
    rng, scale_ups = Random(seed), []
    async with AsyncBalancer(f"{NAMESPACE}/{service}", environment.redis_url) as balancer:
        for _ in range(CYCLES):
            await asyncio.to_thread(wait_asleep, environment, service)
            await asyncio.sleep(rng.uniform(0.0, INTERVAL_SECONDS))
            scale_ups.append(await send_request(environment, service, balancer))
            print(
                f"{service}: waited {scale_ups[-1].waited:.1f} s, of which the start took {scale_ups[-1].start:.1f} s",
                flush=True,
            )
    return scale_ups


async def inject_faults(environment: Environment) -> None:
    """Kill and restart random components until cancelled."""
    rng = Random(1)
    while True:
        await asyncio.sleep(rng.uniform(*FAULT_INTERVAL_SECONDS))
        print(f"killed: {await asyncio.to_thread(environment.kill_random_component, rng)}", flush=True)


async def run_services(environment: Environment, services: list[str]) -> list[ScaleUp]:
    """Run the cycles of all services concurrently."""
    harming = asyncio.ensure_future(inject_faults(environment)) if INJECT_FAULTS else None
    scale_ups = await asyncio.gather(*(run_cycles(environment, service, seed) for seed, service in enumerate(services)))
    if harming is not None:
        harming.cancel()
    return [wake for wakes in scale_ups for wake in wakes]


def main() -> int:
    """Run the benchmark and return its exit code."""
    services, report = [f"model-{n}" for n in range(SERVICES)], Report("zero")
    with (
        tempfile.TemporaryDirectory(prefix="trimtab-zero-") as folder,
        Environment(Path(folder), services) as environment,
    ):
        wakes = asyncio.run(run_services(environment, services))
    over = sorted(wake.overhead_seconds for wake in wakes)
    report.row(
        wakes=len(wakes),
        **{"start, s": "{:g} to {:g}".format(*START_SECONDS)},
        **{"on top, median s": over[len(over) // 2], "on top, most s": over[-1]},
    )
    report.check(
        "requests answered",
        sum(wake.answered for wake in wakes),
        f"{SERVICES * CYCLES}",
        all(w.answered for w in wakes),
    )
    if INJECT_FAULTS:
        return report.finish()
    report.check(
        "most on top of a server's own start, s", over[-1], f"<= {INTERVAL_SECONDS:g}", over[-1] <= INTERVAL_SECONDS
    )
    return report.finish()


if __name__ == "__main__":
    sys.exit(main())
