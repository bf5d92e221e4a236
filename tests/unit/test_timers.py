"""The system clock's timers share one thread."""

import threading

from support.eventually import PATIENCE_SECONDS

from trimtab._clock import SYSTEM_CLOCK
from trimtab._timers import TIMERS


def test_pending_timers_take_one_thread_and_are_forgotten_when_cancelled():
    before = set(threading.enumerate())
    timers = {SYSTEM_CLOCK.call_later(3600, print) for _ in range(50)}
    assert len(set(threading.enumerate()) - before) <= 1
    for timer in timers:
        timer.cancel()
    assert timers.isdisjoint(TIMERS._timers)


def test_neither_a_later_timer_nor_a_blocked_callback_delays_a_timer():
    started, released = threading.Event(), threading.Event()
    later = SYSTEM_CLOCK.call_later(3600, print)
    SYSTEM_CLOCK.call_later(0, lambda: (started.set(), released.wait()))
    assert started.wait(PATIENCE_SECONDS)
    SYSTEM_CLOCK.call_later(0, released.set)
    assert released.wait(PATIENCE_SECONDS)
    later.cancel()
