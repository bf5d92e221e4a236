import threading
import time
from datetime import datetime
from itertools import pairwise

from controller.clockwork import Clockwork


def test_the_first_tick_is_at_once_and_an_overrun_is_told_not_lost_in_silence():
    started, go_on, missed = threading.Event(), threading.Event(), threading.Event()

    def slow_tick():
        started.set()
        assert go_on.wait(10)

    clockwork = Clockwork(slow_tick, 0.1, lambda _reason: missed.set())
    clockwork.start()
    try:
        assert started.wait(10)
        assert missed.wait(10)
    finally:
        go_on.set()
        clockwork.stop()


def test_a_tick_that_raises_is_told_and_the_next_one_comes():
    reasons, twice = [], threading.Event()

    def broken():
        if sum("boom" in reason for reason in reasons) >= 2:  # a busy machine adds those that did not start
            twice.set()
        raise RuntimeError("boom")

    clockwork = Clockwork(broken, 0.05, reasons.append)
    clockwork.start()
    try:
        assert twice.wait(10)
    finally:
        clockwork.stop()
    assert "a tick raised RuntimeError('boom')" in reasons


def test_stop_waits_for_the_running_tick():
    started, ended = threading.Event(), threading.Event()

    def tick():
        started.set()
        threading.Event().wait(0.2)
        ended.set()

    clockwork = Clockwork(tick, 60.0, print)
    clockwork.start()
    assert started.wait(10)
    clockwork.stop()
    assert ended.is_set()


def test_a_tick_that_hangs_costs_the_job_beside_it_nothing():
    started, go_on, turns = threading.Event(), threading.Event(), []
    thrice = threading.Event()

    def slow_tick():
        started.set()
        assert go_on.wait(10)

    def turn():
        turns.append(started.is_set())
        if len(turns) >= 3:
            thrice.set()
            raise RuntimeError("boom")

    told = threading.Event()

    def missed(reason):  # on a busy machine also: the turn before was still running
        if "a turn raised" in reason:
            told.set()

    clockwork = Clockwork(slow_tick, 60.0, print)
    clockwork.beside(turn, 0.05, missed)
    clockwork.wake(on=True)
    clockwork.start()
    try:
        assert thrice.wait(10)
        assert told.wait(10)
    finally:
        go_on.set()
        clockwork.stop()


def test_the_job_beside_sleeps_until_it_is_woken_and_can_be_put_to_sleep():
    turned = threading.Event()
    clockwork = Clockwork(lambda: None, 60.0, print)
    clockwork.beside(turned.set, 0.05, print)
    clockwork.start()
    try:
        assert not turned.wait(0.3)
        clockwork.wake(on=True)
        assert turned.wait(10)
        clockwork.wake(on=False)
        clockwork.wake(on=False)
    finally:
        clockwork.stop()


def test_a_wall_clock_that_is_set_back_costs_no_tick_and_counts_at_once(monkeypatch):
    skew, seen, thrice = 0.0, [], threading.Event()
    real = time.time

    class Skewed(datetime):
        @classmethod
        def now(cls, tz=None):
            return datetime.fromtimestamp(time.time(), tz)

    monkeypatch.setattr(time, "time", lambda: real() + skew)
    monkeypatch.setattr("apscheduler.schedulers.base.datetime", Skewed)
    monkeypatch.setattr("controller.clockwork.datetime", Skewed)

    def tick():
        nonlocal skew
        seen.append(clockwork.at())
        skew = -3600.0
        if len(seen) == 3:
            thrice.set()

    clockwork, stop = Clockwork(tick, 0.5, print), threading.Event()
    running = threading.Thread(target=clockwork.run, args=(stop,))
    running.start()
    try:
        assert thrice.wait(30)
    finally:
        stop.set()
        running.join()
    assert seen[1] < seen[0] - 3000.0


def test_ticks_are_whole_intervals_apart_however_late_they_begin():
    seen, enough = [], threading.Event()

    def tick():
        threading.Event().wait(0.02 * (len(seen) % 3))
        seen.append(clockwork.at())
        if len(seen) == 10:
            enough.set()

    clockwork = Clockwork(tick, 0.25, print)
    clockwork.start()
    try:
        assert enough.wait(30)
    finally:
        clockwork.stop()
    steps = [(b - a) / 0.25 for a, b in pairwise(seen)]
    assert sum(step == round(step) for step in steps) >= 5  # one that begins half a second late counts from there


def test_a_tick_that_changes_the_interval_while_it_is_stopped_ends():
    started, go_on = threading.Event(), threading.Event()

    def tick():
        started.set()
        assert go_on.wait(10)
        clockwork.set_interval(30.0)

    clockwork = Clockwork(tick, 60.0, print)
    clockwork.start()
    assert started.wait(10)
    stopping = threading.Thread(target=clockwork.stop, daemon=True)
    stopping.start()
    stopping.join(0.2)
    go_on.set()
    stopping.join(10)
    assert not stopping.is_alive()


def test_a_tick_can_be_had_now_and_the_running_one_ends_first():
    running, most, seen, go_on, missed = 0, 0, [], threading.Event(), []
    thrice = threading.Event()

    def tick():
        nonlocal running, most
        running += 1
        most = max(most, running)
        assert go_on.wait(10)
        running -= 1
        seen.append(1)
        if len(seen) == 3:
            thrice.set()

    clockwork = Clockwork(tick, 600.0, missed.append)
    clockwork.start()
    try:
        for _ in range(3):
            clockwork.hurry()  # asked for again before it began: one
        go_on.set()
        while len(seen) < 2:
            threading.Event().wait(0.01)
        clockwork.hurry()
        assert thrice.wait(10)
    finally:
        clockwork.stop()
    assert (most, missed) == (1, [])
