"""An open-loop load generator that sends identical requests at identical times through several load balancers.

`python -m lab.load PLAN.json` runs in its own process so that nothing delays it. It writes one JSON line at the start,
one per request, and one at the end. Arrivals are Poisson and do not slow down with the servers. Latency is measured
from each request's scheduled time, so it includes queueing at the limit and the generator's own delay.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import random
import resource
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from redis import Redis, RedisError
from redis.backoff import NoBackoff
from redis.retry import Retry

from lab.connections import Client
from lab.limiter import ConcurrencyLimiter
from lab.pickers import LeastInFlight, Picker, RoundRobin
from trimtab import AsyncBalancer, NoEndpoints
from trimtab.contract import Keys, QueueKeys

ROUND_ROBIN = "round robin"
LEAST_IN_FLIGHT = "least in flight"
TRIMTAB = "trimtab"
MAX_ATTEMPTS = 2
POLL_SECONDS = 0.5
LEASE_SECONDS = 5
FIRST_POLL_TIMEOUT_SECONDS = 5.0
SIGMA = 0.5
LIMIT = "limit"


@dataclass(frozen=True, slots=True)
class Phase:
    """A period of constant load, with `rate` in requests/s per load balancer."""

    name: str
    seconds: float
    rate: float


@dataclass(frozen=True, slots=True)
class LoadPlan:
    """The configuration of a load run, as stored in the plan file.

    Args:
        contestants: for each load balancer, a file with a JSON list of endpoints, reloaded when it changes. All except
            LEAST_IN_FLIGHT and TRIMTAB use round robin; a gateway's list has one URL. TRIMTAB reads its list once, as a
            fallback until a ranking is published.
        policy: `namespace/name` of the policy whose ranking and concurrency limit TRIMTAB follows.
        queue: the request queue in whose Redis keys the requests waiting at the limit are reported.
        body: the request body, with a placeholder for the amount of work, whose mean is `usual`.
    """

    phases: tuple[Phase, ...]
    contestants: dict[str, str]
    redis_url: str
    policy: str
    queue: str = "model_requests"
    path: str = "/v1/completions"
    body: str = '{"work": %g}'
    usual: float = 1.0
    timeout_seconds: float = 30.0
    seed: int = 1

    @classmethod
    def read(cls, path: Path) -> LoadPlan:
        """Load a plan from a JSON file."""
        raw = json.loads(path.read_text(encoding="utf-8"))
        return cls(**{**raw, "phases": tuple(Phase(**phase) for phase in raw["phases"])})

    def write(self, path: Path) -> None:
        """Save the plan as a JSON file."""
        path.write_text(json.dumps(asdict(self)), encoding="utf-8")


@dataclass(frozen=True, slots=True)
class Arrival:
    """A scheduled request: seconds after the start, its phase, and its work as a multiple of the mean."""

    at: float
    phase: str
    work: float


def generate_arrivals(phases: Sequence[Phase], seed: int) -> Iterator[Arrival]:
    """Yield Poisson arrivals at each phase's rate, deterministically for a given seed."""
    rng = random.Random(seed)  # noqa: S311 - a simulation
    start = 0.0
    for phase in phases:
        at = start + rng.expovariate(phase.rate)
        while at < start + phase.seconds:
            yield Arrival(at, phase.name, rng.lognormvariate(-SIGMA * SIGMA / 2, SIGMA))
            at += rng.expovariate(phase.rate)
        start += phase.seconds


class BalancerUnderTest:
    """One load balancer under test, with its endpoint picker and concurrency limiter."""

    def __init__(self, name: str, picker: Picker, client: Client, plan: LoadPlan) -> None:
        self.name = name
        self.limiter = ConcurrencyLimiter()
        self._picker = picker
        self._client = client
        self._plan = plan

    async def serve(self, arrival: Arrival, due: float, write: Callable[[dict[str, Any]], None]) -> None:
        """Send a request scheduled for the monotonic time `due`, and write its result row."""
        send_delay = time.monotonic() - due
        row = {"kind": "request", "side": self.name, "phase": arrival.phase, "due": round(arrival.at, 3)}
        body = (self._plan.body % (self._plan.usual * arrival.work)).encode()
        tried: list[str] = []
        status, waited = 0, 0.0
        try:
            async with asyncio.timeout_at(asyncio.get_running_loop().time() + self._plan.timeout_seconds - send_delay):
                await self.limiter.acquire()
                try:
                    waited = time.monotonic() - due
                    status = await self._send(body, tried)
                finally:
                    self.limiter.release()
        except TimeoutError:
            pass  # status 0
        except asyncio.CancelledError:
            row["unfinished"] = True
            raise
        finally:
            seconds = time.monotonic() - due
            endpoint = tried[-1] if tried else None
            write(
                {
                    **row,
                    "seconds": seconds,
                    "late": send_delay,
                    "waited": waited,
                    "status": status,
                    "endpoint": endpoint,
                }
            )

    async def _send(self, body: bytes, tried: list[str]) -> int:
        """Send a request, retrying once on another endpoint after a connection error.

        Append each endpoint used to `tried`. Return the status code, or 0 if there was no response.
        """
        with contextlib.suppress(NoEndpoints):
            for _ in range(MAX_ATTEMPTS):
                claim = self._picker.pick(exclude=tried)
                with contextlib.suppress(OSError, EOFError), claim as endpoint:
                    tried.append(endpoint)
                    status, served_by = await self._client.post_with_server(endpoint, body)
                    tried[-1] = served_by or endpoint
                    claim.release(ok=status < 500)
                    return status
        return 0


class ConfigWatcher(threading.Thread):
    """A thread that polls the concurrency limit and endpoint files, and reports the queue's state to Redis."""

    def __init__(self, plan: LoadPlan, on_change: Callable[[str, Any], None], limiter: ConcurrencyLimiter) -> None:
        super().__init__(name="watch", daemon=True)
        self._plan = plan
        self._on_change = on_change
        self._limiter = limiter
        self._seen: dict[str, Any] = {}
        self._halt = threading.Event()
        self.first_poll_done = threading.Event()
        """Set after the first poll."""

    def stop(self) -> None:
        """End the thread."""
        self._halt.set()
        self.join(5)

    def run(self) -> None:
        """Poll until stopped, passing each changed value to the callback."""
        keys = Keys(self._plan.policy)
        options = {"decode_responses": True, "socket_timeout": 1, "socket_connect_timeout": 1}
        redis = Redis.from_url(self._plan.redis_url, retry=Retry(NoBackoff(), 0), health_check_interval=0, **options)
        with redis:
            while True:
                for name, path in self._plan.contestants.items():
                    if name != TRIMTAB:
                        with contextlib.suppress(OSError, ValueError):
                            self._notify_if_changed(name, Path(path).read_text(encoding="utf-8"))
                with contextlib.suppress(RedisError, ValueError, KeyError):
                    self._notify_if_changed(LIMIT, redis.get(keys.limit))
                    self._report_queue_state(redis, keys.queue(self._plan.queue))
                self.first_poll_done.set()
                if self._halt.wait(POLL_SECONDS):
                    return

    def _report_queue_state(self, redis: Redis, keys: QueueKeys) -> None:
        """Write the queued and in-flight requests to the request queue's Redis keys, for the controller."""
        now = time.time() * 1000
        waiting = {f"waiting-{i}": now for i in range(self._limiter.waiting())}
        leases = {f"lease-{i}": now + LEASE_SECONDS * 1000 for i in range(self._limiter.in_flight)}
        with redis.pipeline(transaction=True) as pipe:
            for key, members in ((keys.waiting, waiting), (keys.leases, leases)):
                pipe.delete(key)
                if members:
                    pipe.zadd(key, members)
                    pipe.expire(key, LEASE_SECONDS)
            pipe.execute()

    def _notify_if_changed(self, name: str, text: Any) -> None:
        if isinstance(text, str) and self._seen.get(name) != text:
            self._on_change(name, json.loads(text))
            self._seen[name] = text


async def run(plan: LoadPlan, write: Callable[[dict[str, Any]], None]) -> None:
    """Run all phases of the plan. Requests still in flight at the end are written as unfinished."""
    loop = asyncio.get_running_loop()
    client = Client(plan.path)
    balancer = AsyncBalancer(plan.policy, plan.redis_url, fallback=_read_fallback(plan))
    baselines: dict[str, RoundRobin | LeastInFlight] = {
        name: RoundRobin() for name in plan.contestants if name != TRIMTAB
    }
    if LEAST_IN_FLIGHT in baselines:
        baselines[LEAST_IN_FLIGHT] = LeastInFlight(seed=plan.seed)
    pickers: dict[str, Picker] = {TRIMTAB: balancer, **baselines}
    sides = [BalancerUnderTest(name, pickers[name], client, plan) for name in plan.contestants]
    limiter = next((side.limiter for side in sides if side.name == TRIMTAB), ConcurrencyLimiter())
    handlers: dict[str, Callable[[Any], None]] = {name: picker.replace for name, picker in baselines.items()}
    # Queue workers obey the concurrency limit; a gateway's clients are unaware of it.
    handlers[LIMIT] = limiter.set_limit if TRIMTAB in plan.contestants else lambda _limit: None

    def changed(name: str, value: Any) -> None:
        loop.call_soon_threadsafe(handlers[name], value)

    watcher = ConfigWatcher(plan, changed, limiter)
    watcher.start()
    stop = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop.set)
    await loop.run_in_executor(None, watcher.first_poll_done.wait, FIRST_POLL_TIMEOUT_SECONDS)
    if TRIMTAB in plan.contestants:
        await balancer.start()
    start = time.monotonic()
    write({"kind": "start", "at": time.time()})
    tasks: set[asyncio.Task[None]] = set()

    async def sleep_until(moment: float) -> bool:
        """Sleep until a monotonic time; return False if a stop was requested."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(max(0.0, moment - time.monotonic())):
                await stop.wait()
        return not stop.is_set()

    try:
        for arrival in generate_arrivals(plan.phases, plan.seed):
            due = start + arrival.at
            if due > time.monotonic() and not await sleep_until(due):
                break
            for side in sides:
                task = asyncio.create_task(side.serve(arrival, due, write))
                tasks.add(task)
                task.add_done_callback(tasks.discard)
        await sleep_until(start + sum(phase.seconds for phase in plan.phases))
    finally:
        unfinished = list(tasks)
        for task in unfinished:
            task.cancel()
        await asyncio.gather(*unfinished, return_exceptions=True)
        client.close()
        watcher.stop()
        await balancer.close()


def _read_fallback(plan: LoadPlan) -> list[str]:
    """Read the endpoints to use until a ranking is published; return none if the file is missing."""
    with contextlib.suppress(OSError, ValueError, KeyError):
        return [str(name) for name in json.loads(Path(plan.contestants[TRIMTAB]).read_text(encoding="utf-8"))]
    return []


def main(arguments: list[str]) -> None:
    """Run the plan of the file named on the command line; rows go to stdout."""
    plan = LoadPlan.read(Path(arguments[0]))

    def write(row: dict[str, Any]) -> None:
        sys.stdout.write(json.dumps(row) + "\n")
        sys.stdout.flush()  # so that no rows are lost if the process is killed

    started_at = time.monotonic()
    asyncio.run(run(plan, write))
    used = resource.getrusage(resource.RUSAGE_SELF)
    write({"kind": "end", "cpu": (used.ru_utime + used.ru_stime) / (time.monotonic() - started_at)})


if __name__ == "__main__":
    main(sys.argv[1:])
