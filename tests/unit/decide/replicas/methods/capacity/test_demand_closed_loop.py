"""The demand floor over hours of random arrivals, in a closed loop with the HPA model."""

import pytest
from support.decide.fleet_world import FULL, Fleet

HOUR, BURST = 3600.0, 900.0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rate", "times", "needed"),
    [
        pytest.param(1.0, 2, 12, id="1 request/s doubles"),
        pytest.param(0.4, 4, 9, id="0.4 requests/s, four times as many"),
        pytest.param(2.0, 4, 12, id="2 requests/s, four times as many"),
    ],
)
def test_replica_count_returns_to_baseline_within_an_hour_of_a_burst(rate, times, needed):
    fleet = Fleet(rate / needed / FULL, needed)
    before = max(tick.low for tick in fleet.run(rate, HOUR)[-60:])
    burst = fleet.run(times * rate, BURST)
    after = fleet.run(rate, HOUR)
    assert burst[-1].low > 1.5 * before
    assert after[-1].low <= max(1.2 * before, before + 1)  # the scale-down margin may keep one more
    # What arrives is a mean over a minute: until then as many are needed still.
    stands = [tick for tick in after[4:] if tick.plan.hpa is None and tick.low == burst[-1].low]
    assert all(any(hold.field == "minReplicas" for hold in tick.plan.holds) for tick in stands), (
        "and the reason says why"
    )
