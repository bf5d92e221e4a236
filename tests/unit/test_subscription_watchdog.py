"""When a subscription is checked, and when its connection counts as dead."""

import pytest

from trimtab._subscription import Watchdog

CONFIRMATION = {"type": "subscribe"}
MESSAGE = {"type": "message"}


@pytest.fixture
def watchdog(clock):
    return Watchdog(clock.monotonic)


def test_an_idle_subscription_costs_one_command_in_ten_seconds(watchdog, clock):
    probed_at = []
    while clock.elapsed < 30:
        clock.advance(watchdog.read_timeout(3))
        assert watchdog.record_read(None)
        if watchdog.is_probe_due():
            probed_at.append(clock.elapsed)
            watchdog.expect_confirmation(probe=True)
            assert watchdog.is_probe_reply(CONFIRMATION)
            assert watchdog.record_read(CONFIRMATION)
    assert probed_at == [10, 20, 30]


def test_a_subscription_that_receives_messages_is_not_probed(watchdog, clock):
    for _ in range(5):
        clock.advance(9)
        assert not watchdog.is_probe_due()
        watchdog.record_read(MESSAGE)


@pytest.mark.parametrize("earlier_reply", [None, {"type": "unsubscribe"}])
def test_a_connection_is_dead_two_seconds_after_an_unconfirmed_subscribe(watchdog, clock, earlier_reply):
    watchdog.expect_confirmation()
    watchdog.record_read(earlier_reply)
    clock.advance(watchdog.read_timeout(60))
    assert clock.elapsed == 2
    assert watchdog.record_read(None)
    assert not watchdog.record_read(None)


def test_a_process_that_was_stalled_reads_once_more_before_it_reconnects(watchdog, clock):
    watchdog.expect_confirmation()
    clock.advance(60)
    assert watchdog.record_read(None)
    assert watchdog.read_timeout(0) > 0
    assert watchdog.record_read(CONFIRMATION)
    assert watchdog.record_read(None)
