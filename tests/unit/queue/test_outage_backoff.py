"""An outage costs time and not requests, and a bad request still dies. The scenes run in simulated time."""

import logging
import urllib.error

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from lab.simulations.queue.simulation import DEFAULTS, Scene, simulate
from trimtab.queue import Job, Reject, Retry
from trimtab.queue.outage import OutageBackoff
from trimtab.queue.protocol import Protocol, Settings

GOOD, BAD = (0.0, True), (0.0, False)
SHAPES = {"workers": st.integers(1, 3), "threads": st.sampled_from([1, 4, 16]), "seed": st.integers(0, 99)}
few_examples = settings(max_examples=15)


def job(name, *, started_at=1.0, attempt=1):
    return Job(b"%d:n:1:0:0:%d:0:1:0:0:0:0:0:%b" % (started_at * 1e6, attempt, name.encode()), b"")


def fail(backoff, failed, error=None, now=0.0):
    """Return the verb and the value with which a failed job is settled."""
    error = error or RuntimeError("no GPU")
    verb, _, value = backoff.record_failure(Protocol("a/b", "q", DEFAULTS).outcome(failed, error), 0.0, now, error)
    return verb, value


@pytest.fixture
def in_outage():
    backoff = OutageBackoff(DEFAULTS)
    assert [fail(backoff, job(name))[0] for name in "ab"] == [b"retry", b"back"]
    return backoff


@few_examples
@given(**SHAPES, requests=st.integers(30, 100), seconds=st.sampled_from([5, 20, 60]))
def test_outage_loses_no_request_and_the_backlog_resumes_within_seconds(workers, threads, seed, requests, seconds):
    scene = Scene([GOOD] * requests, workers, threads, outages=[(0.05, seconds)])
    result = simulate(scene, seed=seed)
    assert not result.dead_at
    assert min(result.done_at.values()) < seconds + 3.5
    assert max(result.done_at.values()) < seconds + 5 + requests * 0.3 / workers / threads


def test_without_the_backoff_an_outage_loses_the_backlog():
    assert len(simulate(Scene([GOOD] * 50, outages=[(0, 20)]), outage_seconds=0).dead_at) == 50


@pytest.mark.parametrize(("requests", "refused"), [(2, False), (1, True)], ids=["two requests", "one, refused"])
def test_short_backlog_outlasts_an_outage(requests, refused):
    assert not simulate(Scene([GOOD] * requests, outages=[(0, 20)], refused=refused)).dead_at


def test_backlog_outlasts_a_server_that_keeps_restarting():
    outages = [(start + 5, start + 25) for start in range(0, 200, 25)]
    assert not simulate(Scene([GOOD] * 200, outages=outages)).dead_at


def test_broken_worker_keeps_backing_off_past_outage_seconds_while_others_complete_jobs():
    result = simulate(Scene([GOOD] * 60, workers=2, broken=1, job_seconds=5), outage_seconds=30)
    assert max(result.done_at.values()) > 200
    assert not result.dead_at


@pytest.mark.slow(except_for=["1"])
@pytest.mark.parametrize("threads", [1, 64])
def test_worker_in_an_outage_tries_only_a_few_jobs_a_second(threads):
    short, long = (simulate(Scene([GOOD] * 20, threads=threads, outages=[(0, end)])).failures for end in (100, 200))
    assert 50 < long - short < 400


@few_examples
@given(**SHAPES, position=st.integers(0, 20))
def test_one_bad_request_among_good_ones_changes_nothing(workers, threads, seed, position):
    scene = Scene([GOOD] * position + [BAD] + [GOOD] * (20 - position), workers, threads)
    assert simulate(scene, seed=seed) == simulate(scene, outage_seconds=0, seed=seed)


def test_run_of_bad_requests_dies_soon_after_a_later_request_succeeds():
    result = simulate(Scene([BAD] * 20 + [GOOD]))
    assert result.done_at[20] < 1
    assert len(result.dead_at) == 20
    assert max(result.dead_at.values()) < 7


@pytest.mark.parametrize(
    ("bad", "failure_seconds", "arrives_at", "wait_seconds"),
    [(100, 0.005, 0, 15), (500, 0.005, 0, 100), (20, 0.5, 0, 25), (20, 0.005, 100, 32)],
    ids=["long run", "very long run", "slow failures", "arrives later"],
)
def test_good_request_gets_past_a_run_of_bad_ones(bad, failure_seconds, arrives_at, wait_seconds):
    result = simulate(Scene([BAD] * bad + [(arrives_at, True)], failure_seconds=failure_seconds))
    assert result.done_at[bad] - arrives_at < wait_seconds


@pytest.mark.slow
@few_examples
@given(**SHAPES, requests=st.integers(10, 100))
def test_only_bad_requests_all_die_soon_after_outage_seconds(workers, threads, seed, requests):
    result = simulate(Scene([BAD] * requests, workers, threads), outage_seconds=30, seed=seed)
    assert len(result.dead_at) == requests
    assert 30 < max(result.dead_at.values()) < 60


def test_requests_that_arrive_after_the_worker_gave_up_are_protected_again():
    result = simulate(Scene([BAD] * 5 + [(100, True)] * 5, outages=[(90, 120)]), outage_seconds=30)
    assert sorted(result.done_at) == [5, 6, 7, 8, 9]


def test_reject_makes_a_dead_letter_even_in_an_outage(in_outage):
    assert fail(in_outage, job("c"), Reject("malformed")) == (b"dead", b"malformed")


def test_retry_keeps_its_delay_and_its_attempt_in_an_outage(in_outage):
    assert fail(in_outage, job("c"), Retry("rate limited", after_seconds=45)) == (b"back", b"45000")


def test_success_of_a_job_that_started_before_the_outage_does_not_end_it(in_outage):
    in_outage.record_success(job("draining", started_at=0.5), 0.0)
    assert fail(in_outage, job("b", attempt=2))[0] == b"back"


def test_requests_that_other_workers_have_failed_do_not_start_an_outage():
    backoff = OutageBackoff(DEFAULTS)
    assert {fail(backoff, job(name, attempt=2))[0] for name in "abcd"} == {b"retry"}


def test_requests_that_fail_in_different_ways_do_not_start_an_outage():
    backoff = OutageBackoff(DEFAULTS)
    assert [fail(backoff, job("a"), KeyError())[0], fail(backoff, job("b"), TypeError())[0]] == [b"retry"] * 2


def test_queue_with_one_attempt_never_runs_a_failed_request_again():
    backoff = OutageBackoff(Settings(5, 10.0, None, 1, 600.0, 30.0, 1.0, 5.0, 100, 3600.0))
    assert {fail(backoff, job(name))[0] for name in "abcd"} == {b"retry"}


def test_refused_connection_is_recognised_inside_a_clients_own_exception():
    error = urllib.error.URLError("refused")
    error.__context__ = ConnectionRefusedError()
    assert fail(OutageBackoff(DEFAULTS), job("a"), error)[0] == b"back"


def test_log_reports_the_outage_once_and_then_its_end(caplog):
    caplog.set_level(logging.WARNING)
    simulate(Scene([GOOD] * 100, outages=[(0, 60)]))
    *during, last = (record.getMessage() for record in caplog.records)
    assert len(during) == 1
    assert all("backing off" in line and line.endswith("Last error: failed") for line in during)
    assert "back to full speed" in last
