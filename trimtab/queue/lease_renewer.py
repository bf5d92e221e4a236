"""Holds the jobs in hand: renews their leases, and ends the attempts that nobody ends.

By a thread, in the asyncio form too: a handler that computes for a minute blocks its event loop, not this. It has a connection of
its own, so that neither a blocked read nor a large payload delays a renewal. The Waker has two more.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import threading
from collections.abc import Callable, Sequence
from functools import partial
from types import FrameType
from typing import Any, NamedTuple
from weakref import ref

from redis import Redis, RedisCluster
from redis import exceptions as redis_errors

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab.queue.job import Job
from trimtab.queue.leak_detection import left_behind
from trimtab.queue.notifier import Waker
from trimtab.queue.protocol import MAX_BATCH, Protocol, Settlement, script
from trimtab.queue.transport import CALL_SECONDS, connect

log = logging.getLogger("trimtab.queue")

RENEWALS_PER_LEASE = 3
FORGOTTEN = "the worker forgot it: its program neither completed, failed nor released the job"


class Turn(NamedTuple):
    """What one call of the script `next` may ask for, beside settling what the caller settles."""

    take: int
    back: Sequence[Settlement] = ()
    alone: bool = False
    """Nothing else is in hand, and nothing will be until what this call brings is settled."""
    changes: int = 0


class Keeper:
    """Renews the leases of the jobs in hand three times per lease, for as long as somebody has the job and it is not settled.

    A job that was in hand when several workers were lost may be what ends them. It waits here until the others are settled,
    and nothing is taken until it is settled too: should this worker be lost as well, it is known why, and only that job pays.

    Args:
        redis: URL or client. Its calls should end well within a lease.
        clock: schedules renewals and job timeouts.
    """

    def __init__(self, protocol: Protocol, redis: str | Redis | RedisCluster, clock: Clock = SYSTEM_CLOCK) -> None:
        self._clock = clock
        self._protocol = protocol
        self._redis = redis
        self._held: dict[bytes, Callable[[], Job | None]] = {}
        """Weak: a job that the program has let go of is gone from here too."""
        self._gone: set[bytes] = set()
        self._ended: list[Settlement] = []
        self._takes = 0
        self._changes = 0
        self._kept: list[Job] = []
        self.alone = False
        """Nothing may be taken until what is in hand is settled."""
        self._turns = threading.Lock()
        self._start = threading.Lock()
        self._process = 0
        self._stop = self._clock.event()
        self._stir = self._clock.event()
        self._look_at = math.inf
        self._renew_now = False
        self.waker = self._make_waker()

    def _make_waker(self) -> Waker:
        return Waker(self._protocol, self._redis, self._cancel, lambda: self.alone, self._clock)

    def begin(self, take: int, settlements: Sequence[Settlement]) -> Turn:
        """Before each call of `next`; `end` must follow."""
        for _, job, _ in settlements:
            job.settling = True
        if self._process != os.getpid():
            if not take:
                return Turn(0)
            self.listen()
        with self._turns:
            back: list[Settlement] = [(b"back", job, b"") for job in self._kept] if self._kept else []
            if self.alone and take:
                settled = {job.key for _, job, _ in (*settlements, *back)}
                if self._takes or self._held.keys() - settled or (back and settlements):
                    return Turn(0)
                self.alone = bool(back)
                take = 1 if back else take
            if take:
                self._takes += 1
            return Turn(take, back, self.alone and bool(back), self._changes)

    def end(
        self, turn: Turn, settlements: Sequence[Settlement], jobs: list[Job] | None, pause_seconds: float = 0.0
    ) -> list[Job]:
        """After it, with the jobs that it brought, or None when it failed. Returns those to start now.

        Args:
            pause_seconds: when it brought none, how long nothing will be there, as far as Redis knows.
        """
        if not turn.take and self._process != os.getpid():  # forked: a thread that is not here may have the lock
            return jobs or []
        with self._turns:
            if turn.take:
                self._takes -= 1
            if jobs is None:
                return []
            again = self._let_go((*settlements, *turn.back) if turn.back else settlements)
            if jobs or settlements or turn.take:
                self._tell_waker(turn, bool(jobs or settlements), again, None if jobs else pause_seconds)
            for job in jobs:
                self._held[job.key] = ref(job)
                job.held = self._held
            if turn.back:
                self._kept = [job for job in self._kept if job.key in self._held]
                self.alone = bool(self._kept)
            if len(jobs) == 1 and jobs[0].alone:
                self.alone = True
                if jobs[0].alone == 1:
                    self._kept.append(jobs[0])
                    return []
            return jobs

    def _let_go(self, settlements: Sequence[Settlement]) -> bool:
        """Returns whether any of them comes back."""
        again = False
        for verb, job, _ in settlements:
            self._held.pop(job.key, None)
            again = again or verb != b"done"
        return again

    def _tell_waker(self, turn: Turn, changed: bool, again: bool, pause_seconds: float | None) -> None:
        # What another call has changed since this one began, it could not know.
        if turn.take and pause_seconds is not None and turn.changes == self._changes:
            self.waker.rest(pause_seconds)
        elif changed:
            self.waker.stir(again)
        self._changes += changed

    def time_out(self, job: Job, seconds: float) -> None:
        """Count this attempt as failed unless it is settled within so many seconds."""
        job.allowed_seconds = seconds
        job.ends_at = self._clock.monotonic() + seconds
        if job.ends_at < self._look_at:
            self._stir.set()

    def doubt(self, asks: FrameType, seconds: float) -> None:
        """This frame has waited so long for more work, in vain. What it has forgotten ends within a lease."""
        for job in left_behind(list(self._held.values()), asks) if self._held else ():
            job.left_seconds += seconds
            if job.left_seconds >= self._protocol.settings.lease_seconds * 2 / 3 and self._end(job.key, job, FORGOTTEN):
                job.lost = True
                self._stir.set()

    def listen(self) -> None:
        """Start the threads: at the first job, and after a fork, which copies the jobs in hand but not the threads."""
        if self._process == os.getpid():
            return
        with self._start:
            if self._process == os.getpid():
                return
            self._turns = threading.Lock()
            self._held, self._gone, self._ended, self._kept, self._takes, self.alone = {}, set(), [], [], 0, False
            self._stop, self._stir = self._clock.event(), self._clock.event()
            self.waker = self._make_waker()
            self._process = os.getpid()
            self._clock.start_thread(partial(self._watch, self._stop, self._stir), "trimtab-leases")
            self.waker.listen()

    def _watch(self, stop: threading.Event, stir: threading.Event) -> None:
        interval = self._protocol.settings.lease_seconds / RENEWALS_PER_LEASE
        link = connect(self._redis, self._protocol.all_keys, min(CALL_SECONDS, interval))
        renew_at = self._clock.monotonic() + interval
        while True:
            self._look_at = math.inf  # a time-out that is set from here on stirs
            stir.clear()
            self._look_at = min(renew_at, self._first_end())
            if not stop.is_set():
                stir.wait(max(0.0, self._look_at - self._clock.monotonic()))
            if stop.is_set():
                break
            try:
                self._end_late()
                if self._clock.monotonic() >= renew_at:
                    self._end_forgotten()
                    self._renew_now = True
                if self._renew_now:
                    self._renew_now = False
                    self._renew_once(link)
                    renew_at = self._clock.monotonic() + interval
                self._settle_ended(link)
            except redis_errors.RedisError as error:
                renew_at = self._clock.monotonic() + interval / 10  # the lease is running out: ask again soon
                log.warning("leases not renewed, trying again: %s", error)
            except Exception:  # whatever it is: without this thread each job that outlasts its lease is done twice
                renew_at = self._clock.monotonic() + interval / 10
                log.exception("leases not renewed, trying again")
        link.close()

    def _first_end(self) -> float:
        jobs = [hold() for hold in list(self._held.values())]
        return min((job.ends_at for job in jobs if job is not None and not job.settling), default=math.inf)

    def _end_late(self) -> None:
        now = self._clock.monotonic()
        for key, hold in list(self._held.items()):
            job = hold()
            if job is None or job.settling or now < job.ends_at:
                continue
            if self._end(key, job, f"timed out after {job.allowed_seconds:g} s"):
                job.timed_out = job.lost = True
                _interrupt(job)

    def _end_forgotten(self) -> None:
        """Those that nobody had at the last renewal either."""
        gone = {key for key, hold in list(self._held.items()) if hold() is None}
        for key in gone & self._gone:
            self._end(key, Job(key, b""), FORGOTTEN)
        self._gone = gone

    def _end(self, key: bytes, job: Job, reason: str) -> bool:
        if self._held.pop(key, None) is None:
            return False  # settled just now
        log.warning("request %s, attempt %d: %s", job.id, job.attempt, reason)
        self._ended.append(self._protocol.failure(job, reason, True, None))
        return True

    def _settle_ended(self, link: Any) -> None:
        while self._ended:
            link.evaluate(script("next"), self._protocol.next(0, self._ended[:MAX_BATCH]))
            del self._ended[:MAX_BATCH]
            with self._turns:
                self._changes += 1
                self.waker.stir(again=True)

    def _renew_once(self, link: Any) -> None:
        held = list(self._held)
        for first in range(0, len(held), MAX_BATCH):
            keys = held[first : first + MAX_BATCH]
            flags = link.evaluate(script("renew"), [self._protocol.lease_ms, *keys])
            for key, flag in zip(keys, flags, strict=True):
                job = self._held.get(key, _nobody)() if flag != ord("1") else None
                if job is None or job.settling:
                    continue
                if flag == ord("2"):
                    _call_off(job)
                else:
                    job.lost = True
                    self._held.pop(key, None)
                    log.warning("lease lost: %s", job)

    def _cancel(self, name: str | None) -> None:
        if name is None:
            self._renew_now = True  # the reply tells which are cancelled
            self._stir.set()
        for hold in list(self._held.values()):
            job = hold()
            if job is not None and job.id == name:
                _call_off(job)

    def close(self) -> None:
        """End the threads. Leases still in hand run out by themselves."""
        self._stop.set()
        self._stir.set()
        self.waker.close()
        self._held.clear()
        self._process = 0


def _nobody() -> None:
    return None


def _call_off(job: Job) -> None:
    if not job.cancelled:
        job.cancelled = True
        _interrupt(job)


def _interrupt(job: Job) -> None:
    if job.interrupt is not None:
        with contextlib.suppress(RuntimeError):  # its event loop was closed
            job.interrupt()
