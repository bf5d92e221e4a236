"""When a whole service counts as hung, given its responses, its waiting requests and those that were given up."""

from math import inf

import pytest

from trimtab_gateway.pool.hang import MAX_ROUTES, Hang, Wait
from trimtab_gateway.services.hang_report import describe_hang

ROUTE = object()
NOW = 100_000.0


def with_history(seconds, *, pause_seconds=1.0):
    """Return a service that has answered requests of these lengths, one after the other, long before `NOW`."""
    hang = Hang()
    now = 0.0
    for each in seconds:
        now += pause_seconds + each
        hang.record_success(ROUTE, each, now, now)
    return hang


def seconds_until_hang(hang, route=ROUTE, *, target_seconds=inf, may_be_queued=False):
    for seconds in range(0, 3000, 10):
        hang.check([Wait(route, NOW, may_be_queued)], target_seconds, NOW + seconds + 1)
        if hang.since is not None:
            return seconds
    return None


@pytest.mark.parametrize(
    ("history", "options", "seconds"),
    [
        pytest.param([1, 1], {}, 60, id="a quick model"),
        pytest.param([300, 200], {}, 1200, id="a model that takes minutes"),
        pytest.param([], {}, 600, id="no history"),
        pytest.param([], {"target_seconds": 30}, 120, id="no history, but a target"),
        pytest.param([1], {"route": object()}, 600, id="a new route"),
        pytest.param([1], {"may_be_queued": True}, 600, id="perhaps behind a long stream"),
        pytest.param([1, 500, 1], {}, 60, id="one late response may have been a hang"),
        pytest.param([1, 500, 1, 500], {}, 2000, id="a second one is usual"),
        pytest.param([1, 500, *[10] * 400, 500], {}, 60, id="unless the first was long ago"),
        pytest.param([1, 30], {}, 120, id="a long response that is not late"),
    ],
)
def test_a_request_is_late_by_its_routes_own_times(history, options, seconds):
    assert seconds_until_hang(with_history(history), **options) == seconds


@pytest.mark.parametrize(
    ("responses", "pause_seconds", "seconds"),
    [
        pytest.param(200, 60, 60, id="hours of traffic"),
        pytest.param(200, 1, 400, id="many responses in a short time"),
        pytest.param(70, 60, 400, id="the period before"),
        pytest.param(10, 3600, 400, id="few responses in a long time"),
    ],
)
def test_a_warm_up_is_forgotten_after_two_periods(responses, pause_seconds, seconds):
    assert seconds_until_hang(with_history([100] + [1] * responses, pause_seconds=pause_seconds)) == seconds


def test_the_requests_that_have_waited_through_a_hang_do_not_become_usual():
    hang = with_history([1])
    for seconds in range(500, 0, -10):
        hang.record_success(ROUTE, seconds, 1000.0, 1000.0)
    assert seconds_until_hang(hang) == 60


def test_the_oldest_of_too_many_routes_counts_as_new():
    hang = with_history([1])
    for route in range(MAX_ROUTES):
        hang.record_success(route, 1.0, 5.0, 5.0)
    assert seconds_until_hang(hang) == 600


def test_a_silence_counts_from_the_latest_output():
    hang = with_history([100])
    hang.record_output(NOW + 500)
    assert seconds_until_hang(hang) == 900


@pytest.mark.parametrize(
    ("history", "waits", "is_hung"),
    [
        pytest.param([1], [(5, 5)] * 3, True, id="three clients"),
        pytest.param([1], [(5, 5)] * 2, False, id="two clients"),
        pytest.param([], [(5, 5)] * 3, True, id="no history"),
        pytest.param([], [(0.5, 0.5)] * 3, False, id="clients that change their minds"),
        pytest.param([180], [(30, 30)] * 3, False, id="impatient clients of a slow model"),
        pytest.param([60] + [1] * 40, [(30, 30)] * 3, True, id="a warm-up was longer"),
        pytest.param([1], [(5, 5), (5, -inf), (5, -inf)], True, id="two of them wait in the gateway"),
        pytest.param([1], [(5, -inf), (5, -inf), (5, 0.5)], False, id="a cold start"),
    ],
)
def test_requests_that_are_given_up_after_unusual_waits_show_a_hang(history, waits, is_hung):
    hang = with_history(history)
    for seconds, server_seconds in waits:
        hang.record_given_up(ROUTE, NOW - seconds, NOW - server_seconds, NOW)
    assert (hang.since is not None) == is_hung


@pytest.mark.parametrize(
    "progress",
    [lambda hang: hang.record_output(NOW + 1), lambda hang: hang.record_success(ROUTE, 1.0, NOW + 1, NOW + 1)],
    ids=["tokens", "a success"],
)
@pytest.mark.parametrize(("before", "after", "at"), [(2, 1, 10), (0, 3, 1.5)], ids=["between them", "while they wait"])
def test_clients_that_leave_a_working_service_show_no_hang(progress, before, after, at):
    hang = with_history([1])
    for _ in range(before):
        hang.record_given_up(ROUTE, NOW - 5, NOW - 5, NOW)
    progress(hang)
    for _ in range(after):
        hang.record_given_up(ROUTE, NOW - 5, NOW - 5, NOW + at)
    assert hang.since is None


def test_only_a_response_that_begins_after_the_hang_ends_it():
    hang = with_history([1])
    seconds_until_hang(hang)
    hang.record_success(ROUTE, 1.0, NOW - 5, NOW + 100)
    hang.record_given_up(ROUTE, NOW, NOW, NOW + 90)
    hang.record_output(NOW + 100)
    assert (hang.since, hang.given_up) == (NOW, 1)
    hang.record_success(ROUTE, 1.0, NOW + 200, NOW + 200)
    assert hang.since is None


@pytest.mark.parametrize(
    ("history", "has_counts", "text"),
    [
        pytest.param([8], True, "31 in flight, none answered for 15 min (recent responses took up to 8 s); ", id="all"),
        pytest.param([8], False, "hang: no request answered for 15 min; read", id="a tenant"),
        pytest.param([], True, "(none has succeeded yet, so the model may only be slow)", id="no history"),
    ],
)
def test_a_report_gives_its_evidence(history, has_counts, text):
    hang = with_history(history)
    seconds_until_hang(hang)
    assert text in describe_hang(hang, 31, NOW + 900, has_counts=has_counts).text
