"""The lab's baseline load balancers."""

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lab.pickers import LeastInFlight, RoundRobin
from trimtab import NoEndpoints

NAMES = ("a", "b", "c")


def test_round_robin_takes_turns():
    side = RoundRobin(["a", "b"])
    assert [side.pick().endpoint for _ in range(4)] == ["a", "b", "a", "b"]
    assert [side.pick(exclude=["a"]).endpoint for _ in range(2)] == ["b", "b"]


@pytest.mark.parametrize("picker", [RoundRobin, LeastInFlight])
def test_picking_without_endpoints_raises(picker):
    side = picker(["a", "b"])
    with pytest.raises(NoEndpoints, match="every endpoint is excluded"):
        side.pick(exclude=["a", "b"])
    side.replace([])
    with pytest.raises(NoEndpoints):
        side.pick()


def test_least_busy_endpoint_is_picked_and_ties_are_spread():
    side = LeastInFlight(NAMES, seed=1)
    first = [side.pick() for _ in NAMES]
    assert sorted(claim.endpoint for claim in first) == list(NAMES)
    with first[1] as freed:
        pass
    assert side.pick(exclude=[]).endpoint == freed
    fair = LeastInFlight(NAMES, seed=1)
    counts = Counter()
    for _ in range(3000):
        with fair.pick() as endpoint:
            counts[endpoint] += 1
    assert all(abs(counts[name] - 1000) < 130 for name in NAMES)  # five standard deviations


@given(st.lists(st.one_of(st.just("pick"), st.integers(0, 9)), max_size=40))
def test_in_flight_requests_are_counted_once_and_stay_balanced(steps):
    side = LeastInFlight(NAMES)
    claims = []
    for step in steps:
        if step == "pick":
            claim = side.pick()
            assert side.in_flight[claim.endpoint] - 1 == min(
                side.in_flight[name] - (name == claim.endpoint) for name in NAMES
            )
            claims.append(claim)
        elif claims:
            claims[step % len(claims)].release()  # again and again: only the first counts
    opened = Counter(claim.endpoint for claim in claims)
    assert all(0 <= side.in_flight[name] <= opened[name] for name in NAMES)
    for claim in claims:
        claim.release()
    assert not any(side.in_flight.values())
