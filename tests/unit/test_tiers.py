"""Each test runs in one tier, and a tier's run names its slowest files."""

import os
import re

import pytest
from plugins.tiers import IDLE_PRIORITY_TIMEOUT_SECONDS

pytestmark = [pytest.mark.slow, pytest.mark.foreground]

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


@pytest.mark.parametrize(
    ("tiers", "folders"),
    [(["fast"], ["unit"]), (["integration"], ["faults"]), (["fast", "integration"], ["faults", "unit"])],
)
def test_a_tier_imports_only_its_own_folders(pytester, tiers, folders):
    for folder in ("unit", "faults"):
        pytester.makepyfile(**{f"tests/{folder}/test_in_{folder}": f"print('<{folder}>')"})
    flags = [f"--tier={tier}" for tier in tiers]
    result = pytester.runpytest_inprocess("-p", "plugins.tiers", "-s", "--timeout=0", *flags)
    assert sorted(re.findall(r"<(\w+)>", result.stdout.str())) == folders


def test_an_unknown_fast_case_is_an_error(run_tier):
    assert "test_table has no case ['tiny']" in run_tier("fast", case="tiny")


@pytest.mark.parametrize(("selection", "name"), [("foreground", "test_redis"), ("not foreground", "test_pure")])
def test_a_test_that_uses_redis_through_another_fixture_stays_in_the_foreground(pytester, selection, name):
    pytester.makeini("[pytest]\nmarkers = foreground")
    pytester.makepyfile("""
        import pytest

        @pytest.fixture
        def world(virtual_redis): ...

        def test_redis(world): ...
        def test_pure(): ...
    """)
    result = pytester.runpytest_inprocess("-p", "plugins.tiers", "--collect-only", "-q", "-m", selection)
    assert re.findall(r"::(\w+)", result.stdout.str()) == [name]


@pytest.mark.parametrize(("policy", "seconds"), [("SCHED_OTHER", 7), ("SCHED_IDLE", IDLE_PRIORITY_TIMEOUT_SECONDS)])
def test_only_idle_priority_replaces_the_timeout_that_a_test_states(pytester, monkeypatch, policy, seconds):
    monkeypatch.setattr(os, "sched_getscheduler", lambda _: getattr(os, policy))
    pytester.makepyfile("import pytest\n@pytest.mark.timeout(7)\ndef test_long(): ...")
    (item,), _ = pytester.inline_genitems("-p", "plugins.tiers")
    assert item.get_closest_marker("timeout").args == (seconds,)


def test_a_parallel_run_reports_what_fails_or_is_skipped_in_a_fixture(pytester, request, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(request.config.rootpath / "tests"))
    pytester.makepyfile("""
        import pytest

        @pytest.fixture
        def bad_setup(): raise OSError

        @pytest.fixture
        def bad_teardown():
            yield
            raise OSError

        @pytest.fixture
        def missing_tool(): pytest.skip()

        def test_setup(bad_setup): ...
        def test_teardown(bad_teardown): ...
        def test_skip(missing_tool): ...
        def test_call(): assert False
    """)
    result = pytester.runpytest_subprocess("-p", "plugins.overhead", "-n", "1")
    result.assert_outcomes(passed=1, failed=1, errors=2, skipped=1)
