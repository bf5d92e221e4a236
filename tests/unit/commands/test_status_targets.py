"""The autoscaler's targets in the output of `trimtab status`."""

from dataclasses import asdict

import pytest

from trimtab_controller.commands.status_text import _format_hpa
from trimtab_controller.hpa_documents.triggers import CORES_PLACEHOLDER
from trimtab_controller.model.snapshot import ResourceTarget

AUTOSCALER = {"min_replicas": 2, "max_replicas": 10, "current_replicas": 3, "conditions": []} | dict.fromkeys(
    ("foreign_owner", "paused", "asleep_since")
)


@pytest.mark.parametrize(
    ("target", "suffix"),
    [
        (ResourceTarget("cpu", 70), ", cpu 70 %"),
        (ResourceTarget("requests", 48), ", requests 48"),
        (CORES_PLACEHOLDER, ""),
    ],
)
def test_status_prints_only_a_utilisation_target_as_a_percentage(target, suffix):
    assert _format_hpa(AUTOSCALER | {"targets": [asdict(target)]}) == f"2-10 replicas, now 3{suffix}"
