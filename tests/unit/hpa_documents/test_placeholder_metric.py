"""How the placeholder in cores is read and written."""

from dataclasses import replace

import pytest
from support.objects import CORES_PLACEHOLDER, PERCENT_PLACEHOLDER, hpa, utilization

from trimtab_controller.decide.replicas.default_targets import has_other_metrics
from trimtab_controller.hpa_documents import triggers
from trimtab_controller.hpa_documents.parse import parse_autoscaler
from trimtab_controller.hpa_documents.patch import describe_spec, merged_metrics
from trimtab_controller.model.plan import HpaWrite
from trimtab_controller.model.snapshot import ResourceTarget
from trimtab_controller.replay.hpa_metrics import triggers_of


def parse(*metrics, manager="trimtab"):
    raw = hpa()
    raw["metadata"] |= {"namespace": "models", "uid": "1", "resourceVersion": "1"}
    raw["metadata"]["labels"] = {"app.kubernetes.io/managed-by": manager}
    raw["spec"]["metrics"] = list(metrics)
    return parse_autoscaler(raw)


def write(live, *targets):
    return merged_metrics(HpaWrite("models", "web", live.spec, replace(live.spec, targets=targets), ""), live)


@pytest.mark.parametrize(
    ("before", "target", "after"),
    [
        ([PERCENT_PLACEHOLDER], triggers.CORES_PLACEHOLDER, CORES_PLACEHOLDER),
        ([CORES_PLACEHOLDER], triggers.PERCENT_PLACEHOLDER, PERCENT_PLACEHOLDER),
        ([CORES_PLACEHOLDER], ResourceTarget("cpu", 70), utilization("cpu", 70)),
        ([CORES_PLACEHOLDER, utilization("cpu", 1000)], triggers.CORES_PLACEHOLDER, CORES_PLACEHOLDER),
    ],
)
def test_one_form_of_the_cpu_target_replaces_the_others(before, target, after):
    assert write(parse(*before), target) == [after]


def test_the_same_metric_in_a_users_hpa_is_neither_moved_nor_dropped():
    live = parse(CORES_PLACEHOLDER, manager="Helm")
    assert (live.spec.targets, write(live)) == ((), [CORES_PLACEHOLDER])


def test_only_another_number_of_cores_counts_as_the_users_metric():
    two_cores = {"name": "cpu", "target": {"type": "AverageValue", "averageValue": "2"}}
    assert has_other_metrics(parse({"type": "Resource", "resource": two_cores}))
    assert not has_other_metrics(parse(CORES_PLACEHOLDER))


def test_messages_omit_the_placeholder():
    assert describe_spec(parse(CORES_PLACEHOLDER).spec) == "min 2, max 10"


def test_a_backtest_treats_both_forms_alike():
    assert triggers_of(parse(CORES_PLACEHOLDER)) == triggers_of(parse(PERCENT_PLACEHOLDER))
