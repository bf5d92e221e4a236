"""The controller's clock is compared with Prometheus' now and then, and only a certain difference counts."""

import pytest

from trimtab_common.deadline import Deadline
from trimtab_common.errors import TimedOut
from trimtab_controller.observe.prometheus.clock_skew import CHECK_INTERVAL_SECONDS, ClockSkew
from trimtab_controller.observe.prometheus.promql import ScrapeInfo
from trimtab_controller.observe.prometheus.series_matching import PolicyMetrics


class Server:
    """A Prometheus server whose clock is `behind_seconds` behind the controller's, or that hangs if that is None."""

    url = "http://prometheus"

    def __init__(self, clock):
        self.clock = clock
        self.behind_seconds = 0.0
        self.request_seconds = 0.0
        self.response_seconds = 0.0
        self.queries = 0

    def current_time(self, deadline):
        self.queries += 1
        if self.behind_seconds is None:
            self.clock.advance(deadline.remaining_seconds())
            raise TimedOut("Prometheus", "no answer")
        self.clock.advance(self.request_seconds)
        now = self.clock.time() - self.behind_seconds
        self.clock.advance(self.response_seconds)
        return now


@pytest.fixture
def server(clock):
    return Server(clock)


@pytest.fixture
def skew(server):
    return ClockSkew(server)


def check(skew, server, behind_seconds, after_seconds=CHECK_INTERVAL_SECONDS):
    server.clock.advance(after_seconds)
    server.behind_seconds = behind_seconds
    return skew.update(Deadline.after(200.0, server.clock))


@pytest.mark.parametrize(
    ("seconds", "warning"), [(30.0, ""), (-30.0, ""), (31.0, "is 31 s ahead of"), (-150.0, "is 150 s behind")]
)
def test_a_difference_of_over_30_seconds_is_reported(skew, server, seconds, warning):
    assert check(skew, server, seconds) == bool(warning)
    assert [warning in problem and problem.partial for problem in skew.list_problems()] == [True] * bool(warning)


@pytest.mark.parametrize("delay", ["request_seconds", "response_seconds"])
def test_a_slow_query_is_no_skew(skew, server, delay):
    setattr(server, delay, 80.0)
    assert not check(skew, server, 10.0)


def test_jitter_keeps_the_correction_and_a_repair_ends_it(skew, server):
    changes = [check(skew, server, seconds) for seconds in (150.0, 153.0, 147.0, 0.0)]
    assert (changes, skew.list_problems()) == ([True, False, False, True], [])


def test_the_clocks_are_compared_every_five_minutes(skew, server):
    for _ in range(41):
        check(skew, server, 0.0, after_seconds=15.0)
    assert server.queries == 3


def test_a_step_of_the_controllers_clock_is_noticed_at_once(skew, server, clock):
    check(skew, server, 0.0)
    clock.step_wall_clock(400.0)
    assert check(skew, server, 400.0, after_seconds=15.0)


def test_a_query_that_hangs_keeps_the_correction_and_half_of_the_time(skew, server, clock):
    check(skew, server, 150.0)
    started_at = clock.monotonic() + CHECK_INTERVAL_SECONDS
    assert not check(skew, server, None)
    assert (skew.seconds, clock.monotonic() - started_at) == (150.0, 100.0)


def test_a_tick_without_time_leaves_the_check_to_the_next(skew, server, clock):
    assert not skew.update(Deadline.after(0.0, clock))
    assert check(skew, server, 150.0, after_seconds=15.0)


def test_a_target_that_was_never_scraped_keeps_its_timestamp_of_zero(skew, server):
    check(skew, server, 150.0)
    metrics = PolicyMetrics(values={ScrapeInfo.NEWEST: {"a": 1000.0, "never": 0.0}})
    skew.translate_sample_times([metrics])
    assert metrics.values[ScrapeInfo.NEWEST] == {"a": 1150.0, "never": 0.0}
