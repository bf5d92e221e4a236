"""The default targets of a created HPA, the direct scale-down, and the report of targets that keep replicas."""

from dataclasses import replace

import pytest
from support.decide.decide_world import hpa, policy, view
from support.decide.rule_world import SCALING, Controller, fleet, reasons, web_policy
from support.objects import CORES_PLACEHOLDER, utilization

from trimtab_common.policy.scaling import UNREACHABLE_CPU_PERCENT
from trimtab_common.scaler_kinds import SCALED_OBJECT
from trimtab_controller.decide.replicas.effective_spec import effective_scaling
from trimtab_controller.hpa_documents.scale_down import expects_scale_down
from trimtab_controller.model.reason import Code
from trimtab_controller.model.snapshot import (
    Condition,
    FieldOwner,
    Known,
    PodRequests,
    ResourceTarget,
    ScaleView,
    WorkloadControl,
)

CPU_POD = PodRequests(cpu=True, gpu=False)
GPU_POD = PodRequests(cpu=True, gpu=True)
BARE_POD = PodRequests(cpu=False, gpu=False)
PLACEHOLDER = {"cpu cores": 1_000_000}
PERCENT_PLACEHOLDER = {"cpu": UNREACHABLE_CPU_PERCENT}
OLD_DEFAULTS = {"cpu": 70, "memory": 80}
UNREADABLE = (Condition("ScalingActive", False, "FailedGetResourceMetric"),)
NO_REQUEST = (Condition("ScalingActive", False, "FailedGetResourceMetric", "missing request for cpu in container m"),)
READABLE = (Condition("ScalingActive", True, "ValidMetricFound"),)
STEPS = {"replicas": 2, "lowerEvery": "1m"}


class Service:
    """Six replicas under an HPA that only enforces its bounds. Each plan is applied."""

    def __init__(self, targets=PLACEHOLDER, scaling=None, *, pods=GPU_POD, mode="enforce", control=None, **fields):
        self.controller = Controller(web_policy({"steps": STEPS, **(scaling or {})}, mode=mode))
        targets = tuple(ResourceTarget(*target) for target in targets.items())
        defaults = {"minimum": 1, "maximum": 100, "created": True, "conditions": UNREADABLE}
        self.hpa = hpa(targets=targets, **defaults | fields).value
        self.scale = ScaleView(6, 6, requests=pods, control=control or WorkloadControl())
        self.replicas = 6

    def tick(self, rps=0.0, *, ready=True, **readings):
        scale = replace(self.scale, spec_replicas=self.replicas, status_replicas=self.replicas)
        servers = fleet(rps / self.replicas, size=self.replicas, ready=ready)
        plan = self.controller.tick(servers, hpa=Known(self.hpa), scale=Known(scale), **readings)
        if plan.hpa:
            self.hpa = replace(self.hpa, spec=plan.hpa.after)
        self.replicas = max(plan.resize.after if plan.resize else self.replicas, self.hpa.spec.min_replicas)
        return plan

    def run(self, minutes=15, **readings):
        return [self.tick(**readings) for _ in range(4 * minutes)]


def targets_of(spec):
    return {target.name: target.percent for target in spec.targets}


def usage(**percents):
    return tuple({"resource": {"name": name, "current": {"averageUtilization": n}}} for name, n in percents.items())


@pytest.mark.parametrize(
    ("pods", "scaling", "targets"),
    [
        (CPU_POD, {}, {"cpu": 70}),
        (None, {}, {"cpu": 70}),
        (GPU_POD, {}, PLACEHOLDER),
        (BARE_POD, {}, PLACEHOLDER),
        (CPU_POD, {"cpu": None}, PLACEHOLDER),
        (GPU_POD, {"cpu": {"target": 70}}, {"cpu": 70}),
        (CPU_POD, {"memory": {"target": 80}}, OLD_DEFAULTS),
        (BARE_POD, {"memory": {"target": 80}}, {"memory": 80}),
        (GPU_POD, {"demand": None}, OLD_DEFAULTS),
    ],
)
def test_new_and_earlier_hpas_get_only_targets_that_are_stated_or_follow_the_load(pods, scaling, targets):
    scale = Known(ScaleView(4, 4, requests=pods))
    created = Controller(web_policy(scaling)).tick(fleet(), hpa=Known(None), scale=scale)
    assert targets_of(created.hpa.after) == targets
    earlier = Service(OLD_DEFAULTS, scaling, pods=pods)
    earlier.tick()
    assert targets_of(earlier.hpa.spec) == targets


def test_unknown_pods_do_not_bring_the_cpu_target_back():
    assert Service(pods=None).tick().hpa is None


@pytest.mark.parametrize(("has_gateways", "has_memory_target"), [(True, False), (False, True)])
def test_a_gap_in_the_gateways_counts_does_not_bring_the_memory_target_back(has_gateways, has_memory_target):
    without_slo = view(fleet(), policy(scaling=SCALING), hpa=Known(Service().hpa))
    assert bool(effective_scaling(without_slo, has_gateways=has_gateways).memory) == has_memory_target


def test_removing_the_last_target_leaves_the_placeholder():
    service = Service(OLD_DEFAULTS, {"demand": None, "cpu": None, "memory": None})
    assert targets_of(service.tick().hpa.after) == PLACEHOLDER


def test_a_tuned_target_replaces_the_placeholder_with_its_stated_value():
    service = Service(scaling={"cpu": {"target": 60, "between": [50, 85]}})
    assert targets_of(service.tick().hpa.after) == {"cpu": 60}


@pytest.mark.parametrize("targets", [OLD_DEFAULTS, {"cpu": 1000}])
def test_the_write_that_removes_a_target_raises_the_minimum_to_the_running_replicas(targets):
    service = Service(targets)
    after = service.tick().hpa.after
    assert (after.min_replicas, targets_of(after)) == (6, PLACEHOLDER)
    service.run()
    assert service.replicas == 1


def test_a_target_stays_while_it_carries_a_busy_fleet_beyond_the_range_of_the_minimum():
    service = Service(OLD_DEFAULTS, {"minReplicas": {"from": 1, "to": 2}}, conditions=())
    service.run(3, rps=600.0)
    assert (targets_of(service.hpa.spec), service.replicas) == (OLD_DEFAULTS, 6)


@pytest.mark.parametrize(("paused", "problem"), [("in", None), ("out", None), (None, "Prometheus is down")])
def test_no_target_is_removed_during_a_pause_or_without_data(paused, problem):
    assert Service(OLD_DEFAULTS, paused=paused).tick(metrics_problem=problem).hpa is None


@pytest.mark.parametrize("minimum", [1, 6])
@pytest.mark.parametrize(("targets", "pods"), [(PLACEHOLDER, GPU_POD), ({"cpu": 70}, CPU_POD)])
def test_an_idle_fleet_shrinks_step_by_step_although_its_hpa_reads_no_metric(targets, pods, minimum):
    service = Service(targets, pods=pods, minimum=minimum)
    plans = service.run()
    resizes = [plan for plan in plans if plan.resize]
    assert [plan.resize.after for plan in resizes] == [4, 2, 1]
    assert resizes[0].at - plans[0].at >= 60.0
    assert resizes[1].at - resizes[0].at >= 60.0
    assert expects_scale_down(resizes[0], service.hpa, 6)
    assert not any({Code.HpaNotScaling, Code.SurplusReplicas} & reasons(plan).keys() for plan in plans)


@pytest.mark.parametrize(
    "options",
    [
        {"mode": "observe"},
        {"paused": "true"},
        {"paused": "in"},
        {"holder": FieldOwner("kubectl-edit", "maxReplicas", "", by_hand=True)},
        {"created": False},
        {"conditions": ()},
        {"scaler": SCALED_OBJECT},
        {"control": WorkloadControl(manager="kustomize-controller", applies=True)},
        {"targets": {"cpu": 70}, "scaling": {"cpu": {"target": 70}}},
        {"targets": {"memory": 80}, "scaling": {"memory": {"target": 80}}},
        {"targets": {"cpu": 70}, "pods": CPU_POD, "conditions": ()},
        {"targets": {"cpu": 70}, "pods": CPU_POD, "metrics": (utilization("cpu", 70), {"type": "External"})},
    ],
    ids=str,
)
def test_replicas_that_something_else_decides_are_never_written(options):
    assert not any(plan.resize for plan in Service(**options).run())


@pytest.mark.parametrize("readings", [{"rps": 600.0}, {"metrics_problem": "Prometheus is down"}], ids=str)
def test_replicas_above_the_minimum_stay_under_load_or_without_data(readings):
    service = Service(scaling={"minReplicas": {"from": 1, "to": 2}})
    service.tick(rps=600.0)
    service.run(2, **readings)
    assert service.replicas >= 5


def test_a_program_that_keeps_restoring_the_replicas_is_named_and_left_alone():
    service = Service(control=WorkloadControl(manager="argocd-controller"))
    for _ in range(80):
        service.replicas = 6
        plan = service.tick()
    assert sum(bool(each.resize) for each in service.controller.plans) == 3
    assert reasons(plan)[Code.ReplicasDeclared].values["controller"] == "argocd-controller"


@pytest.mark.parametrize("targets", [PERCENT_PLACEHOLDER, OLD_DEFAULTS, PLACEHOLDER | {"cpu": 1000}], ids=str)
@pytest.mark.parametrize("conditions", [NO_REQUEST, READABLE], ids=["no request", "readable"])
def test_with_pod_metrics_the_placeholder_is_in_cores_and_the_hpa_scales_down_by_itself(targets, conditions):
    service = Service(targets, conditions=conditions)
    after = service.tick().hpa.after
    assert (after.min_replicas, targets_of(after)) == (6, PLACEHOLDER)
    assert not any(plan.resize for plan in service.run(5))
    assert (service.hpa.spec.min_replicas, targets_of(service.hpa.spec)) == (1, PLACEHOLDER)


@pytest.mark.parametrize(
    "options",
    [
        {"created": False, "targets": PERCENT_PLACEHOLDER},
        {"created": False, "targets": {}},
        {"paused": "in", "targets": PERCENT_PLACEHOLDER},
        {"targets": {"cpu": 1000}, "scaling": {"cpu": {"target": 1000}}},
        {"targets": PLACEHOLDER, "scaling": {"cpu": {"target": 70}}, "paused": "out"},
    ],
    ids=str,
)
def test_a_target_stays_if_it_is_the_users_or_paused(options):
    service = Service(**{"conditions": NO_REQUEST} | options)
    before = service.hpa.spec.targets
    service.run(1)
    assert service.hpa.spec.targets == before


def test_the_placeholder_as_a_percentage_is_replaced_without_pod_metrics_and_the_fleet_still_shrinks():
    service = Service(PERCENT_PLACEHOLDER)
    service.run()
    assert (targets_of(service.hpa.spec), service.replicas) == (PLACEHOLDER, 1)


def test_a_stated_target_replaces_the_placeholder_in_cores():
    service = Service(PLACEHOLDER, {"memory": {"target": 80}}, conditions=READABLE)
    assert targets_of(service.tick().hpa.after) == {"memory": 80}


def test_the_placeholder_in_cores_is_never_named_as_keeping_replicas():
    used = ({"resource": {"name": "cpu", "current": {"averageValue": "900m"}}},)
    service = Service(PLACEHOLDER, conditions=READABLE, metrics=(CORES_PLACEHOLDER,), current_metrics=used)
    assert not any(Code.SurplusReplicas in reasons(plan) for plan in service.run(2))


def scale_downs(behavior, minimum=6):
    """Return the seconds from the first tick to each direct write, by the replicas that it leaves."""
    plans = Service(minimum=minimum, behavior=behavior).run()
    return {plan.resize.after: plan.at - plans[0].at for plan in plans if plan.resize}


def rate(kind, value, seconds=120):
    return {"type": kind, "value": value, "periodSeconds": seconds}


@pytest.mark.parametrize("minimum", [1, 6])
def test_no_replica_is_removed_while_the_hpa_disables_scale_down(minimum):
    plans = Service(minimum=minimum, behavior={"scaleDown": {"selectPolicy": "Disabled"}}).run(5)
    assert not any(plan.resize for plan in plans)
    assert Code.ScaleDownBehavior in reasons(plans[-1])


def test_a_behavior_that_states_nothing_about_scale_down_keeps_the_pace():
    defaulted = {"scaleUp": {"selectPolicy": "Disabled"}, "scaleDown": {"policies": [rate("Percent", 100, 15)]}}
    assert scale_downs(defaulted) == scale_downs(None) == {4: 60, 2: 120, 1: 180}


@pytest.mark.parametrize(("minimum", "expected"), [(6, {4: 375, 2: 435, 1: 495}), (1, {4: 315, 2: 375, 1: 435})])
def test_a_stated_window_delays_each_direct_scale_down(minimum, expected):
    assert scale_downs({"scaleDown": {"stabilizationWindowSeconds": 300}}, minimum) == expected


@pytest.mark.parametrize(
    ("select", "expected"),
    [("Min", {5: 60, 4: 195, 3: 330, 2: 465, 1: 600}), ("Max", {4: 60, 3: 120, 2: 195, 1: 255})],
)
def test_stated_rate_policies_limit_the_direct_scale_down(select, expected):
    policies = [rate("Pods", 1), rate("Percent", 50)]
    assert scale_downs({"scaleDown": {"selectPolicy": select, "policies": policies}}) == expected


def test_fleet_sizes_are_forgotten_after_the_longest_possible_window():
    service = Service(behavior={"scaleDown": {"selectPolicy": "Max"}})
    service.run(65)
    assert [size.replicas for size in service.controller.state.replicas.fleet_sizes] == [1]


QUEUE = {"metric": {"name": "queue"}, "target": {"averageValue": "2"}, "current": {"averageValue": "1900m"}}
ADOPTED = {"created": False, "targets": OLD_DEFAULTS, "conditions": ()}


@pytest.mark.parametrize(
    ("options", "metric", "edit"),
    [
        (
            ADOPTED | {"current_metrics": usage(cpu=2, memory=70)},
            "memory (70 %, target 80 %)",
            "remove memory from the metrics of HPA h",
        ),
        (
            ADOPTED | {"current_metrics": ({}, *usage(memory=5)), "conditions": UNREADABLE, "minimum": 6},
            "cpu (unreadable)",
            "run metrics-server and request cpu in every container, or remove cpu from the metrics of HPA h",
        ),
        (
            ADOPTED | {"metrics": ({"external": QUEUE},), "current_metrics": ({"external": QUEUE},)},
            "queue (1900m, target 2)",
            "raise the queue target of HPA h",
        ),
        (
            {"targets": {"cpu": 70}, "pods": CPU_POD, "conditions": (), "current_metrics": usage(cpu=400)},
            "cpu (400 %, target 70 %)",
            "set scaling.cpu: null in the policy",
        ),
    ],
)
def test_a_target_that_keeps_idle_replicas_is_named_with_the_surplus_and_the_edit(options, metric, edit):
    service = Service(**options)
    reason = reasons(service.run()[-1])[Code.SurplusReplicas]
    assert str(reason) == f"the target on {metric} keeps 5 more replicas than the 1 needed; to end that, {edit}"
    assert targets_of(service.hpa.spec) == options["targets"]


@pytest.mark.parametrize(
    ("behavior", "surplus"),
    [
        pytest.param(None, 4, id="default"),
        pytest.param({"scaleDown": {"tolerance": "400m"}}, 5, id="wide"),
        pytest.param({"scaleDown": {"tolerance": 0.4, "selectPolicy": "max"}}, 5, id="beside an invalid rule"),
        pytest.param({"scaleUp": {"tolerance": "400m"}}, 4, id="other direction"),
    ],
)
def test_the_surplus_follows_the_tolerance_of_the_hpa(behavior, surplus):
    service = Service(**ADOPTED, behavior=behavior, current_metrics=usage(cpu=2, memory=56))
    assert reasons(service.run()[-1])[Code.SurplusReplicas].values["surplus"] == surplus


@pytest.mark.parametrize(("rps", "percent"), [(0.0, 2), (600.0, 70)], ids=["about to shrink", "busy"])
def test_no_target_is_named_that_asks_only_for_needed_replicas(rps, percent):
    plans = Service(**ADOPTED, current_metrics=usage(cpu=percent, memory=5)).run(1, rps=rps)
    assert not any(Code.SurplusReplicas in reasons(plan) for plan in plans)
