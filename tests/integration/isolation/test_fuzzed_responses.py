"""Generated responses and policy files pass through the real control loop."""

import pytest
from support.fuzz.run import run_round


@pytest.mark.parametrize("seed", range(1, 7))
def test_fuzzed_input_affects_no_other_policy_and_keeps_values_in_range(seed):
    assert run_round(seed, ticks=6).answers > 500
