"""When the blocking suite of `make e2e` passes."""

import pytest
import yaml
from support.pages import ROOT

from lab.e2e import blocking, resizing
from lab.e2e.clients import Request
from lab.e2e.timeline import Sample
from lab.e2e.verdict import OK, Results, ScalingVerdict
from lab.manual import BLOCK
from trimtab_controller.observe.diagnosis.probe_timeouts import MANUAL

MODEL_WARNING = f"blocking/blocking-model: warning: pod a was restarted ({MANUAL})"
TWIN_WARNING = f"blocking/blocking-twin: warning: pod b was restarted ({MANUAL})"
IN_TIME = [Request(0.0, 0.5, OK)]
LATE = [Request(0.0, 9.0, OK)]


def sample(replicas=2, cpu_percent=10, ready=2, restarts=0):
    return Sample(replicas, cpu_percent, {}, ready, restarts)


def test_the_model_has_the_probes_that_the_manual_advises():
    blocks = BLOCK.findall((ROOT / "docs" / "troubleshooting.md").read_text())
    (probes,) = [yaml.safe_load(text) for _, text in blocks if "livenessProbe" in text]
    assert probes == blocking.ADVISED_PROBES


@pytest.mark.parametrize(
    ("replicas", "recent", "warnings", "fails"),
    [
        (2, IN_TIME, [], False),
        (3, IN_TIME, [], True),
        (2, LATE, [], True),
        (2, IN_TIME, [TWIN_WARNING], True),
        (2, IN_TIME, ["follow docs/gitops.md#migrate-an-existing-manifest"], False),
    ],
)
def test_a_fleet_with_spare_capacity_must_stay_in_time_and_get_no_warning(replicas, recent, warnings, fails):
    assert bool(resizing.judge_base_load([sample(replicas)], recent, warnings, 3.0).failure) is fails


@pytest.mark.parametrize(("last", "fails"), [(sample(3), False), (sample(2), True), (sample(4, cpu_percent=80), True)])
def test_the_blocking_fleet_must_grow_without_help_from_the_cpu_target(last, fails):
    assert bool(resizing.judge_scale_up([last], 4.8, 2.0).failure) is fails


@pytest.mark.parametrize(
    ("worst", "warnings", "fails"),
    [
        (sample(4, ready=2), [TWIN_WARNING], False),
        (sample(ready=1), [], True),
        (sample(restarts=1), [], True),
        (sample(), [MODEL_WARNING], True),
    ],
)
def test_the_advised_probes_must_keep_busy_pods_in_service(worst, warnings, fails):
    assert bool(blocking.judge_advised_probes([worst, sample(4, ready=4)], warnings).failure) is fails


@pytest.mark.parametrize(
    ("worst", "warnings", "fails"),
    [
        (sample(restarts=1), [TWIN_WARNING], False),
        (sample(ready=1), [TWIN_WARNING], False),
        (sample(restarts=1), [MODEL_WARNING, "blocking/blocking-twin: warning: something else"], True),
        (sample(), [], True),
    ],
)
def test_the_default_probes_must_fail_and_be_named_by_plan(worst, warnings, fails):
    assert bool(blocking.judge_default_probes([worst], LATE, warnings).failure) is fails


@pytest.mark.parametrize(
    ("counts", "fails"), [([6, 4, 3], False), ([3, 2], False), ([3, 3], True), ([6, 4], True), ([6, 3, 5], True)]
)
def test_the_blocking_fleet_must_shrink_and_stay_small(counts, fails):
    assert bool(resizing.judge_scale_down(counts, 300).failure) is fails


@pytest.mark.parametrize(
    ("sent", "recent", "fails"),
    [(IN_TIME, IN_TIME, False), (IN_TIME, LATE, True), ([Request(0.0, 0.1, "ConnectionError")], IN_TIME, True)],
)
def test_the_smaller_fleet_must_meet_the_slo_and_lose_no_request(sent, recent, fails):
    assert bool(resizing.judge_smaller_fleet(sent, recent, 3.0).failure) is fails


def test_the_cooldown_is_added_to_the_scaling_section():
    policy = yaml.safe_load(resizing.shorten_cooldown("spec:\n  scaling:\n    minReplicas: 2\n"))
    assert policy["spec"]["scaling"] == {"steps": {"lowerEvery": "30s"}, "minReplicas": 2}


def test_a_failure_of_the_blocking_suite_fails_the_run():
    results = Results(blocking=[ScalingVerdict("scale-up", "2 replicas", "too few")], is_complete=True)
    assert not results.has_passed
    assert "too few" in results.format()
