"""The throughput and time left that `trimtab queue` and the dashboards show."""

import pytest

from trimtab.queue import Counters, Inspection
from trimtab.queue.counters import Running
from trimtab_common.queue_summary import QueueMeter


def reading(at, *, waiting=90, running=10, completions=0, job_seconds=5.0, limit=10, released=0, since=1.0, ages=()):
    counters = Counters(
        starts=completions + released + running,
        completions=completions,
        service_seconds=completions * job_seconds,
        released=released,
        since=since,
    )
    jobs = tuple(Running("job", "host", 1, 1, seconds) for seconds in ages)
    return Inspection(at, limit, waiting, 0, running, running, 0, 0.0, counters, jobs)


def idle(at, completions=0):
    return reading(at, waiting=0, running=0, completions=completions)


CASES = {
    "nothing has completed yet": ([reading(0), reading(20)], None, False, None),
    "one reading of an idle queue": ([reading(0, running=0, completions=50)], None, False, None),
    "counted": ([reading(0), reading(10, completions=40)], 4.0, False, 25.0),
    "estimated from slow jobs": ([reading(0, completions=7), reading(1, completions=7)], 2.0, True, 50.0),
    "jobs are slower than usual": ([reading(0, completions=7), reading(10, completions=7)], None, False, None),
    "jobs hang": ([reading(0, completions=7), reading(30, completions=7)], 0.0, False, None),
    "jobs start to fail": ([reading(0, completions=7), reading(1, completions=7, released=9)], None, False, None),
    "no worker for long": ([reading(0, running=0), reading(30, running=0)], 0.0, False, None),
    "paused": ([reading(0), reading(10, completions=40, limit=0)], 4.0, False, None),
    "empty": ([reading(0, waiting=0, running=0)], None, False, 0.0),
    "Redis was reset": ([reading(0, completions=500), reading(10, since=2.0)], None, False, None),
    "a lone job hangs": ([reading(at, running=1, completions=6, ages=[at]) for at in (0, 21)], None, False, None),
    "one job hangs beside another": ([reading(0, waiting=8, running=2, completions=6, ages=[300, 1])], 0.4, True, 25.0),
    "an idle minute does not count": (
        [
            *map(idle, range(0, 60, 2)),
            reading(60, waiting=29, running=1),
            reading(70, waiting=19, running=1, completions=10),
        ],
        *(1.0, False, 20.0),
    ),
    "a short pause counts": ([idle(0), idle(18, completions=18), reading(20, completions=20)], 1.0, False, 100.0),
    "only the last minute counts": (
        [reading(0), reading(30, completions=900), reading(80, completions=950)],
        *(1.0, False, 100.0),
    ),
}


@pytest.mark.parametrize(("readings", "throughput", "is_estimate", "seconds_left"), CASES.values(), ids=CASES)
def test_throughput_and_time_left_are_unknown_rather_than_wrong(readings, throughput, is_estimate, seconds_left):
    meter = QueueMeter()
    *_, last = [meter.summarize("a/b", "q", seen) for seen in readings]
    assert (last.throughput_per_second, last.throughput_is_estimate) == (throughput, is_estimate)
    assert last.seconds_left == seconds_left
