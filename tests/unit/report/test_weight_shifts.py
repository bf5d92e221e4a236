"""A large change of weights has a row on the dashboard and a line in the log, however slowly it comes."""

import pytest
import structlog
from support.decide.decide_world import policy

from trimtab_controller.model.plan import Change, EndpointState, Plan, Publish, RankedEndpoint
from trimtab_controller.model.reason import Code
from trimtab_controller.model.snapshot import ServiceSnapshot, Snapshot
from trimtab_controller.model.tick import TickReport
from trimtab_controller.report.health import Health
from trimtab_controller.report.metrics import Metrics
from trimtab_controller.report.recent_ticks import RecentTicks
from trimtab_controller.report.tick_reporter import TickReporter

POLICY = policy(routing={})
KEY = POLICY.key


def ranking(percents):
    rows = tuple(
        RankedEndpoint("", name, 1, percent / 100, EndpointState.SERVING, 1.0, None, None, None, Code.Panic())
        for name, percent in zip("abcdefgh", percents, strict=False)
    )
    return Publish(rows, None, False, 60.0)


def report(rankings, last_changes=(), interval_seconds=15):
    """Report a tick for each ranking in percent. Return the dashboard's rows, newest last, and the log."""
    with structlog.testing.capture_logs() as logs:
        reporter = TickReporter(structlog.get_logger(), Metrics(), Health(15.0), ())
        for number, percents in enumerate(rankings, start=1):
            at = number * interval_seconds
            changes = last_changes if number == len(rankings) else ()
            plan = Plan(KEY, at, ranking(percents), changes=changes)
            snapshot = Snapshot(at, {KEY: ServiceSnapshot(KEY, at, ())})
            reporter.explain(TickReport(at, snapshot, (plan,), acted=frozenset({KEY})))
    moves = reporter.metrics.history.services[KEY].changes.listed
    return [(change.field, change.before, change.after) for _, _, change in moves], logs


@pytest.mark.parametrize(
    ("rankings", "largest", "row_count"),
    [
        pytest.param([(57, 43), (25, 75)], ("weight a", 0.57, 0.25), 2, id="at once"),
        pytest.param([(a, 100 - a) for a in range(57, 24, -4)], ("weight a", 0.57, 0.37), 1, id="in small steps"),
        pytest.param([(50, 50), (10, 57, 33)], ("weight a", 0.5, 0.1), 2, id="while a server is added"),
        pytest.param([(20,) * 5, (1, 2, 3, 47, 47)], ("weight a", 0.2, 0.01), 3, id="only the largest three"),
    ],
)
def test_a_large_change_has_a_row_and_one_log_line(rankings, largest, row_count):
    rows, logs = report(rankings)
    assert (rows[-1], len(rows)) == (largest, row_count)
    assert [line["event"] for line in logs] == ["weights shifted"]
    assert logs[0]["message"].startswith("{} {} -> {}".format(*largest))


@pytest.mark.parametrize(
    "rankings",
    [
        pytest.param([(57, 43), (45, 55)] * 10, id="noise"),
        pytest.param([(50, 50), (25, 25, 25, 25), (50, 50)], id="the fleet grows and shrinks"),
        pytest.param([(98, 2), (95, 5)], id="a tiny weight doubles"),
        pytest.param([(50, 50), (), (10, 90)], id="after a scale to zero"),
    ],
)
def test_other_changes_have_neither(rankings):
    assert report(rankings) == ([], [])


def test_a_change_that_its_decision_logs_is_not_logged_twice():
    changes = (Change("weight a", 0.57, 0.25, Code.Panic()), Change("weight b", 0.43, 0.75, Code.Panic()))
    rows, logs = report([(57, 43), (25, 75)], changes)
    assert len(rows) == 2
    assert [line["event"] for line in logs] == ["decision"]


@pytest.mark.parametrize("interval_seconds", [15, 300])
def test_a_shift_starts_from_the_weight_that_was_in_force_and_not_from_the_last_row(interval_seconds):
    rankings = [(a, 100 - a) for a in (50, 46, 42, *[39] * 10, 33)]
    rows, logs = report(rankings, interval_seconds=interval_seconds)
    assert rows == [("weight a", 0.39, 0.33)]
    assert logs[0]["message"].startswith("weight a 0.39 -> 0.33")


def test_a_small_change_that_a_decision_logs_has_a_row():
    changes = (Change("weight a", 0.5, 0.63, Code.Panic()), Change("weight b", 0.5, 0.37, Code.Panic()))
    rows, _ = report([(50, 50), (63, 37)], changes)
    assert rows == [("weight a", 0.5, 0.63), ("weight b", 0.5, 0.37)]


def test_the_weights_of_a_large_fleet_do_not_push_out_the_limit():
    weights = (Change(f"weight s{number}", 0.01, 0.02, Code.Panic()) for number in range(100))
    rows, _ = report([(50, 50)], (Change("limit", 8, 4, Code.Panic()), *weights))
    assert (rows[-1], len(rows)) == (("limit", 8, 4), 51)


def test_only_a_weight_that_a_tick_has_followed_has_its_current_value():
    history = RecentTicks()
    history.keep([POLICY])
    changes = (Change("minReplicas", 1, 2, Code.Panic()), Change("weight a", 0.5, 0.4, Code.Panic()))
    for plan in (Plan(KEY, 15, ranking((40, 60)), changes=changes), Plan(KEY, 30, ranking((45, 55)))):
        history.add(TickReport(plan.at, Snapshot(plan.at, {KEY: ServiceSnapshot(KEY, plan.at, ())}), (plan,)))
    added = Change("weight c", None, 0.1, Code.Panic())
    history.services[KEY].add_republish(Plan(KEY, 35, ranking((40, 50, 10)), changes=(added,)))

    moves = history.service(KEY, 35)["moves"]
    assert len(moves) == 3
    assert {move["field"]: move["current"] for move in moves if "current" in move} == {"weight a": 0.45}
