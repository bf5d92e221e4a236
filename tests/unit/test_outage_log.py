"""An outage is logged when it starts, as a rare reminder, and when it ends."""

import logging
from unittest.mock import Mock

import pytest

from trimtab._outage_log import OutageLog
from trimtab_controller.report.problem_log import BugLog
from trimtab_gateway.services.status_log import StatusLog

log = logging.getLogger("test")


@pytest.fixture
def outage_log(caplog):
    caplog.set_level(logging.INFO)
    return OutageLog(log)


def test_an_outage_has_a_start_a_reminder_without_a_traceback_and_an_end(outage_log, caplog):
    outage_log.succeeded("up", now=0)
    for now in range(1000):
        outage_log.failed("%s is down", "100%", now=now, exc_info=OSError())
    outage_log.succeeded("up", now=1000)
    outage_log.succeeded("up", now=1001)
    assert caplog.messages == ["100% is down", "100% is down (first seen 10 minutes ago)", "up"]
    assert [record.levelname for record in caplog.records] == ["WARNING", "WARNING", "INFO"]
    assert [bool(record.exc_info) for record in caplog.records] == [True, False, False]


def test_a_log_that_shows_only_warnings_also_shows_the_end(outage_log, caplog):
    caplog.set_level(logging.WARNING)
    outage_log.failed("down", now=0)
    outage_log.succeeded("up", now=1)
    assert caplog.messages == ["down", "up"]


def test_addresses_ids_and_durations_are_no_new_cause(outage_log, caplog):
    for now in range(250):
        outage_log.failed(f"job_0{now:x} on 10.0.0.{now}:8000: <Link at {now:#x}> after {now / 7:.2f} s", now=now)
    assert len(caplog.messages) == 1


def test_each_different_cause_is_logged_once(outage_log, caplog):
    causes = ["refused", "HTTP 503", "HTTP 403"]
    for now, cause in enumerate(causes * 100):
        outage_log.failed(cause, now=now)
    assert caplog.messages == causes


def test_a_text_that_always_changes_costs_a_line_a_minute_and_hides_no_lasting_cause(outage_log):
    texts = ["x" * length for length in range(150)] + ["wrong password"] * 150
    assert [now for now, text in enumerate(texts) if outage_log.failed(text, now=now)] == [0, 1, 2, 3, 60, 120, 180]


def test_flapping_is_one_outage_that_ends_after_a_minute_without_failures(outage_log, caplog):
    for now in range(300):
        outage_log.failed("down", now=now)
        outage_log.succeeded("up", now=now + 1)
    outage_log.succeeded("up", now=359)
    assert caplog.messages == ["down", "up"] * 3 + ["down"]
    outage_log.succeeded("up", now=360)
    assert caplog.messages == ["down", "up"] * 4


def test_an_outage_long_after_flapping_is_logged_although_no_success_has_ended_that(outage_log):
    for now in range(10):
        outage_log.failed("down", now=now)
        outage_log.succeeded("up", now=now)
    assert outage_log.failed("down", now=100)


def test_loops_that_fail_together_take_turns_with_their_reminders():
    loops = [OutageLog(log) for _ in range(3)]
    times = [now for now in range(0, 900, 10) for loop in loops if loop.failed("down", now=now)]
    assert times == [0, 0, 0, 600, 660, 720]


@pytest.mark.parametrize(("has_successes", "lines"), [(True, 30), (False, 6 + 4)])
def test_failed_jobs_are_logged_once_a_minute_after_a_minute_without_a_success(
    outage_log, caplog, has_successes, lines
):
    for now in range(0, 300, 10):
        outage_log.attempt_failed("job %d failed", now, now=now)
        if has_successes:
            outage_log.reset()
    assert len(caplog.messages) == lines


def test_a_lasting_problem_hides_no_change_of_a_services_status(caplog):
    status_log = StatusLog("chat")
    for now, servers in enumerate([3, 3, 2, 2, 3]):
        status_log.update(f"{servers} servers", ["no ranking"], now)
    assert caplog.messages == [f"chat: {servers} servers; no ranking" for servers in (3, 2, 3)]


def test_a_flapping_status_stays_a_problem_until_it_is_stable(caplog):
    caplog.set_level(logging.INFO)
    status_log = StatusLog("chat")
    for now in range(400):
        status_log.update("serving", ["down"] if now < 300 and now % 2 == 0 else [], now)
    assert caplog.messages == ["chat: serving; down", "chat: serving"] * 4


def test_a_bug_in_every_run_is_logged_rarely_and_hides_no_other():
    bug_log = BugLog(logger := Mock(), "held")
    for now in range(601):
        bug_log.report(KeyError("a"), now)
    bug_log.report(ValueError("b"), 601)
    assert [type(call.kwargs["exc_info"]) for call in logger.error.mock_calls] == [KeyError, KeyError, ValueError]


def test_rare_failures_of_different_jobs_are_all_logged(caplog):
    outage_log = OutageLog(logging.getLogger("jobs"))
    for number in range(5):
        outage_log.attempt_failed("job %d has failed", number, now=100.0 * number)
    assert [record.levelname for record in caplog.records] == 5 * ["WARNING"]
