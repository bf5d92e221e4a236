"""When the Celery suite of `make e2e` passes."""

import pytest

from lab.e2e import celery_workers
from lab.e2e.install import read_commands
from lab.e2e.options import parse_options
from lab.e2e.verdict import Results, ScalingVerdict


def test_the_celery_suite_runs_by_default_and_on_its_own():
    alone = parse_options(["--suite", "celery"])
    assert parse_options([]).celery
    assert alone.celery
    assert not any((alone.scenarios, alone.has_fastapi_model, alone.bare))


@pytest.mark.parametrize("heading", celery_workers.GUIDE_STEPS)
def test_each_step_of_the_guide_has_commands(heading):
    assert read_commands(heading, page=celery_workers.GUIDE)


@pytest.mark.parametrize(
    ("busy_counts", "idle_counts", "fails"),
    [
        pytest.param([2, 1], [1, 0], False, id="after the task"),
        pytest.param([2, 0], [0], True, id="during the task"),
        pytest.param([2, 1], [1, 1], True, id="never"),
    ],
)
def test_the_fleet_must_sleep_only_after_its_long_task(busy_counts, idle_counts, fails):
    assert bool(celery_workers.judge_sleep(busy_counts, idle_counts, "").failure) is fails


@pytest.mark.parametrize(("unfinished", "repeated", "fails"), [((), (), False), ({1}, (), True), ((), {1}, True)])
def test_each_task_must_run_exactly_once(unfinished, repeated, fails):
    assert bool(celery_workers.judge_tasks(3, unfinished, repeated).failure) is fails


def test_a_failure_of_the_celery_suite_fails_the_run():
    results = Results(celery=[ScalingVerdict("scale-up", "1 replicas", "too few")], is_complete=True)
    assert not results.has_passed
    assert "too few" in results.format()
