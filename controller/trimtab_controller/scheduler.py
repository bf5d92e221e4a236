"""The clockwork: APScheduler, with the defaults that lose ticks turned off.

By default it drops a tick that starts more than a second late, waits a whole interval before the first one, says nothing of a tick
that was skipped because the last one still ran, and waits for hours when the wall clock is set back; a control loop can afford none
of that.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from datetime import UTC, timedelta
from typing import Any

from apscheduler.events import EVENT_JOB_ERROR, EVENT_JOB_MAX_INSTANCES, EVENT_JOB_MISSED, JobExecutionEvent
from apscheduler.executors.pool import ThreadPoolExecutor
from apscheduler.schedulers.background import BackgroundScheduler
from apscheduler.triggers.interval import IntervalTrigger

from trimtab._clock import SYSTEM_CLOCK, Clock

JOB, EARLY, LIMIT = "tick", "early", "limit"
LATE_SECONDS = 0.5
"""A tick that begins later than this after it was due counts from when it began. A clock that moves by more was set."""
WATCH_SECONDS = 1.0


class Clockwork:
    """Calls `tick` every `interval_seconds`, never twice at a time, the first time at once.

    Args:
        on_missed: told, with a reason, of each tick that did not start or raised.
        clock: the source of time. APScheduler itself reads the system clock, so a test with another clock must patch it.
    """

    def __init__(
        self,
        tick: Callable[[], None],
        interval_seconds: float,
        on_missed: Callable[[str], None],
        clock: Clock = SYSTEM_CLOCK,
    ) -> None:
        self._clock = clock
        self._tick = tick
        self._hurried = threading.Event()
        self._on_missed = on_missed
        self._on_turn_missed = on_missed
        self._interval_seconds = interval_seconds
        self._scheduler = BackgroundScheduler(
            timezone=UTC,
            # A thread each: a tick that hangs never costs the limit a turn.
            executors={"default": ThreadPoolExecutor(1), LIMIT: ThreadPoolExecutor(1)},
            job_defaults={"misfire_grace_time": None, "coalesce": True, "max_instances": 1},
        )
        self._scheduler.add_listener(self._missed, EVENT_JOB_ERROR | EVENT_JOB_MAX_INSTANCES | EVENT_JOB_MISSED)
        self._first = self._clock.now()
        """Ticks are due at whole intervals from here on."""
        self._scheduler.add_job(tick, self._every(interval_seconds), id=JOB, next_run_time=self._first)
        self._changing = threading.Lock()
        """The scheduler waits for the running tick while it stops, and a change that this tick makes would wait for the scheduler."""
        self._stopped = threading.Event()

    def beside(self, turn: Callable[[], None], every_seconds: float, on_missed: Callable[[str], None]) -> None:
        """Another job beside the tick, in a thread of its own, asleep until `wake`. Before `start`."""
        self._on_turn_missed = on_missed
        self._scheduler.add_job(turn, self._every(every_seconds), id=LIMIT, executor=LIMIT, next_run_time=None)

    def hurry(self) -> None:
        """A tick more, now, or when the running one has ended."""
        with self._changing:
            if self._hurried.is_set() or self._stopped.is_set():
                return
            self._hurried.set()
            # The next one may be asked for while this one ends; they share a thread.
            self._scheduler.add_job(self._early_tick, id=EARLY, replace_existing=True, max_instances=2)

    def wake(self, *, on: bool) -> None:
        """Whether the job beside the tick runs."""
        with self._changing:
            job = None if self._stopped.is_set() else self._scheduler.get_job(LIMIT)
            if job is not None and on != (job.next_run_time is not None):
                job.modify(next_run_time=self._clock.now() if on else None)

    def run(self, stop: threading.Event) -> None:
        """Tick until `stop` is set, from now on. The ticks have a thread of their own; this one sees when the wall clock is set.

        What is awake then runs at once, and counts from there.
        """
        before = self._clock.time() - self._clock.monotonic()
        self.start()
        while not stop.wait(WATCH_SECONDS):
            now = self._clock.time() - self._clock.monotonic()
            if abs(now - before) > LATE_SECONDS:
                self._first = self._clock.now()
                for job in self._scheduler.get_jobs():
                    if job.next_run_time is not None:
                        job.modify(next_run_time=self._first)
            before = now
        self.stop()

    def start(self) -> None:
        """Begin; the first tick runs now, in another thread."""
        self._scheduler.start()

    def at(self) -> float:
        """When the running tick was due, seconds since the epoch: two in a row are exactly an interval apart.

        What waits for a whole number of intervals would else come a tick later now and then.
        """
        now = self._clock.time()
        late = (now - self._first.timestamp()) % self._interval_seconds
        return now - late if late < LATE_SECONDS else now

    def set_interval(self, seconds: float) -> None:
        """Change the interval from the next tick on."""
        with self._changing:
            if seconds != self._interval_seconds and not self._stopped.is_set():
                self._interval_seconds = seconds
                self._first = self._clock.now()
                self._scheduler.reschedule_job(JOB, trigger=self._every(seconds))

    def stop(self) -> None:
        """Start no more ticks, and wait for the running one, which has a deadline of its own."""
        with self._changing:
            self._stopped.set()
        self._scheduler.shutdown(wait=True)

    def _early_tick(self) -> None:
        self._hurried.clear()
        self._tick()

    def _every(self, seconds: float) -> IntervalTrigger:
        # A trigger that started at `_first` would fire at once unless the clock had moved on since.
        start = self._first + timedelta(seconds=seconds)
        return IntervalTrigger(seconds=seconds, start_date=start, timezone=UTC)

    def _missed(self, event: Any) -> None:
        what, tell = ("a turn", self._on_turn_missed) if event.job_id == LIMIT else ("a tick", self._on_missed)
        if isinstance(event, JobExecutionEvent) and event.exception is not None:
            tell(f"{what} raised {event.exception!r}")
        else:
            tell(f"{what} did not start: the one before it was still running")
