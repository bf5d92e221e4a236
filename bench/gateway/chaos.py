"""`make bench-gateway-chaos`: check that no request fails while pickers, Redis and the controller fail.

Mixed traffic flows through two gateways while these processes are killed and frozen. Settings: BENCH_MINUTES (20),
BENCH_FAULTS (42) sequential faults in that time, and BENCH_SEED (1).
"""

from __future__ import annotations

import asyncio
import itertools
import os
import random
import sys
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

from bench.fleet.harness import NAMESPACE, Environment, Scenario, start_environment
from bench.gateway.proxies import check_no_leaked_counts
from bench.report import Report
from lab.connections import Client
from lab.fleet import ServerSpec
from lab.gateway import Gateway

SECONDS = 60.0 * float(os.environ.get("BENCH_MINUTES", "20"))
FAULTS = int(os.environ.get("BENCH_FAULTS", "42"))
SEED = int(os.environ.get("BENCH_SEED", "1"))
SERVICE = "gateway"
CLIENTS = 8
"""Clients per gateway."""
REQUEST_TIMEOUT_SECONDS = 60.0
DISCONNECT_RATIO = 0.1
"""The fraction of requests whose client disconnects while sending, waiting or reading."""
SIZES = (0, 0, 0, 1000, 100_000)

Fault = tuple[str, Callable[[], object], Callable[[], object]]


def generate_faults(environment: Environment, gateways: list[Gateway]) -> Iterator[Fault]:
    """Yield faults endlessly, each as a description, a function that injects it, and one that repairs it."""
    for gateway in itertools.cycle(gateways):
        yield "a picker dies", gateway.picker.kill, gateway.start_picker
        yield "Redis dies", environment.redis.stop, environment.redis.restart
        yield "a picker is frozen", gateway.picker.pause, gateway.picker.resume
        yield (
            "the controller dies",
            environment.controller.kill,
            lambda: setattr(environment, "controller", environment.start_controller()),
        )
        yield "Redis is frozen", environment.redis.process.pause, environment.redis.process.resume
        yield "the controller is frozen", environment.controller.pause, environment.controller.resume


class Traffic:
    """Closed-loop clients and their results.

    `active_fault` names the active fault. `failed` lists the requests that got no 200 although their client waited.
    """

    def __init__(self) -> None:
        self.active_fault = "nothing"
        self.served: Counter[str] = Counter()
        self.failed: list[str] = []
        self.stopping = False

    async def client(self, url: str, rng: random.Random) -> None:
        """Send requests back to back until the run ends."""
        connections = Client("/v1/completions")
        while not self.stopping:
            body = b'{"work": %.2f, "prompt": "%s"}' % (rng.expovariate(1.0), b"x" * rng.choice(SIZES))
            disconnects, fault_at_start = rng.random() < DISCONNECT_RATIO, self.active_fault
            try:
                async with asyncio.timeout(rng.uniform(0.0, 0.1) if disconnects else REQUEST_TIMEOUT_SECONDS):
                    outcome: object = await connections.post(url, body)
            except (OSError, EOFError) as error:  # includes TimeoutError
                outcome = None if disconnects and isinstance(error, TimeoutError) else repr(error)
            if outcome == 200:
                self.served[fault_at_start] += 1
            elif outcome is not None:
                self.failed.append(f"{fault_at_start} -> {self.active_fault}: {outcome}")
            await asyncio.sleep(rng.uniform(0.0, 0.05))
        connections.close()


async def run_chaos(environment: Environment, gateways: list[Gateway]) -> Traffic:
    """Inject each fault in turn under traffic, with equal periods of fault and recovery."""
    traffic, pause = Traffic(), SECONDS / FAULTS / 2
    clients = [
        asyncio.create_task(traffic.client(gateway.url, random.Random(f"{SEED} {number} {gateway.port}")))
        for gateway in gateways
        for number in range(CLIENTS)
    ]
    for description, inject, repair in itertools.islice(generate_faults(environment, gateways), FAULTS):
        traffic.active_fault = description
        await asyncio.to_thread(inject)
        await asyncio.sleep(pause)
        await asyncio.to_thread(repair)
        traffic.active_fault = "nothing"
        await asyncio.sleep(pause)
    traffic.stopping = True
    await asyncio.gather(*clients)
    return traffic


def main() -> int:
    report = Report("gateway-chaos")
    scenario = Scenario(server_specs=(ServerSpec(slots=16, service_seconds=0.05),) * 3, rate=0.0)
    with tempfile.TemporaryDirectory(prefix="trimtab-bench-") as folder, ExitStack() as stack:
        environment = stack.enter_context(start_environment(scenario, Path(folder), (SERVICE,), {SERVICE: SERVICE}))
        endpoints = [server.endpoint for server in environment.fleets[0]]
        policy = f"{NAMESPACE}/{SERVICE}"
        gateways = [
            stack.enter_context(Gateway(Path(folder) / name, policy, environment.redis.url, fallback=endpoints))
            for name in ("one", "two")
        ]
        traffic = asyncio.run(run_chaos(environment, gateways))
        for what, served in traffic.served.items():
            report.row(broken=what, served=served)
        for line in traffic.failed[:20]:
            print("MISS", line, flush=True)
        served = traffic.served.total()
        report.check(
            f"failed, of {served:,} requests with {FAULTS} faults", len(traffic.failed), "0", not traffic.failed
        )
        check_no_leaked_counts(report, environment.redis, policy, "all faults")
    return report.finish()


if __name__ == "__main__":
    with suppress(KeyboardInterrupt):
        sys.exit(main())
