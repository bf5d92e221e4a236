"""Which triggers of a ScaledObject depend on Trimtab."""

import pytest

from trimtab_common.scaler_kinds import SCALED_OBJECT
from trimtab_controller.hpa_documents import own_metric
from trimtab_controller.model.snapshot import HpaSpec, HpaView

NUMBER = 'trimtab_desired_replicas{policy="models/llm"}'


@pytest.mark.parametrize(
    ("metadata", "reads", "policies", "installations"),
    [
        ({"query": f"max({NUMBER})"}, True, {"models/llm"}, set()),
        ({"url": "http://trimtab.models:8080/metrics", "valueLocation": NUMBER}, True, {"models/llm"}, {"models"}),
        ({"query": 'max(trimtab_desired_replicas{policy=~"models/.*"})'}, True, set(), set()),
        ({"query": 'sum(my_trimtab_desired_replicas{policy="models/llm"})'}, False, set(), set()),
        (None, False, set(), set()),
    ],
)
def test_a_trigger_is_attributed_by_its_selector_and_url(metadata, reads, policies, installations):
    scaler = HpaView(HpaSpec("Deployment", "llm", 0, 4, ()), scaler=SCALED_OBJECT, metrics=({"metadata": metadata},))
    assert own_metric.reads_trimtab(scaler) == reads
    assert own_metric.policies_read(scaler) == policies
    assert own_metric.installations_read(scaler) == installations
