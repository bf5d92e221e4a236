"""When the workers suite of `make e2e` passes."""

from types import SimpleNamespace

import pytest
import yaml
from support.pages import ROOT

from lab.e2e import workers
from lab.e2e.verdict import Results, ScalingVerdict
from trimtab_controller.commands.init.templates import SLOTS_HINT


def inspection(waiting, in_flight):
    return SimpleNamespace(waiting=waiting, oldest_seconds=waiting / workers.PEAK_RPS, in_flight=in_flight, limit=10)


@pytest.mark.parametrize(
    ("inspections", "fails"),
    [
        pytest.param([inspection(100, 2), inspection(0, 4)], False, id="a backlog below the limit"),
        pytest.param([inspection(3, 2), inspection(0, 2)], True, id="no backlog"),
        pytest.param([inspection(100, 2), inspection(50, 10)], True, id="the limit is reached"),
    ],
)
def test_requests_must_wait_while_the_workers_stay_below_the_limit(inspections, fails):
    assert bool(workers.judge_backlog(inspections).failure) is fails


def test_the_policy_gets_the_shipped_concurrency_section():
    example = (ROOT / "policies" / "fastapi.yaml").read_text()
    policy = yaml.safe_load(workers.copy_concurrency(f"spec:\n{SLOTS_HINT}", example))
    assert policy["spec"]["concurrency"] == yaml.safe_load(example)["spec"]["concurrency"]


def test_a_failure_of_the_workers_suite_fails_the_run():
    results = Results(workers=[ScalingVerdict("scale-up", "2 replicas", "too few")], is_complete=True)
    assert not results.has_passed
    assert "too few" in results.format()
