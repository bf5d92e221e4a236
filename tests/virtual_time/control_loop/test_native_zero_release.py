"""An HPA whose `minReplicas: 0` Trimtab has raised gets that back once Trimtab no longer steers it."""

import pytest

from trimtab_controller.hpa_documents.give_back import restore_patch
from trimtab_controller.hpa_documents.parse import parse_autoscaler

HPAS = "horizontalpodautoscalers"
LIST_LENGTH = {"metric": {"name": "list_length"}, "target": {"type": "AverageValue", "averageValue": "5"}}
SCALING = {"scaleTargetRef": {"name": "chat"}}


@pytest.mark.slow
@pytest.mark.parametrize("scaling", [SCALING, SCALING | {"idleAfter": "1h"}], ids=["in use", "idleAfter"])
def test_the_zero_is_given_back_and_raised_again_when_the_policy_returns(world, scaling):
    spec = {
        "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "chat"},
        "minReplicas": 0,
        "maxReplicas": 10,
        "metrics": [{"type": "External", "external": LIST_LENGTH}],
    }
    world.store.create(HPAS, world.namespace, {"metadata": {"name": "chat"}, "spec": spec}, "helm")
    world.store.set_status(HPAS, world.namespace, "chat", {"currentReplicas": 3})
    world.write_chat_policy(scaling=scaling)
    world.start_controller(lease_namespace=world.namespace)
    world.run_ticks(2)
    assert world.hpa_bounds() == (1, 10)
    on_removal, _ = restore_patch(parse_autoscaler(world.store.get(HPAS, world.namespace, "chat")))
    assert {"op": "add", "path": "/spec/minReplicas", "value": 0} in on_removal
    world.write_chat_policy(scaling=scaling, mode="observe")
    world.run_ticks(8)
    assert world.hpa_bounds() == (0, 10)
    world.write_chat_policy(scaling=scaling)
    world.run_ticks(6)
    assert world.hpa_bounds() == (1, 10)
