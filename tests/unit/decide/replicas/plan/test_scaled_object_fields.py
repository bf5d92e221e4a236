"""Fields of a ScaledObject that keep a policy from taking effect are reported."""

import pytest
from support.decide.decide_world import instance, policy, scale, snapshot
from support.objects import scaled_object

from trimtab_controller.decide.decide import decide
from trimtab_controller.hpa_documents.parse import parse_autoscaler
from trimtab_controller.model.reason import Code
from trimtab_controller.model.snapshot import Known
from trimtab_controller.model.state import PolicyState

SCHEDULES = {"schedules": [{"name": "office", "from": "08:00", "to": "20:00", "timezone": "UTC", "minReplicas": 4}]}
REQUESTS = {"requests": {"between": [12, 64]}}
MODIFIERS = {"advanced": {"scalingModifiers": {"formula": "running", "target": "8"}}}


@pytest.mark.parametrize(
    ("scaling", "spec", "expected"),
    [
        pytest.param(SCHEDULES, {"idleReplicaCount": 0}, {Code.IdleReplicaCount}, id="idleReplicaCount and a schedule"),
        pytest.param({}, {"idleReplicaCount": 0}, set(), id="idleReplicaCount alone"),
        pytest.param(SCHEDULES, {}, set(), id="a schedule alone"),
        pytest.param(REQUESTS, MODIFIERS, {Code.ScalingModifiers}, id="scalingModifiers and a requests target"),
        pytest.param({}, MODIFIERS, set(), id="scalingModifiers alone"),
        pytest.param(REQUESTS, {"advanced": {"scalingModifiers": {}}}, set(), id="no formula"),
    ],
)
def test_a_hold_names_the_field_that_overrides_the_policy(scaling, spec, expected):
    manifest = scaled_object("m", "m", minReplicaCount=2, maxReplicaCount=8, **spec)
    manifest["metadata"]["resourceVersion"] = "1"
    live = parse_autoscaler(manifest)
    rules = policy(scaling={"scaleTargetRef": {"kind": "ScaledObject", "name": "m"}, "minReplicas": 2, **scaling})
    plan, _ = decide(rules, snapshot([instance("a"), instance("b")], hpa=Known(live), scale=scale(2)), PolicyState())
    assert {hold.reason.code for hold in plan.holds} & {Code.IdleReplicaCount, Code.ScalingModifiers} == expected
