"""The gateway's balancer takes all its timestamps from the clock that it is given."""

import pytest

from trimtab.balancer.session import SUSPEND_AFTER_SECONDS
from trimtab.balancer.shared_state import SharedState


@pytest.mark.parametrize("elapsed_seconds", [0, 2**32], ids=["near its start", "beyond any uptime"])
def test_heartbeats_are_suspended_by_the_given_clock_whatever_the_uptime(clock, elapsed_seconds):
    clock.advance(elapsed_seconds)
    session = SharedState("models/chat", clock=clock)._session
    assert session.last_active_at == clock.monotonic()
    clock.advance(SUSPEND_AFTER_SECONDS - 1)
    assert not session.is_suspended()
    clock.advance(1)
    assert session.is_suspended()
