"""The queue for asyncio: the same scripts, settings and guarantees as `RequestQueue`."""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import Awaitable, Iterable, Sequence
from functools import partial
from types import TracebackType
from typing import Any, Self

from redis import Redis, RedisCluster
from redis.asyncio import Redis as AsyncRedis
from redis.asyncio import RedisCluster as AsyncRedisCluster

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab._pickling import PickledByArguments
from trimtab.errors import LeaseLost, QueueError, QueueUnavailable, RequestCancelled, WaitTimedOut
from trimtab.queue import protocol as wire
from trimtab.queue.async_transport import ClusterLink, ResultSubscriber, connect, persist
from trimtab.queue.async_worker import AsyncHandler, work
from trimtab.queue.counters import Inspection, inspection
from trimtab.queue.job import DeadLetter, Job
from trimtab.queue.lease_renewer import LeaseRenewer, TakePlan
from trimtab.queue.notifier import ALONE_PAUSE_SECONDS
from trimtab.queue.protocol import Protocol, Request, Settings, Settlement, script
from trimtab.queue.transport import CALL_SECONDS, routing_errors

RESULT_POLL_SECONDS = 5.0
"""A waiter is told by a message; should that get lost with a connection, it looks by itself."""


class AsyncRequestQueue(PickledByArguments):
    """`RequestQueue` for asyncio; see there for the arguments that are not listed. It may be used in many event loops.

    Args:
        redis: URL or client (`redis.asyncio.Redis`, a Sentinel's `master_for`, `redis.asyncio.RedisCluster`).
        keeper: URL or client of `redis` (not `redis.asyncio`) for the thread that renews leases; not needed when `redis` is an
            URL. A thread, so that a handler which computes for longer than a lease keeps it.
    """

    def __init__(
        self,
        policy: str,
        redis: str | AsyncRedis | AsyncRedisCluster = "redis://localhost:6379/0",
        *,
        keeper: str | Redis | RedisCluster | None = None,
        name: str = "model_requests",
        default_limit: int = 5,
        lease_seconds: float = 10.0,
        max_length: int | None = 10_000,
        max_attempts: int = 3,
        result_ttl_seconds: float = 600.0,
        priority_seconds: float = 30.0,
        backoff_seconds: float = 1.0,
        timeout_seconds: float = 5.0,
        max_dead_letters: int = 10_000,
        dead_letter_ttl_seconds: float = 604_800.0,
        _clock: Clock = SYSTEM_CLOCK,
    ) -> None:
        if keeper is None and not isinstance(redis, str):
            raise ValueError(
                "give `keeper`: an URL or a client of `redis` to the same server, for the thread that renews leases"
            )
        self.settings = Settings(
            default_limit,
            lease_seconds,
            max_length,
            max_attempts,
            result_ttl_seconds,
            priority_seconds,
            backoff_seconds,
            timeout_seconds,
            max_dead_letters,
            dead_letter_ttl_seconds,
        )
        self._clock = _clock
        self.protocol = Protocol(policy, name, self.settings)
        self._link = connect(redis, self.protocol.all_keys)
        self._keeper = LeaseRenewer(self.protocol, keeper if keeper is not None else str(redis), _clock)
        self._subscriber = ResultSubscriber(self._link, f"{self.protocol.keys.waiters}:", timeout_seconds)
        self._cancels: set[asyncio.Task[bool]] = set()

    # Producers

    async def enqueue(
        self,
        payload: bytes,
        *,
        id: str | None = None,  # noqa: A002 - the public word for it
        priority: int = 0,
        deadline: float | None = None,
        cost: int = 1,
        due: wire.Time | None = None,
    ) -> str:
        """Put one request in line and return its id. See `RequestQueue.enqueue`."""
        return (await self.enqueue_many([Request(payload, id, priority, deadline, cost, due)]))[0]

    async def enqueue_many(self, requests: Iterable[Request | bytes]) -> list[str]:
        """Put up to 500 requests in line in one round trip: all of them or, with QueueFull, none. Returns their ids."""
        batch = [Request(request) if isinstance(request, bytes) else request for request in requests]
        if not batch:
            return []
        arguments, ids = self.protocol.enqueue(batch)
        if isinstance(self._link, ClusterLink):  # redis-py repeats a cluster's calls by itself
            wire.mark_repeated(arguments)
        self.protocol.check_accepted(await self._run_script(script("enqueue"), arguments, mark_repeats=True))
        return ids

    async def wait(self, id: str, timeout_seconds: float | None = None) -> bytes:  # noqa: A002 - the public word for it
        """The result of a request, as soon as it is there; raises as `RequestQueue.wait`. All waiters share one connection."""
        result = await self._fetch_result(id, register=False)
        if result is not None:
            return result
        try:
            async with asyncio.timeout(timeout_seconds):
                async with self._subscriber.subscription(id) as notified:
                    # Subscribed; now register, and look: whatever ends the request from here on is heard.
                    while True:
                        notified.clear()
                        result = await self._fetch_result(id, register=True)
                        if result is not None:
                            return result
                        try:
                            async with asyncio.timeout(RESULT_POLL_SECONDS):
                                await notified.wait()
                        except TimeoutError:
                            await self.step([], 0)  # see RequestQueue.wait
        except TimeoutError:
            result = await self._sweep_and_fetch_result(id) if timeout_seconds else None
        if result is None:
            raise WaitTimedOut(id, timeout_seconds or 0.0)
        return result

    async def _sweep_and_fetch_result(self, name: str) -> bytes | None:
        """Check once more before a timeout. Without workers, waits shorter than RESULT_POLL_SECONDS would never see an expiry."""
        with contextlib.suppress(TimeoutError, QueueUnavailable):
            async with asyncio.timeout(CALL_SECONDS):
                await self.step([], 0)
                return await self._fetch_result(name, register=False)
        return None

    async def _fetch_result(self, name: str, *, register: bool) -> bytes | None:
        return wire.parse_result(
            name, await self._run_script(script("look"), [name.encode(), b"1" if register else b"0"])
        )

    async def cancel(self, id: str) -> bool:  # noqa: A002 - the public word for it
        """Call a request off; see `RequestQueue.cancel`. An asyncio handler that has it is cancelled as a task is.

        It is carried out also when the caller is being cancelled itself, as a web server does when a page is closed.
        """
        call = asyncio.create_task(self._cancel(id))
        self._cancels.add(call)
        call.add_done_callback(self._cancels.discard)
        return await asyncio.shield(call)

    async def _cancel(self, id: str) -> bool:  # noqa: A002 - as above
        if await self._run_script(script("cancel"), [id.encode()]) != b"0":
            return True
        try:
            await self._fetch_result(id, register=False)
        except RequestCancelled:
            return True
        except QueueUnavailable:
            raise
        except QueueError:
            pass
        return False

    # Workers

    async def take(self, n: int = 1, wait_seconds: float = 0.0) -> list[Job]:
        """Lease up to `n` requests, at most 500, waiting up to `wait_seconds` for the first. Renewed until settled."""
        deadline = self._clock.monotonic() + wait_seconds
        should_poll = wait_seconds <= 0 or not self._keeper.notifier.is_known_empty
        while True:
            jobs = (await self.step([], n))[1] if should_poll else []
            idle_since = self._clock.monotonic()
            if jobs or idle_since >= deadline:
                return jobs
            should_poll = await self.idle(deadline - idle_since)
            self._keeper.expire_leaked_jobs(sys._getframe(1), self._clock.monotonic() - idle_since)  # noqa: SLF001 - the caller's frame

    async def idle(self, seconds: float) -> bool:
        """Wait until there may be something to take; at most `seconds`. Returns whether to ask for it now."""
        self._keeper.listen()
        if self._keeper.alone:  # a wake-up would be for others
            await asyncio.sleep(min(seconds, ALONE_PAUSE_SECONDS))
            return True
        notifier, woken = self._keeper.notifier, asyncio.Event()
        wake = partial(asyncio.get_running_loop().call_soon_threadsafe, woken.set)
        try:
            async with asyncio.timeout(min(seconds, notifier.register_waiter(wake))):
                await woken.wait()
        except TimeoutError:
            pass
        except BaseException:
            notifier.hand_over_wakeup(wake)
            raise
        return notifier.unregister_waiter(wake)

    def time_out(self, job: Job, seconds: float) -> None:
        """Count this attempt as failed unless it is settled within so many seconds. For loops of your own; `work` does it too."""
        self._keeper.time_out(job, seconds)

    async def complete(self, job: Job, result: bytes = b"", *, take: int = 0) -> list[Job]:
        """Settle a job with its result and, in the same round trip, take the next ones. Raises LeaseLost."""
        return await self.settle([wire.completion(job, result)], take=take)

    async def complete_many(self, results: Iterable[tuple[Job, bytes]], *, take: int = 0) -> list[Job]:
        """The same for several jobs. LeaseLost names the lost ones; the others are settled all the same."""
        return await self.settle([wire.completion(job, result) for job, result in results], take=take)

    async def fail(
        self, job: Job, reason: str = "failed", *, retry: bool = True, after_seconds: float | None = None
    ) -> None:
        """Settle a job as failed: tried again after a back-off until `max_attempts`, or with `retry=False` a dead letter."""
        await self.settle([self.protocol.failure(job, reason, retry, after_seconds)])

    async def release(self, jobs: Iterable[Job]) -> None:
        """Give jobs back unstarted, to their old place in line; no attempt is counted."""
        await self.settle([(b"back", job, b"") for job in jobs])

    async def settle(self, settlements: Sequence[Settlement], *, take: int = 0) -> list[Job]:
        """Settle several jobs, each in its way, and take the next ones, in one round trip. Raises LeaseLost."""
        try:
            _, jobs, lost = await self.step(settlements, take)
        except BaseException:  # renew no longer: should the caller not try again, another worker gets the request
            self._keeper.end(TakePlan(0), settlements, [])
            raise
        if lost:
            if jobs:
                await self.release(jobs)
            raise LeaseLost(lost)
        return jobs

    async def step(self, settlements: Sequence[Settlement], take: int) -> tuple[float, list[Job], tuple[str, ...]]:
        """One call of the script; see `RequestQueue.step`."""
        turn = self._keeper.begin(take, settlements)
        if take and not turn.take and not settlements:
            return ALONE_PAUSE_SECONDS, [], ()
        arguments = self.protocol.next(turn.take, settlements, turn.to_release, turn.alone)
        jobs: list[Job] | None = None
        pause = 0.0
        try:
            reply = await self._run_script(script("next"), arguments, mark_repeats=True)
            pause, jobs = reply[0] / 1000, wire.parse_jobs(reply) if len(reply) > 2 else []
        finally:
            started = self._keeper.end(turn, settlements, jobs, pause)
        lost = wire.lost_ids(reply, settlements)
        if len(started) < len(jobs):  # one that may not start beside others: it may now, when there are none
            pause, started, _ = await self.step([], take)
        return pause, started, lost

    async def work(
        self,
        handler: AsyncHandler,
        *,
        concurrency: int = 10,
        stop: asyncio.Event | None = None,
        signals: bool = True,
        timeout_seconds: float | None = None,
    ) -> None:
        """Take and handle requests until stopped.

        Args:
            handler: coroutine function; gets a Job, returns the result (bytes, or None for an empty one). Whatever it raises is a
                failed attempt; `Reject` and `Retry` say more. It is cancelled when its request is.
            concurrency: handlers at once in this process.
            stop: when set, jobs in progress are finished and `work` returns.
            signals: SIGTERM and SIGINT set `stop`; only in the main thread.
            timeout_seconds: after so long an attempt counts as failed; its handler is cancelled, and its place free in any case.

        Raises:
            QueueError: 100 handlers more than `concurrency` go on though they were cancelled at their time-outs.
        """
        await work(
            self,
            handler,
            concurrency=concurrency,
            stop=stop or asyncio.Event(),
            signals=signals,
            timeout_seconds=timeout_seconds,
        )

    # Operators

    async def set_limit(self, limit: int, valid_for_seconds: float | None = None) -> None:
        """Set the limit by hand, for queues with no controller, and wake the workers. Without a time it holds for ever."""
        if limit < 0:
            raise ValueError(f"limit is {limit}; it must be at least 0")
        expiry = None if valid_for_seconds is None else max(1, int(valid_for_seconds * 1000))
        client: Any = self._link.client

        async def write(_repeated: bool) -> None:
            with routing_errors(client):
                await client.set(self.protocol.limit, limit, px=expiry)

        await persist(write, self.settings.timeout_seconds)
        await self._run_script(script("poke"), [self.protocol.default_limit])

    async def inspect(self) -> Inspection:
        """What the queue holds and has counted, at one instant."""
        return inspection(await self._run_script(script("inspect"), [self.protocol.default_limit, b"100"]))

    async def dead_letters(self, offset: int = 0, count: int = 100) -> list[DeadLetter]:
        """Requests that were given up, the oldest first."""
        letters: list[DeadLetter] = []
        for page in wire.pages(offset, count):
            letters += wire.parse_dead_letters(
                await self._run_script(script("dead"), [b"list", *(b"%d" % number for number in page)])
            )
        return letters

    async def requeue(self, ids: Iterable[str]) -> int:
        """Give dead letters a new life, with all attempts and no deadline. Returns how many."""
        return await self._apply_to_dead_letters(b"requeue", ids)

    async def purge(self, ids: Iterable[str]) -> int:
        """Forget dead letters for ever. Returns how many."""
        return await self._apply_to_dead_letters(b"purge", ids)

    async def _apply_to_dead_letters(self, verb: bytes, ids: Iterable[str]) -> int:
        count = 0
        for part in wire.id_batches(ids):
            arguments = [verb, self.protocol.nonce(), self.protocol.aging_us, *part]
            count += int(await self._run_script(script("dead"), arguments))
        return count

    async def close(self) -> None:
        """Stop renewing and close the connections. Jobs in hand are not settled: their leases run out."""
        self._keeper.close()
        await self._subscriber.close()
        await self._link.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def _run_script(self, lua: wire.Script, arguments: list[bytes], *, mark_repeats: bool = False) -> Any:
        """`mark_repeats`: the script wants to know whether an earlier try may have been carried out."""

        def call(repeated: bool) -> Awaitable[Any]:
            if repeated and mark_repeats:
                wire.mark_repeated(arguments)
            return self._link.evaluate(lua, arguments)

        return await persist(call, self.settings.timeout_seconds, self._clock.monotonic)
