"""How much of a call's time larger calls would save."""

from itertools import cycle, islice

import pytest

from trimtab_gateway.reporting.call_times import CallTimes, CallTiming
from trimtab_gateway.request.headers import Request

QUERY = Request({":path": "/v1/embeddings"}, has_body=True, body_bytes=80)
PASSAGE = Request({":path": "/v1/embeddings"}, has_body=True, body_bytes=800)
SIZES = (16, 2, 2, 2, 2, 2, 2, 4)
"""The mean is a quarter of the largest, so two thirds of the calls can be saved."""


def shareable_seconds(calls, count=400):
    """Record (request, members, seconds, had_queue) in turn, and return the last call's shareable time."""
    times = CallTimes()
    learned_size = max(call[1] for call in calls)
    played = islice(cycle(calls), count)
    return [times.record(*call[:2], CallTiming(call[2], learned_size), had_queue=call[3]) for call in played][-1]


def lists(seconds, sizes=SIZES):
    return [(QUERY, size, seconds(size), True) for size in sizes]


@pytest.mark.parametrize(
    ("calls", "expected"),
    [
        pytest.param(lists(lambda n: 0.8 + 0.2 * n), 0.53, id="two thirds of the overhead"),
        pytest.param(lists(lambda n: n), 0.0, id="no gain from lists"),
        pytest.param(lists(lambda n: n**1.5), 0.0, id="a loss from lists"),
        pytest.param(lists(lambda n: 2.0 - 0.1 * n), 1.07, id="never more than the time of a call"),
        pytest.param(lists(lambda _: 1.0, (4,)), 0.0, id="all of one size"),
        pytest.param(lists(lambda _: 1.0, (4, 3)), 0.0, id="near the limit on their size"),
        pytest.param([*[(PASSAGE, 1, 20.0, True)] * 8, *lists(lambda n: n)], 0.0, id="slow lone passages show no gain"),
        pytest.param([(QUERY, 8, 1.0, True), *[(QUERY, 1, 1.0, False)] * 7], 0.69, id="alone for lack of a queue"),
        pytest.param([(QUERY, 8, 1.0, True), *[(QUERY, 1, 1.0, True)] * 7], 0.09, id="alone despite a queue"),
    ],
)
def test_only_overhead_that_the_traffic_can_share_is_shareable(calls, expected):
    assert shareable_seconds(calls) == pytest.approx(expected, abs=0.02)


def test_few_or_noisy_calls_prove_no_gain():
    assert shareable_seconds(lists(lambda _: 1.0), count=9) == 0.0
    noisy = [(QUERY, size, seconds, True) for size in (8, 2, 2, 2, 2) for seconds in (0.0, 0.0, 6.0)]
    assert shareable_seconds(noisy, count=15) == 0.0


def test_the_autoscaler_plans_with_the_learned_size():
    def shareable_seconds(max_members):
        times = CallTimes()
        request = Request({":path": "/v1/embeddings"}, has_body=True)
        timings = [(members, CallTiming(1.0 + 0.01 * members, max_members)) for members in (16, 2, 4, 2) * 10]
        return [times.record(request, members, timing, had_queue=True) for members, timing in timings][-1]

    assert shareable_seconds(4) == 0 < shareable_seconds(16)
