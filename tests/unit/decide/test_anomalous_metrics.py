"""Decisions stay valid with NaN, infinities, counter resets and skewed timestamps in the metrics."""

from math import fsum, inf, isfinite, nan

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.decide.decide_world import policy, weights

from trimtab_common.signals import Signal
from trimtab_controller.decide.decide import decide
from trimtab_controller.model.sample import classify_sample
from trimtab_controller.model.snapshot import Instance, ServiceSnapshot
from trimtab_controller.model.state import PolicyState

ROUTED = policy(routing={})
NAMES = "abcde"
odd = st.sampled_from([nan, inf, -inf, 0.0, -0.0, -3.0, 1e308, -1e308, 5e-324])
"""A rate below 0 is what a counter that was reset makes of a careless query."""
values = odd | st.floats() | st.floats(0.01, 2.0)
skewed = st.sampled_from([nan, inf, -inf, -1.0, -3600.0, 1e308]) | st.floats(0.0, 60.0)
"""An age below 0: the server's clock is ahead of ours."""
seen = st.dictionaries(st.sampled_from(list(Signal)), st.tuples(values, skewed))
ticks = st.lists(st.tuples(st.floats(-3600.0, 3600.0), st.lists(seen, min_size=2, max_size=5)), min_size=1, max_size=4)


def service(at, rows):
    fleet = tuple(
        Instance(
            name,
            f"http://{name}",
            {signal: classify_sample(value, age, fresh_for_seconds=30.0) for signal, (value, age) in row.items()},
            ready=True,
            uid=name,
        )
        for name, row in zip(NAMES, rows, strict=False)
    )
    return ServiceSnapshot("models/m", at, fleet)


@pytest.mark.slow
@given(ticks)
def test_weights_stay_finite_and_non_negative_for_any_scrape_sequence(story):
    memory = PolicyState()
    for jump, rows in story:
        # The clock of the daemon itself may go back, too.
        plan, memory = decide(ROUTED, service(10_000.0 + jump, rows), memory)
        if plan.publish.endpoints is not None:
            shares = weights(plan)
            assert fsum(shares.values()) == pytest.approx(1.0, abs=1e-9)
            assert all(isfinite(share) and share >= 0.0 for share in shares.values())


@pytest.mark.slow
@given(ticks)
def test_identical_inputs_give_byte_identical_output(story):
    def told():
        memory, plans = PolicyState(), []
        for jump, rows in story:
            plan, memory = decide(ROUTED, service(10_000.0 + jump, rows), memory)
            plans.append(plan.publish)
        return repr((plans, memory)).encode()

    assert told() == told()


@pytest.mark.slow
@given(odd, st.floats(0.0, 25.0))
def test_one_anomalous_scrape_of_rate_and_cpu_hardly_raises_a_weight(value, age):
    usual = dict.fromkeys((Signal.RATE, Signal.LATENCY), (0.5, 1.0)) | {Signal.CPU: (0.5, 1.0)}
    memory = PolicyState()
    for tick in range(3):
        _, memory = decide(ROUTED, service(10_000.0 + 15 * tick, [usual] * 3), memory)
    strange = usual | dict.fromkeys((Signal.RATE, Signal.CPU), (value, age))
    plan, _ = decide(ROUTED, service(10_045.0, [strange, usual, usual]), memory)
    shares = weights(plan)
    assert shares["a"] <= 1.02 * max(shares["b"], shares["c"])  # it seems to have no backlog
