"""Run the unmodified APScheduler on a virtual clock, by replacing the time and the threads that it uses."""

from collections import deque
from concurrent.futures import Future
from datetime import datetime
from functools import partial
from types import SimpleNamespace


def run_apscheduler_on(clock, monkeypatch):
    """Make schedulers that are created from now on follow `clock`.

    APScheduler holds a real lock while `shutdown` waits for a running job. A test that stops it during a job must let
    that job end before the next one is due, or the scheduler's thread blocks on the lock and time stands still.
    """

    class VirtualDatetime(datetime):
        @classmethod
        def now(cls, tz=None):
            return clock.now().astimezone(tz)

    for module in ("schedulers.base", "triggers.date"):
        monkeypatch.setattr(f"apscheduler.{module}.datetime", VirtualDatetime)
    monkeypatch.setattr("apscheduler.schedulers.background.Event", clock.event)
    monkeypatch.setattr("apscheduler.schedulers.background.Thread", partial(_Thread, clock))
    futures = SimpleNamespace(ThreadPoolExecutor=partial(_ThreadPool, clock))
    monkeypatch.setattr("apscheduler.executors.pool.concurrent", SimpleNamespace(futures=futures))


class _Thread:
    """A `threading.Thread` that is a worker of the clock."""

    def __init__(self, clock, *, target, name, **_):
        self._clock = clock
        self._target = target
        self._name = name
        self._finished = clock.event()

    def start(self):
        self._clock.start_thread(self._run, self._name)

    def join(self):
        self._finished.wait()

    def _run(self):
        try:
            self._target()
        finally:
            self._finished.set()


class _ThreadPool:
    """A `ThreadPoolExecutor` with one thread, which is a worker of the clock."""

    def __init__(self, clock, max_workers):
        assert max_workers == 1, "jobs that share this pool could overlap"
        self._calls = deque()
        self._changed = clock.event()
        self._closing = False
        self._thread = _Thread(clock, target=self._work, name="scheduler pool")
        self._thread.start()

    def submit(self, function, *args):
        future = Future()
        self._calls.append((future, partial(function, *args)))
        self._changed.set()
        return future

    def shutdown(self, wait):
        self._closing = True
        self._changed.set()
        if wait:
            self._thread.join()

    def _work(self):
        while self._calls or not self._closing:
            if self._calls:
                future, call = self._calls.popleft()
                future.set_result(call())  # APScheduler's wrapper catches what a job raises
            else:
                self._changed.wait()
                self._changed.clear()
