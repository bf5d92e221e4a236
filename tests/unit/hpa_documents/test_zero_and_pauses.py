"""What an autoscaler's annotations and status mean for a workload at zero."""

import pytest
from support.objects import hpa, scaled_object

from trimtab_controller.hpa_documents.give_back import copies_patch, obstacle_to_giving_back
from trimtab_controller.hpa_documents.parse import parse_autoscaler, with_status
from trimtab_controller.hpa_documents.write_checks import parse_pause

KEDA = "autoscaling.keda.sh/paused"
OURS = [{"type": "prometheus", "metadata": {"query": "max(trimtab_desired_replicas)"}}]
DISABLED = {"type": "ScalingActive", "status": "False", "reason": "ScalingDisabled"}
SCALED_TO_ZERO = {"type": "ScaledToZero", "status": "True", "reason": "ScaledToZero"}


def parse(raw, annotations=None, **status):
    raw["metadata"] |= {"annotations": annotations or {}, "namespace": "models", "resourceVersion": "1"}
    return parse_autoscaler(raw | {"status": status})


def hpa_at_zero(*conditions, minimum=1, annotations=None):
    return parse(hpa("web", least=minimum), annotations, desiredReplicas=0, conditions=list(conditions))


def keda_at_zero(annotations=None, **spec):
    return with_status(parse(scaled_object("web", **spec), annotations), hpa_at_zero(DISABLED))


@pytest.mark.parametrize(
    ("annotations", "lowering", "raising"),
    [
        ({f"{KEDA}-scale-in": "true"}, True, False),
        ({f"{KEDA}-scale-out": "True"}, False, True),
        ({f"{KEDA}-scale-in": "false"}, False, False),
        ({f"{KEDA}-scale-in": "true", f"{KEDA}-scale-out": "true"}, True, True),
        ({f"{KEDA}-scale-in": "true", f"{KEDA}-replicas": "0"}, True, True),
        ({f"{KEDA}-scale-in": "true", "trimtab/paused": "out"}, True, True),
        ({f"{KEDA}-scale-out": "true", "trimtab/paused": "1970-01-01T00:00:01Z"}, False, True),
    ],
    ids=str,
)
def test_pauses_add_up_their_directions(annotations, lowering, raising):
    pause = parse_pause(parse(scaled_object("web"), annotations).paused, 1000.0)
    assert (pause.lowering, pause.raising) == (lowering, raising)


@pytest.mark.parametrize(
    ("live", "obstacle"),
    [
        pytest.param(keda_at_zero(idleReplicaCount=0, minReplicaCount=1), None, id="KEDA's own zero"),
        pytest.param(keda_at_zero({f"{KEDA}-scale-out": "true"}), None, id="KEDA's own zero, kept by a pause"),
        pytest.param(hpa_at_zero(SCALED_TO_ZERO, minimum=0), None, id="an HPA's own zero"),
        pytest.param(hpa_at_zero(DISABLED), None, id="a person's zero"),
        pytest.param(hpa_at_zero(), "not known", id="a new HPA"),
        pytest.param(keda_at_zero({"trimtab/paused": "out"}, triggers=OURS), "End the pause", id="asleep under KEDA"),
        pytest.param(
            hpa_at_zero(DISABLED, annotations={"trimtab/paused": "out", "trimtab/asleep": "today"}),
            "End the pause",
            id="asleep under an HPA",
        ),
    ],
)
def test_a_workload_at_zero_is_given_back_unless_it_would_stay_asleep(live, obstacle):
    found = obstacle_to_giving_back(live, 1000.0)
    assert obstacle in found if obstacle else found is None


@pytest.mark.parametrize(
    ("live", "wakes"),
    [
        pytest.param(hpa_at_zero(SCALED_TO_ZERO, minimum=2), True, id="scaled to zero by the HPA"),
        pytest.param(hpa_at_zero(DISABLED, minimum=0), False, id="switched off by a person"),
        pytest.param(keda_at_zero(), True, id="KEDA"),
    ],
)
def test_an_hpa_wakes_only_what_it_has_scaled_to_zero(live, wakes):
    assert live.wakes_its_workload == wakes


def test_a_minimum_of_zero_counts_although_it_was_set_after_the_adoption():
    original = {"trimtab/original": '{"minReplicas": 1, "maxReplicas": 4}'}
    assert keda_at_zero(original, minReplicaCount=0).idle_min_replicas == 0


@pytest.mark.parametrize(("spec", "seconds"), [({}, 330), ({"cooldownPeriod": 0, "pollingInterval": 5}, 5)])
def test_keda_stops_a_workload_within_its_cooldown_and_one_poll(spec, seconds):
    assert keda_at_zero(**spec).deactivation_seconds == seconds


@pytest.mark.parametrize(("spec", "seconds"), [({}, 300), ({"cooldownPeriod": 0}, 0)])
def test_the_cooldown_period_has_kedas_default(spec, seconds):
    assert keda_at_zero(**spec).cooldown_seconds == seconds


@pytest.mark.parametrize(("status", "is_active"), [("True", True), ("False", False), ("Unknown", False)])
def test_a_scaled_objects_activity_outlasts_the_status_of_its_hpa(status, is_active):
    conditions = [{"type": "Ready", "status": "True"}, {"type": "Active", "status": status}]
    view = parse(scaled_object(), conditions=conditions)
    assert with_status(view, hpa_at_zero(DISABLED)).is_active == is_active


@pytest.mark.parametrize(
    ("report", "indexes"),
    [
        pytest.param({"s0-prometheus": {"isActive": True}, "s10-cron-UTC": {"isActive": True}}, (0, 10), id="active"),
        pytest.param({"s0-prometheus": {"isActive": False}, "s1-cron": {}}, (), id="inactive"),
        pytest.param({"s11-cron": {"isActive": True}}, (), id="a trigger that was removed"),
        pytest.param({"composite-metric": {"isActive": True}}, (), id="a name without an index"),
        pytest.param({"s0-a": True, "s1-b": {"isActive": "false"}, "s2-c": {"isActive": True}}, (2,), id="bad entries"),
        pytest.param(["s0-prometheus"], (), id="no map"),
        pytest.param(None, (), id="KEDA before 2.19"),
    ],
)
def test_active_triggers_are_found_by_the_index_in_their_metric_name(report, indexes):
    assert parse(scaled_object(triggers=11 * OURS), triggersActivity=report).active_triggers == indexes


def test_only_trimtabs_annotations_are_removed_from_kedas_hpa():
    made = hpa_at_zero(annotations={"trimtab/policy": "models/web", "team": "a"})
    assert copies_patch(made) == {"metadata": {"annotations": {"trimtab/policy": None}}}
