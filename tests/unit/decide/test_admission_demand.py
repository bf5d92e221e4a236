"""Requests that gateways hold or refuse count as demand and as SLO violations."""

from dataclasses import replace

import pytest
from support.decide.decide_world import (
    NOTHING,
    change,
    demand_policy,
    hpa,
    instance,
    policy,
    published,
    queue,
    scale,
    snapshot,
)

from trimtab_controller.decide.admission import counter_increase
from trimtab_controller.decide.concurrency.controller import may_be_set_each_second
from trimtab_controller.decide.decide import decide
from trimtab_controller.decide.replicas.methods.capacity.arrival_rate import arrival_rps
from trimtab_controller.model.capacity_state import CapacityState
from trimtab_controller.model.reason import Code
from trimtab_controller.model.replicas_state import ReplicasState
from trimtab_controller.model.snapshot import AdmissionCounters, Callers, Known, Unknown
from trimtab_controller.model.state import PolicyState
from trimtab_controller.observe.admission import FIELDS, parse_admission_counters

START, INTERVAL = 1000.0, 15
GATEWAY = {"routing": {}, "concurrency": {}, "admission": {}}
SCALING = {"scaleTargetRef": {"name": "m"}, "minReplicas": 4, "maxReplicas": 40, "steps": {"replicas": 20}}
HEALTHY = [instance(name, rate=10.0, cpu=0.5) for name in "abcd"]


class Service:
    """Four servers that look healthy at 40 requests/s, behind a gateway whose counts a test chooses."""

    def __init__(self, rules, memory=NOTHING):
        self.rules, self.memory = rules, memory
        self.counters = AdmissionCounters(since=0.0, arrived=10**6, admitted=10**5, refused=9 * 10**5)
        self.at = START

    def tick(self, *, admitted_rps=40, refused_rps=0, late_rps=0, waiting=0, instances=HEALTHY, **readings):
        before = self.counters
        self.counters = replace(
            before,
            arrived=before.arrived + (admitted_rps + refused_rps) * INTERVAL + waiting - before.waiting,
            admitted=before.admitted + admitted_rps * INTERVAL,
            refused=before.refused + refused_rps * INTERVAL,
            late=before.late + late_rps * INTERVAL,
            waiting=waiting,
        )
        self.at += INTERVAL
        readings = {"admission": Known(self.counters), "hpa": hpa(4, 40), "scale": scale(4), **readings}
        plan, self.memory = decide(self.rules, snapshot(instances, self.at, **readings), self.memory)
        return plan

    def run(self, ticks, **load):
        return [self.tick(**load) for _ in range(ticks)][-1]


def test_counts_from_before_the_first_reading_are_not_an_overload():
    plan = Service(policy(scaling=SCALING, **GATEWAY)).run(3)
    assert (plan.level.shedding, plan.level.admission.violation_ratio, change(plan, "minReplicas")) == (None, 0.0, None)


def test_refused_requests_count_as_arrivals():
    service = Service(demand_policy(40, **GATEWAY))
    service.run(8, refused_rps=20)
    assert arrival_rps(service.memory.replicas.arrivals) == pytest.approx(60.0)


def test_refusals_raise_the_minimum_and_the_desired_replicas_without_demand():
    plan = Service(policy(scaling=SCALING, **GATEWAY)).run(3, refused_rps=40)
    assert (change(plan, "minReplicas").after, plan.desired_replicas) == (10, 10)
    assert "the load is 2 x what 4 replicas serve" in change(plan, "minReplicas").reason


@pytest.mark.parametrize("load", [{"late_rps": 10}, {"waiting": 100}], ids=str)
def test_late_requests_or_a_lasting_backlog_raise_the_minimum(load):
    assert change(Service(policy(scaling=SCALING, **GATEWAY)).run(3, **load), "minReplicas").after == 5


def test_refusals_at_the_maximum_are_an_overload():
    plan = Service(policy(scaling=SCALING, **GATEWAY)).run(4, refused_rps=40, hpa=hpa(40, 40), scale=scale(40))
    assert plan.overload.reason.code is Code.AdmissionViolations


def test_a_full_fleet_with_healthy_servers_is_not_probed_upwards():
    service = Service(demand_policy(40, **GATEWAY))
    service.run(8)
    service.run(80, refused_rps=20)
    assert service.memory.replicas.capacity.ceiling == pytest.approx(9.0, rel=0.01)


def test_the_capacity_is_not_taken_from_server_rates_that_lag_behind_a_step():
    service = Service(demand_policy(40, **GATEWAY))
    service.run(8)
    assert service.run(3, admitted_rps=80, refused_rps=40).capacity.rps > 10.0
    service.run(24, admitted_rps=80, refused_rps=40)
    assert service.memory.replicas.capacity.ceiling == pytest.approx(18.0, rel=0.01)


@pytest.mark.parametrize(
    ("names", "least_rps", "most_rps"),
    [("abcd", 36.0, 36.0), ("abcdefgh", 0.0, 15.0), ("ab", 0.0, 15.0)],
    ids=["same replicas", "replicas join", "replicas leave"],
)
def test_admissions_raise_the_capacity_of_an_overloaded_fleet_only_while_its_size_is_steady(names, least_rps, most_rps):
    service = Service(demand_policy(40, **GATEWAY))
    service.run(8)
    service.run(2, refused_rps=40)
    instances = [instance(name, rate=10.0, cpu=0.5) for name in names]
    service.tick(admitted_rps=160, refused_rps=40, instances=instances)
    assert least_rps <= service.memory.replicas.capacity.capacity <= most_rps


def test_a_few_requests_that_wait_for_a_cold_start_add_no_replica():
    learned_at_light_load = ReplicasState(sampled=True, capacity=CapacityState(START, capacity=0.01))
    scaling = {**SCALING, "minReplicas": 0, "idleAfter": "10m", "demand": {}}
    service = Service(policy(scaling=scaling, **GATEWAY), PolicyState(replicas=learned_at_light_load))
    one = {"hpa": hpa(1, 40), "scale": scale(1), "callers": Known(Callers(wait=True)), "admitted_rps": 0}
    starting = [instance("a", rate=None, cpu=None, latency=None, errors=None, ready=False)]
    plans = [service.tick(waiting=waiting, instances=starting, ready_pods=0, **one) for waiting in (0, 2, 4, 5, 5)]
    service.counters = replace(service.counters, admitted=service.counters.admitted + 5, late=5, waiting=0)
    ready = [instance("a", rate=0.1, cpu=0.1)]
    plans += [service.tick(instances=ready, ready_pods=1, **one) for _ in range(8)]
    assert {plan.desired_replicas for plan in plans} == {1}
    assert not any(change(plan, "minReplicas") for plan in plans)
    assert plans[5].level.shedding is not None


def test_refused_requests_keep_a_service_from_being_idle():
    service = Service(policy(scaling={**SCALING, "minReplicas": 0, "idleAfter": "1m"}, **GATEWAY))
    idle = {"admitted_rps": 0, "instances": [instance("a", rate=0.0)], "callers": Known(Callers())}
    assert not service.run(10, refused_rps=1, **idle).publish.asleep
    assert service.run(10, **idle).publish.asleep


def test_unreadable_counters_lower_nothing_and_their_return_is_no_burst():
    service = Service(demand_policy(40, **GATEWAY))
    service.run(8)
    plan = service.run(40, refused_rps=20, admission=Unknown("Redis is down"), hpa=hpa(20, 40), scale=scale(20))
    assert change(plan, "minReplicas") is None
    service.tick(refused_rps=20)
    assert arrival_rps(service.memory.replicas.arrivals) == pytest.approx(45.0)


@pytest.mark.parametrize(("refused_rps", "in_flight", "limit"), [(0, 4, 20), (20, 20, 28)])
def test_an_adaptive_limit_grows_when_gateways_reach_it_and_never_shrinks_for_refusals(refused_rps, in_flight, limit):
    rules = policy(**GATEWAY | {"concurrency": {"adaptive": True}})
    service = Service(rules)
    service.counters = replace(service.counters, in_flight=in_flight)
    plan = service.run(16, refused_rps=refused_rps, published=published(limit=20), queue=queue())
    assert plan.publish.limit == limit
    assert not may_be_set_each_second(rules)


@pytest.mark.parametrize(
    ("after", "arrived"),
    [
        pytest.param(AdmissionCounters(500.0, arrived=130), 30, id="continued"),
        pytest.param(AdmissionCounters(1005.0, arrived=7), 7, id="counters reset"),
        pytest.param(AdmissionCounters(0.0), 0, id="deleted"),
        pytest.param(AdmissionCounters(500.0, arrived=90), 0, id="rolled back"),
        pytest.param(AdmissionCounters(100.0, arrived=5000), 0, id="older counters"),
        pytest.param(AdmissionCounters(500.0, arrived=10**12), 0, id="overwritten"),
    ],
)
def test_only_a_plausible_increase_of_the_counters_counts(after, arrived):
    assert counter_increase(AdmissionCounters(500.0, arrived=100), after, 1000.0, 1015.0).arrived == arrived


@pytest.mark.parametrize(("age_seconds", "waiting"), [(1, 9), (-2, 9), (5, 0), (-3600, 0)])
def test_stale_gauges_mean_zero(age_seconds, waiting):
    stored = {"since": "1000", "waiting": "9", "at": str((5000 - age_seconds) * 1000)}
    assert parse_admission_counters([stored.get(name) for name in FIELDS], 5000.0).waiting == waiting


@pytest.mark.parametrize("text", ["nan", "inf", "-1", "many", "1e300"])
def test_a_counter_that_is_no_count_is_rejected(text):
    with pytest.raises(ValueError, match="refused is not a number"):
        parse_admission_counters([text if name == "refused" else "1" for name in FIELDS], 0.0)


def test_an_overload_soon_after_a_scale_down_raises_the_capacity_to_a_share_of_the_admitted_load():
    service = Service(demand_policy(40, **GATEWAY))
    service.run(20, instances=[instance(name, rate=8.0, cpu=None) for name in "abcde"], scale=scale(5))
    servers = [instance(name, rate=10.0, cpu=None) for name in "abcd"]
    plan = service.run(3, admitted_rps=160, refused_rps=20, instances=servers)
    assert plan.capacity.rps == pytest.approx(0.9 * 160 / 4)
