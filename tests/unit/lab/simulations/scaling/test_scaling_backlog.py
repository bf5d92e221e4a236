"""The model of a list's workers, and its rivals."""

from dataclasses import replace

import pytest

from lab.simulations.__main__ import main
from lab.simulations.scaling.backlog.player import SCALERS
from lab.simulations.scaling.backlog.scenes import BacklogScene, Load, draw_scene
from lab.simulations.scaling.backlog.workers import WorkerFleet
from trimtab_controller.model.backlog import BacklogFlow

TEN_TASKS = BacklogScene(0, Load.BATCH, "list", 1, 30.0, 60, 1, 10, 0, 10 * [1.0], 10 * [10.0])


@pytest.mark.parametrize(
    ("broker", "listed", "prefetched", "flow"),
    [
        ("list", 7, 0, BacklogFlow(15.0, 8, 7)),
        ("dramatiq", 6, 0, BacklogFlow(15.0, 7, 6)),
        ("celery", 3, 4, BacklogFlow(15.0, 8, 3, 4)),
    ],
)
def test_redis_shows_what_has_stayed_and_only_celerys_prefetched_tasks(broker, listed, prefetched, flow):
    fleet = WorkerFleet(replace(TEN_TASKS, broker=broker), 1)
    backlog = None
    for now in (15.0, 30.0):
        fleet.run_until(now)
        backlog = fleet.read_backlog(backlog, 15.0)
    assert (backlog.listed, backlog.prefetched, backlog.flow) == (listed, prefetched, flow)


def test_a_worker_that_acknowledges_late_shows_its_running_task_as_prefetched():
    fleet = WorkerFleet(replace(TEN_TASKS, broker="celery", late_multiplier=1), 1)
    fleet.run_until(15.0)
    assert (fleet.listed, fleet.read_backlog(None, 15.0).prefetched) == (8, 1)


def test_a_new_worker_takes_no_task_while_it_loads_its_model():
    fleet = WorkerFleet(replace(TEN_TASKS, load_seconds=45.0), 0)
    fleet.resize(1)
    fleet.run_until(80.0)
    assert fleet.taken == 1


def test_the_default_scenes_have_the_traits_of_real_workers():
    labels = {label for seed in range(56) for label in draw_scene(seed).labels}
    assert {"loads a model", "acks late", "one batch"} <= labels


def test_a_removed_worker_is_paid_for_until_its_task_ends():
    fleet = WorkerFleet(TEN_TASKS, 2)
    fleet.run_until(15.0)
    assert fleet.resize(1) == pytest.approx(6.0)


def test_keda_tuned_in_hindsight_is_no_worse_than_its_default():
    scene = draw_scene(2)
    tuned, default = (SCALERS[name](scene) for name in ("keda-tuned", "keda"))
    assert tuned.meets_slo
    assert tuned.hours <= default.hours


def test_the_command_reports_each_scaler_beside_kedas_default(capsys):
    assert main(["scaling-backlog", "2", "3", "--scalers", "trimtab", "fixed"]) == 0
    rows = [line.split()[2] for line in capsys.readouterr().out.splitlines() if line.startswith("all ")]
    assert rows == ["trimtab", "fixed", "keda"]
