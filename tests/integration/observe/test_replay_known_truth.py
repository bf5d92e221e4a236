"""On simulated fleets with known truth, replay gets the direction of a change in violations right, or marks it."""

import pytest
from support.known_fleet import SCENARIOS, KnownFleet

from trimtab_controller.commands.replay.report import Direction

pytestmark = pytest.mark.integration


@pytest.mark.parametrize(
    ("scenario", "must_be_certain"),
    [
        ("overloaded", True),
        ("short at noon, lower maximum", True),
        ("roomy", False),
        ("idle", False),
        ("autoscaled, waves", False),
    ],
)
def test_the_reported_direction_is_the_true_one_or_uncertain(scenario, must_be_certain):
    fleet = KnownFleet(SCENARIOS[scenario], "few", day_hours=2.5, seed=1)
    policy = fleet.report.runs["policy"]
    truth = fleet.true_direction(fleet.rerun(policy))
    assert fleet.report.direction(policy) in ({truth} if must_be_certain else {truth, Direction.UNCERTAIN})
