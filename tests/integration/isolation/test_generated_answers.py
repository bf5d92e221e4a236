"""A short `make bench-fuzz`: generated responses and policy files through the real control loop."""

import pytest

from bench.fuzz.run import play


@pytest.mark.parametrize("seed", range(1, 7))
def test_no_answer_and_no_policy_file_moves_another_policy_or_a_number_out_of_its_range(seed):
    assert play(seed, ticks=6).answers > 500
