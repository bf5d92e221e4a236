"""The queue for threads and processes. The scripts do the thinking; read lua/next.lua first."""

from __future__ import annotations

import contextlib
import logging
import math
import sys
import threading
import time
from collections.abc import Iterable, Sequence
from types import TracebackType
from typing import Any, Self

from redis import Redis, RedisCluster

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab._pickling import PickledByArguments
from trimtab._subscription import Message, Subscription
from trimtab.errors import LeaseLost, QueueError, QueueUnavailable, RequestCancelled, WaitTimedOut
from trimtab.queue import protocol as wire
from trimtab.queue.counters import Inspection, inspection
from trimtab.queue.job import DeadLetter, Job
from trimtab.queue.lease_renewer import LeaseRenewer, TakePlan
from trimtab.queue.notifier import ALONE_PAUSE_SECONDS
from trimtab.queue.protocol import Protocol, Request, Settings, Settlement, script
from trimtab.queue.transport import ClusterLink, call_with_retry, connect, routing_errors
from trimtab.queue.worker import Handler, work

log = logging.getLogger("trimtab.queue")

RESULT_POLL_SECONDS = 5.0
"""A waiter is told by a message; should that get lost with a connection, it looks by itself."""


class RequestQueue(PickledByArguments):
    """At most `limit` requests in flight, fleet-wide, and none lost. Safe to share between threads, and across forks.

    Args:
        policy: `namespace/name` of the load policy whose limit the controller sets.
        redis: URL of a server, a cluster or Sentinels (docs/redis.md), or a client: `redis.Redis`, `RedisCluster`, a Sentinel's `master_for`.
            The queue repeats calls itself, so a client of yours should be made with few retries of its own.
        name: of the queue, as in the policy's `concurrency.queue`.
        default_limit: requests in flight while the controller has set no limit. 0 pauses.
        lease_seconds: a worker that dies gives its requests and slots back after this long; live ones renew.
        max_length: requests that may wait; None for no bound.
        max_attempts: failures, before a request becomes a dead letter; or lost workers, the last of which had nothing else.
        result_ttl_seconds: results and ids are remembered for at least this long after the end.
        priority_seconds: one level of priority is worth this much waiting, so nothing starves.
        backoff_seconds: pause before the second attempt; doubles with each.
        timeout_seconds: how long a call may take when Redis does not answer, before QueueUnavailable.
        max_dead_letters: so many requests that were given up are kept; beyond, the oldest go.
        dead_letter_ttl_seconds: and for so long.
    """

    def __init__(
        self,
        policy: str,
        redis: str | Redis | RedisCluster = "redis://localhost:6379/0",
        *,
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
        self._keeper = LeaseRenewer(self.protocol, redis, _clock)

    # Producers

    def enqueue(
        self,
        payload: bytes,
        *,
        id: str | None = None,  # noqa: A002 - the public word for it
        priority: int = 0,
        deadline: float | None = None,
        cost: int = 1,
        due: wire.Time | None = None,
    ) -> str:
        """Put one request in line.

        Args:
            payload: opaque bytes; `to_json` makes some.
            id: at most 200 bytes; the same id and payload again are the same request, until its result is forgotten. Made when not given.
            priority: higher starts sooner; each level is worth `priority_seconds` of waiting.
            deadline: seconds from now, by the server's clock, after which it must not be started.
            cost: slots that it occupies while in flight, out of `limit`.
            due: by when the result is wanted: seconds from now, a timedelta or a datetime. Until its time comes near, requests without it go first.

        Returns:
            The id.

        Raises:
            QueueFull: with `retry_after_seconds`.
            IdReused: the id is known, with another payload.
            QueueUnavailable: it may have been accepted; repeat with the same id.
        """
        return self.enqueue_many([Request(payload, id, priority, deadline, cost, due)])[0]

    def enqueue_many(self, requests: Iterable[Request | bytes]) -> list[str]:
        """Put up to 500 requests in line in one round trip: all of them or, with QueueFull, none. Returns their ids."""
        batch = [Request(request) if isinstance(request, bytes) else request for request in requests]
        if not batch:
            return []
        arguments, ids = self.protocol.enqueue(batch)
        if isinstance(self._link, ClusterLink):  # redis-py repeats a cluster's calls by itself
            wire.mark_repeated(arguments)
        self.protocol.check_accepted(self._run_script(script("enqueue"), arguments, mark_repeats=True))
        return ids

    def wait(self, id: str, timeout_seconds: float | None = None) -> bytes:  # noqa: A002 - the public word for it
        """The result of a request, as soon as it is there.

        Raises:
            RequestDead: given up, with the reason.
            RequestExpired: its deadline passed.
            RequestCancelled: it was called off.
            UnknownRequest: never enqueued, or forgotten.
            WaitTimedOut: none within `timeout_seconds`.
        """
        result = self._fetch_result(id, register=False)
        if result is not None:
            return result
        deadline = None if timeout_seconds is None else time.monotonic() + timeout_seconds
        channel = f"{self.protocol.keys.waiters}:{id}"
        with contextlib.closing(Subscription(self._link.client, [channel], log)) as subscription:
            # Subscribe, then register, then look: whatever ends the request from here on is heard.
            self._receive(
                subscription, min(RESULT_POLL_SECONDS, math.inf if timeout_seconds is None else timeout_seconds)
            )
            while True:
                result = self._fetch_result(id, register=True)
                if result is not None:
                    return result
                remaining = (
                    RESULT_POLL_SECONDS if deadline is None else min(RESULT_POLL_SECONDS, deadline - time.monotonic())
                )
                if remaining <= 0:
                    raise WaitTimedOut(id, timeout_seconds or 0.0)
                if self._receive(subscription, remaining) is None:
                    self.step([], 0)  # should no worker be there, nothing else sees that deadlines and leases end

    def _receive(self, subscription: Subscription, seconds: float) -> Message | None:
        def receive(_repeated: bool) -> Message | None:
            with routing_errors(self._link.client):
                return subscription.receive(seconds)

        message: Message | None = call_with_retry(receive, self.settings.timeout_seconds)
        return message

    def _fetch_result(self, name: str, *, register: bool) -> bytes | None:
        return wire.parse_result(name, self._run_script(script("look"), [name.encode(), b"1" if register else b"0"]))

    def cancel(self, id: str) -> bool:  # noqa: A002 - the public word for it
        """Call a request off. It never starts; if it has started, its handler sees `job.cancelled`, and whatever it returns is dropped.

        Returns:
            Whether the request is cancelled, now or by an earlier call. False: it is unknown, or it had ended.
        """
        if self._run_script(script("cancel"), [id.encode()]) != b"0":
            return True
        try:
            self._fetch_result(id, register=False)
        except RequestCancelled:
            return True
        except QueueUnavailable:
            raise
        except QueueError:
            pass
        return False

    # Workers

    def take(self, n: int = 1, wait_seconds: float = 0.0) -> list[Job]:
        """Lease up to `n` requests, in order of priority and age. The leases are renewed until the jobs are settled.

        Args:
            n: at most 500.
            wait_seconds: how long to wait for the first one. 0: what is there now.
        """
        deadline = self._clock.monotonic() + wait_seconds
        should_poll = wait_seconds <= 0 or not self._keeper.notifier.is_known_empty
        while True:
            jobs = self.step([], n)[1] if should_poll else []
            idle_since = self._clock.monotonic()
            if jobs or idle_since >= deadline:
                return jobs
            should_poll = self.idle(deadline - idle_since)
            self._keeper.expire_leaked_jobs(sys._getframe(1), self._clock.monotonic() - idle_since)  # noqa: SLF001 - the caller's frame

    def idle(self, seconds: float) -> bool:
        """Block until there may be something to take; at most `seconds`. Returns whether to ask for it now."""
        self._keeper.listen()
        if self._keeper.alone:  # a wake-up would be for others
            self._clock.sleep(min(seconds, ALONE_PAUSE_SECONDS))
            return True
        notifier, woken = self._keeper.notifier, self._clock.event()
        try:
            woken.wait(min(seconds, notifier.register_waiter(woken.set)))
        except BaseException:
            notifier.hand_over_wakeup(woken.set)
            raise
        return notifier.unregister_waiter(woken.set)

    def time_out(self, job: Job, seconds: float) -> None:
        """Count this attempt as failed unless it is settled within so many seconds. For loops of your own; `work` does it too."""
        self._keeper.time_out(job, seconds)

    def complete(self, job: Job, result: bytes = b"", *, take: int = 0) -> list[Job]:
        """Settle a job with its result and, in the same round trip, take the next ones.

        Raises:
            LeaseLost: another worker has the request by now; this result was dropped, nothing was taken.
            QueueUnavailable: repeat it soon. The lease is not renewed any more; when it has run out, another worker gets the request.
        """
        return self.settle([wire.completion(job, result)], take=take)

    def complete_many(self, results: Iterable[tuple[Job, bytes]], *, take: int = 0) -> list[Job]:
        """The same for several jobs. LeaseLost names the lost ones; the others are settled all the same."""
        return self.settle([wire.completion(job, result) for job, result in results], take=take)

    def fail(self, job: Job, reason: str = "failed", *, retry: bool = True, after_seconds: float | None = None) -> None:
        """Settle a job as failed: tried again after a back-off until `max_attempts`, or with `retry=False` a dead letter."""
        self.settle([self.protocol.failure(job, reason, retry, after_seconds)])

    def release(self, jobs: Iterable[Job]) -> None:
        """Give jobs back unstarted, to their old place in line; no attempt is counted."""
        self.settle([(b"back", job, b"") for job in jobs])

    def settle(self, settlements: Sequence[Settlement], *, take: int = 0) -> list[Job]:
        """Settle several jobs, each in its way, and take the next ones, in one round trip.

        Raises:
            LeaseLost: names the jobs that were not this worker's any more. What was taken beside is given back.
        """
        try:
            _, jobs, lost = self.step(settlements, take)
        except BaseException:  # renew no longer: should the caller not try again, another worker gets the request
            self._keeper.end(TakePlan(0), settlements, [])
            raise
        if lost:
            if jobs:
                self.release(jobs)
            raise LeaseLost(lost)
        return jobs

    def step(self, settlements: Sequence[Settlement], take: int) -> tuple[float, list[Job], tuple[str, ...]]:
        """One call of the script: what `work` is made of.

        Returns:
            How long to stay idle when no job came, seconds; the jobs; ids of the settled jobs whose lease was lost.
        """
        turn = self._keeper.begin(take, settlements)
        if take and not turn.take and not settlements:
            return ALONE_PAUSE_SECONDS, [], ()
        arguments = self.protocol.next(turn.take, settlements, turn.to_release, turn.alone)
        jobs: list[Job] | None = None
        pause = 0.0
        try:
            reply = self._run_script(script("next"), arguments, mark_repeats=True)
            pause, jobs = reply[0] / 1000, wire.parse_jobs(reply) if len(reply) > 2 else []
        finally:
            started = self._keeper.end(turn, settlements, jobs, pause)
        lost = wire.lost_ids(reply, settlements)
        if len(started) < len(jobs):  # one that may not start beside others: it may now, when there are none
            pause, started, _ = self.step([], take)
        return pause, started, lost

    def work(
        self,
        handler: Handler,
        *,
        threads: int = 1,
        batch: int = 1,
        stop: threading.Event | None = None,
        signals: bool = True,
        timeout_seconds: float | None = None,
    ) -> None:
        """Take and handle requests until stopped.

        Args:
            handler: gets a Job, returns the result (bytes, or None for an empty one). Whatever it raises is a failed attempt;
                `Reject` and `Retry` say more.
            threads: handlers at once in this process. For handlers that compute in Python, start processes instead.
            batch: jobs leased at a time by each thread. More than 1 pays when a job takes less than some 10 ms.
            stop: when set, jobs in progress are finished, leased but unstarted ones go back to the queue, and `work` returns.
            signals: SIGTERM and SIGINT set `stop`; only in the main thread.
            timeout_seconds: after so long an attempt counts as failed, and another thread takes the place of the one that hangs.
                The handlers then run in threads of their own, none in the caller's.

        Raises:
            QueueError: 100 handlers more than `threads` hang since their time-outs.
        """
        work(
            self,
            handler,
            threads=threads,
            batch=batch,
            stop=stop or threading.Event(),
            signals=signals,
            timeout_seconds=timeout_seconds,
        )

    # Operators

    def set_limit(self, limit: int, valid_for_seconds: float | None = None) -> None:
        """Set the limit by hand, for queues with no controller, and wake the workers. Without a time it holds for ever."""
        if limit < 0:
            raise ValueError(f"limit is {limit}; it must be at least 0")
        expiry = None if valid_for_seconds is None else max(1, int(valid_for_seconds * 1000))
        client: Any = self._link.client

        def write(_repeated: bool) -> None:
            with routing_errors(client):
                client.set(self.protocol.limit, limit, px=expiry)

        call_with_retry(write, self.settings.timeout_seconds)
        self._run_script(script("poke"), [self.protocol.default_limit])

    def inspect(self) -> Inspection:
        """What the queue holds and has counted, at one instant."""
        return inspection(self._run_script(script("inspect"), [self.protocol.default_limit, b"100"]))

    def dead_letters(self, offset: int = 0, count: int = 100) -> list[DeadLetter]:
        """Requests that were given up, the oldest first."""
        letters: list[DeadLetter] = []
        for page in wire.pages(offset, count):
            letters += wire.parse_dead_letters(
                self._run_script(script("dead"), [b"list", *(b"%d" % number for number in page)])
            )
        return letters

    def requeue(self, ids: Iterable[str]) -> int:
        """Give dead letters a new life, with all attempts and no deadline. Returns how many."""
        return self._apply_to_dead_letters(b"requeue", ids)

    def purge(self, ids: Iterable[str]) -> int:
        """Forget dead letters for ever. Returns how many."""
        return self._apply_to_dead_letters(b"purge", ids)

    def _apply_to_dead_letters(self, verb: bytes, ids: Iterable[str]) -> int:
        count = 0
        for part in wire.id_batches(ids):
            arguments = [verb, self.protocol.nonce(), self.protocol.aging_us, *part]
            count += int(self._run_script(script("dead"), arguments))
        return count

    def close(self) -> None:
        """Stop renewing and close the connections. Jobs in hand are not settled: their leases run out."""
        self._keeper.close()
        self._link.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def _run_script(self, lua: wire.Script, arguments: list[bytes], *, mark_repeats: bool = False) -> Any:
        """`mark_repeats`: the script wants to know whether an earlier try may have been carried out."""

        def call(repeated: bool) -> Any:
            if repeated and mark_repeats:
                wire.mark_repeated(arguments)
            return self._link.evaluate(lua, arguments)

        return call_with_retry(call, self.settings.timeout_seconds, self._clock.monotonic, self._clock.sleep)
