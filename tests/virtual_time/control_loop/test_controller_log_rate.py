"""The controller keeps its log quiet through an outage that lasts beyond the first reminder."""

import pytest
from support.log_rate import assert_logged_quietly


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["refuse", "hang"])
@pytest.mark.parametrize("system", ["prometheus", "redis", "kubernetes"])
def test_a_long_outage_is_logged_quietly_with_a_reminder(world, controller, system, fault):
    started_at = world.clock.monotonic()
    getattr(getattr(world, f"to_{system}"), fault)()
    world.clock.advance(660)
    assert_logged_quietly([(line["written_at"], line) for line in world.log.lines], started_at)
    assert any(line.get("for_seconds", 0) >= 600 for line in controller.lines("problem"))
