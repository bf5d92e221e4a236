"""Each test runs in one tier, and a tier's run names its slowest files."""

import re

import pytest

TESTS = """
import pytest

def test_quick(): ...

@pytest.mark.release
def test_heavy(): ...

@pytest.mark.slow(except_for=[{case!r}])
@pytest.mark.parametrize("size", ["small", "large"])
def test_table(size): ...
"""


@pytest.fixture
def run_tier(pytester):
    def run(tier, case="small"):
        pytester.makeini("[pytest]\nmarkers =\n slow\n release")
        pytester.makepyfile(**{"tests/unit/test_tiered_example": TESTS.format(case=case)})
        plugins = ["-p", "plugins.tiers", "-p", "plugins.durations"]
        return pytester.runpytest_inprocess(*plugins, "-v", "--timeout=0", f"--tier={tier}").stdout.str()

    return run


@pytest.mark.parametrize(
    ("tier", "names"), [("fast", ["quick", "table[small]"]), ("slow", ["table[large]"]), ("release", ["heavy"])]
)
def test_a_tier_runs_its_own_cases_and_lists_their_file(run_tier, tier, names):
    output = run_tier(tier)
    assert sorted(re.findall(r"::test_(\S+) PASSED", output)) == names
    assert "s in fixtures)  tests/unit/test_tiered_example.py" in output


def test_an_unknown_fast_case_is_an_error(run_tier):
    assert "test_table has no case ['tiny']" in run_tier("fast", case="tiny")
