"""The per-second adaptive limit, in a closed loop with a queue and a fleet that serves `knee` requests at once."""

from dataclasses import replace
from math import ceil, log2, nan

import pytest
from decide_world import policy
from support.counted import counted

from trimtab.queue import Counters
from trimtab_controller.decide.concurrency.algorithm import LimitInputs
from trimtab_controller.limiter.decision import LimitState, LimitView, next_limit_move

POLICY = policy(concurrency={"adaptive": True, "min": 2, "max": 400}, slo={"latency": "1s"})


class Queue:
    """Every second it counts, and its limit is decided on."""

    def __init__(self, limit=20, knee=60.0, base=0.5, demand=1e9):
        self.limit, self.knee, self.base, self.demand = limit, knee, base, demand
        self.now, self.completions, self.slots, self.service = 1000.0, 0.0, 0.0, {}
        self.state, self.fleet, self.why = LimitState(), LimitInputs(4), ""

    def second(self, change=lambda count: count):
        in_flight = min(self.limit, self.demand)
        finished = min(in_flight, self.knee) / self.base
        before = round(self.completions)
        self.completions, self.slots, self.now = self.completions + finished, self.slots + in_flight, self.now + 1.0
        if finished:
            bucket = ceil(4 * log2(1000 * in_flight / finished))
            self.service[bucket] = self.service.get(bucket, 0) + round(self.completions) - before
        seen = counted(
            at=self.now,
            completions=round(self.completions),
            slots_seconds=self.slots,
            service=dict(self.service),
            in_flight=round(in_flight),
        )
        seen = replace(seen, counters=change(seen.counters))
        move, self.state = next_limit_move(POLICY, LimitView(self.limit, seen), self.fleet, self.state, self.now)
        if move is not None:
            assert move.before == self.limit
            self.limit, self.why = move.after, move.why
        return self.limit

    def seconds(self, n, **more):
        return [self.second(**more) for _ in range(n)]


def test_limit_converges_to_a_value_that_meets_the_slo():
    queue = Queue()
    queue.seconds(60)
    settled = queue.seconds(120)
    assert min(settled) >= 60
    assert max(settled) <= 120  # at twice the knee a request takes 1 s


def test_limit_restores_the_slo_after_a_capacity_loss():
    queue = Queue()
    queue.seconds(60)
    queue.knee = 24.0
    assert queue.seconds(30)[-1] <= 48
    assert "over the SLO" in queue.why


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        pytest.param({"demand": 3}, 20, id="the limit does not bind"),
        pytest.param({"demand": 0}, 20, id="idle"),
        pytest.param({"fleet": LimitInputs(4, "an instance uses 95% of its memory")}, 20, id="memory nearly full"),
        pytest.param({"knee": 0.0}, 10, id="nothing finishes any more: half of 5 x 4 instances"),
        pytest.param({"base": 1.1}, 10, id="over the SLO with nothing waiting: half, too"),
        pytest.param({"knee": 1e6, "base": 0.1}, 400, id="never above max"),
        pytest.param({"fleet": LimitInputs(None)}, 20, id="no tick has seen an instance"),
        pytest.param({"fleet": None}, 20, id="no tick yet"),
    ],
)
def test_limit_settles_at_the_expected_value(change, expected):
    queue = Queue()
    for name, value in change.items():
        setattr(queue, name, value)
    assert queue.seconds(200)[-1] == expected


def test_lowered_limit_recovers_when_base_latency_is_close_to_the_slo():
    queue = Queue(base=0.85)
    queue.base = 1.8
    assert queue.seconds(60)[-1] == 10
    queue.base = 0.85
    assert queue.seconds(60)[-1] == 20


def test_single_slow_request_does_not_lower_the_limit():
    queue = Queue(demand=1, base=5.0)
    assert min(queue.seconds(100)) == 20


def test_limit_follows_ready_instances_and_is_kept_while_none_is_ready():
    queue = Queue(limit=40, demand=5)
    queue.seconds(5)
    limits = []
    for ready in (2, 0, None, 6):
        queue.fleet = LimitInputs(ready)
        limits.append(queue.second())
    assert limits == [20, 20, 20, 60]


def test_timed_out_attempts_do_not_bias_latency_downwards():
    queue = Queue(base=0.1, knee=1e6)
    assert set(queue.seconds(60, change=lambda c: replace(c, failures=c.completions // 2))) == {20}


def test_limit_counts_as_saturated_when_the_next_request_does_not_fit():
    """Each costs 3 of 5 slots: one is in flight, and the second one waits."""
    queue = Queue(limit=20, demand=12, base=0.1, knee=1e6)
    assert queue.seconds(60, change=lambda c: replace(c, inflight_seconds=c.slots_seconds / 9))[-1] > 20


@pytest.mark.parametrize(
    "change",
    [
        pytest.param(lambda c: replace(c, completions=-c.completions), id="counters that run backwards"),
        pytest.param(lambda c: replace(c, since=c.at), id="counters that begin anew each time"),
        pytest.param(lambda c: replace(c, slots_seconds=nan), id="no number"),
        pytest.param(lambda _: Counters(), id="no counters"),
    ],
)
def test_uninformative_counters_leave_the_limit_unchanged(change):
    queue = Queue()
    queue.seconds(60)
    stands = queue.limit
    assert queue.seconds(60, change=change) == [stands] * 60


def test_limiter_continues_from_an_externally_set_limit():
    queue = Queue(demand=5)
    queue.seconds(10)
    queue.limit = 33
    assert queue.seconds(20) == [33] * 20


def test_previously_raised_limit_grows_in_small_steps_after_a_restart():
    queue = Queue(limit=100, knee=400.0)
    assert max(queue.seconds(4)) == 110
