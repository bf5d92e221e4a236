"""Deduplicated logging of problems and recoveries."""

import pytest

from trimtab._outage_log import REMINDER_SECONDS
from trimtab_controller.model.problem import Problem
from trimtab_controller.report.problem_log import ProblemLog


class Log:
    def __init__(self):
        self.lines = []

    def warning(self, event, **fields):
        self.lines.append((event, fields))

    info = warning


@pytest.fixture
def log():
    return Log()


def test_outage_and_recovery_are_each_logged_once(log):
    problems = ProblemLog(log)
    for at in range(0, 300, 15):
        problems.report([Problem("Prometheus", f"refused by port {at}")], float(at))
    problems.report([], 300.0)
    assert [event for event, _ in log.lines] == ["problem", "recovered"]
    assert log.lines[1][1] == {"system": "Prometheus", "after_seconds": 300.0}


def test_outages_of_two_systems_are_logged_separately(log):
    problems = ProblemLog(log)
    problems.report([Problem("Redis", "timed out"), Problem("Prometheus", "refused")], 0.0)
    problems.report([Problem("Prometheus", "refused")], 15.0)
    assert [(event, fields["system"]) for event, fields in log.lines] == [
        ("problem", "Redis"), ("problem", "Prometheus"), ("recovered", "Redis"),
    ]  # fmt: skip


def test_long_outage_is_logged_again_periodically(log):
    problems = ProblemLog(log)
    problems.report([Problem("Redis", "timed out")], 0.0)
    problems.report([Problem("Redis", "timed out")], REMINDER_SECONDS - 1)
    problems.report([Problem("Redis", "timed out")], REMINDER_SECONDS)
    assert [fields.get("for_seconds") for _, fields in log.lines] == [None, 600]


def test_problem_of_a_policy_that_was_not_evaluated_persists(log):
    problems, trouble = ProblemLog(log), Problem("Prometheus", "no series", policy="models/slow")
    for at in range(0, 300, 15):
        slow = at % 60 == 0
        problems.report([trouble] if slow else [], float(at), () if slow else {"models/slow"})
    assert len(log.lines) == 1
    problems.report([], 300.0)
    assert [event for event, _ in log.lines] == ["problem", "recovered"]


def test_policy_moving_to_another_replica_is_not_logged_as_recovery(log):
    problems = ProblemLog(log)
    problems.report([Problem("Prometheus", "no series", policy="models/web"), Problem("Redis", "timed out")], 0.0)
    problems.retain_only({"models/llm"})
    problems.report([], 15.0)
    assert [(event, fields["system"]) for event, fields in log.lines[2:]] == [("recovered", "Redis")]
