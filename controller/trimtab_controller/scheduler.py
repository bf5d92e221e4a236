"""Schedule ticks with APScheduler, overriding the defaults that would lose ticks.

By default it drops a job that starts a second late, waits a whole interval before the first run, skips overlapping runs
silently, and sleeps for hours after the wall clock is set back.
"""

import threading
from collections.abc import Callable
from datetime import UTC, timedelta
from typing import Any

from apscheduler.events import EVENT_JOB_ERROR, EVENT_JOB_MAX_INSTANCES, EVENT_JOB_MISSED, JobExecutionEvent
from apscheduler.executors.pool import ThreadPoolExecutor
from apscheduler.schedulers.background import BackgroundScheduler
from apscheduler.triggers.interval import IntervalTrigger

from trimtab._clock import SYSTEM_CLOCK, Clock

JOB = "tick"
EARLY = "early"
BETWEEN = "between"
LIMIT = "limit"
LATE_SECONDS = 0.5
"""A tick that starts later than this counts from its real start. A larger jump of the wall clock is a clock step."""
WATCH_SECONDS = 1.0


class TickScheduler:
    """Calls `tick` at once and then every `interval_seconds`, never concurrently.

    Args:
        on_missed: called with a reason for each tick that did not start, or raised.
        clock: the source of time. APScheduler reads the system clock itself, so a test must patch that too.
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
        self._extra_tick_pending = threading.Event()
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
        """Prevents a deadlock: shutdown waits for the running tick, which may be changing the schedule."""
        self._stopped = threading.Event()

    def add_limiter_job(self, turn: Callable[[], None], every_seconds: float, on_missed: Callable[[str], None]) -> None:
        """Add the limiter as a second periodic job with its own thread, paused at first. Call this before `start`."""
        self._on_turn_missed = on_missed
        self._scheduler.add_job(turn, self._every(every_seconds), id=LIMIT, executor=LIMIT, next_run_time=None)

    def run_now(self) -> None:
        """Run an extra tick now, or as soon as the current one has ended."""
        with self._changing:
            if self._extra_tick_pending.is_set() or self._stopped.is_set():
                return
            self._extra_tick_pending.set()
            # The next one may be asked for while this one ends; they share a thread.
            self._scheduler.add_job(self._early_tick, id=EARLY, replace_existing=True, max_instances=2)

    def run_between_ticks(self, job: Callable[[], None]) -> None:
        """Run `job` once in the ticks' thread, as soon as that is free. At most one such job may be waiting."""
        with self._changing:
            if not self._stopped.is_set():
                self._scheduler.add_job(job, id=BETWEEN, replace_existing=True, max_instances=2)

    def set_limiter_running(self, *, on: bool) -> None:
        """Resume or pause the limiter's job."""
        with self._changing:
            job = None if self._stopped.is_set() else self._scheduler.get_job(LIMIT)
            if job is not None and on != (job.next_run_time is not None):
                job.modify(next_run_time=self._clock.now() if on else None)

    def run(self, stop: threading.Event) -> None:
        """Run the scheduler until `stop` is set. After a step of the wall clock, restart the schedule from that
        moment.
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
        """Start the scheduler. The first tick runs at once, in another thread."""
        self._scheduler.start()

    def at(self) -> float:
        """Return when the current tick was due, in seconds since the epoch.

        Consecutive ticks are then exactly one interval apart, so that jitter never delays a cooldown by a whole tick.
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
        """Run the extra tick that `run_now` has requested."""
        self._extra_tick_pending.clear()
        self._tick()

    def _every(self, seconds: float) -> IntervalTrigger:
        """Return a trigger that fires every `seconds`, starting one interval after the first tick."""
        # A trigger that started at `_first` would fire at once unless the clock had moved on since.
        start = self._first + timedelta(seconds=seconds)
        return IntervalTrigger(seconds=seconds, start_date=start, timezone=UTC)

    def _missed(self, event: Any) -> None:
        """Report a tick or a limiter run that raised an exception or did not start."""
        what, tell = ("a turn", self._on_turn_missed) if event.job_id == LIMIT else ("a tick", self._on_missed)
        if isinstance(event, JobExecutionEvent) and event.exception is not None:
            tell(f"{what} raised {event.exception!r}")
        else:
            tell(f"{what} did not start: the one before it was still running")
