"""Telling a controller that keeps resetting a workload's replicas from ordinary scaling and deployments."""

import pytest

from trimtab_controller.hpa_documents.replica_conflict import RESETS_TO_REPORT, Resets, count_resets, parse_control
from trimtab_controller.model.snapshot import HpaSpec, HpaView, WorkloadControl


@pytest.mark.parametrize(
    ("desired", "seconds_apart", "is_conflict"),
    [
        pytest.param([6, 6, 6, 6], 15, True, id="an operator"),
        pytest.param([6, 6, 6, 6], 600, True, id="Flux every ten minutes"),
        pytest.param([6, 6, 6, 6], 3600, False, id="hourly deployments"),
        pytest.param([6, 6, 6], 15, False, id="two deployments"),
        pytest.param([6, 5, 6, 5, 6, 5, 6], 15, False, id="an HPA that flaps by itself"),
    ],
)
def test_only_frequent_repetitions_of_a_scaling_are_a_conflict(desired, seconds_apart, is_conflict):
    resets = Resets()
    for step, replicas in enumerate(desired):
        hpa = HpaView(HpaSpec("Deployment", "web", 2, 10, ()), desired_replicas=replicas, last_scaled=f"t{step}")
        resets = count_resets(Resets.decode(resets.encode()), hpa, step * seconds_apart)
    assert (resets.count >= RESETS_TO_REPORT) is is_conflict


@pytest.mark.parametrize(
    ("holders", "manager"),
    [
        pytest.param([{"manager": "operator"}], "operator", id="a program"),
        pytest.param([{"manager": "kubectl-edit"}], "", id="a person"),
        pytest.param([{"manager": "operator"}, {"manager": "keda", "subresource": "scale"}], "", id="they agree"),
        pytest.param([], "", id="nobody"),
    ],
)
def test_only_a_program_that_holds_the_replicas_without_an_autoscaler_is_named(holders, manager):
    entries = [{**holder, "fieldsV1": {"f:spec": {"f:replicas": {}}}} for holder in holders]
    assert parse_control({"metadata": {"name": "web", "managedFields": entries}}) == WorkloadControl(manager=manager)
