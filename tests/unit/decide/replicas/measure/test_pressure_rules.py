"""What counts as pressure, a backlog or an overload, at the thresholds of each rule.

Unless a case says otherwise, four replicas answer 100 requests/s each, and the SLO is 2 s for 95 % of the requests.
"""

from dataclasses import replace

import pytest
from support.decide.decide_world import hpa, policy, published, queue, scale
from support.decide.rule_world import fleet, server, web_policy
from support.decide.tables import code_of, gateways, replicas_of, service, table, tick_of, with_load

from trimtab_common.signals import Signal
from trimtab_controller.decide.admission import AdmissionWindow
from trimtab_controller.decide.replicas.measure import admission_load, saturation
from trimtab_controller.decide.replicas.measure.load import measure_load
from trimtab_controller.decide.replicas.methods.capacity.overload import overload_floor, queue_floor, trial_floor
from trimtab_controller.decide.replicas.size import crashes
from trimtab_controller.model.capacity_state import ArrivalsState, CapacityState, LoadState, Trial
from trimtab_controller.model.capacity_state import TrialPhase as Phase
from trimtab_controller.model.plan import Overload
from trimtab_controller.model.reason import Code
from trimtab_controller.model.replicas_state import CrashEpisode, CrashState, ReplicasState

PRESSURE = Code.UnderTraffic()
OVERLOADED = gateways(refused=12_000)
TRIAL = Trial(10, 10, replicas=4, overload=100, baseline=100, lowest_baseline=60, target=70, response_seconds=8)


def slow(**fields):
    """Return replicas that miss the SLO, with 1,200 requests in flight in all."""
    return fleet(100, 3.0, **fields)


def queues(*lengths, **fields):
    return [server(f"m-{number}", queued=length, **fields) for number, length in enumerate(lengths)]


def on_trial(phase=Phase.ADDING, *, arriving_rps=400, in_flight=10):
    return ReplicasState(
        capacity=CapacityState(0, 100, trial=replace(TRIAL, phase=phase)),
        load=LoadState(0, served_rps=100, in_flight=in_flight, request_cost=2),
        arrivals=ArrivalsState(0, totals=((0, 0), (60, 60 * arriving_rps))),
    )


@table(
    ("depth", "in_flight", "is_pressure"),
    {"longer": (6, 5, True), "as long": (5, 5, False), "one request": (1, 0, True), "empty": (0, -1, False)},
)
def test_a_queue_longer_than_the_requests_in_flight_is_pressure(depth, in_flight, is_pressure):
    assert (saturation.scale_up_pressure(*with_load(service(queue=queue(depth, in_flight)))) is not None) is is_pressure


@table(
    ("servers", "readings", "evidence"),
    {
        "a request in the queue": (slow(cpu=0.1), {"queue": queue(1, 5)}, Code.RequestsWaiting),
        "an empty queue": (slow(cpu=0.1), {"queue": queue(0, 5)}, None),
        "a request at a gateway": (slow(cpu=0.1), {"admission": gateways(waiting=1)}, Code.RequestsWaiting),
        "none at the gateways": (slow(cpu=0.1), {"admission": gateways()}, None),
        "a request in each server": (slow(cpu=0.1, queued=1), {}, Code.RequestsWaiting),
        "80 % of the limit": (slow(), {"published": published(1500)}, Code.Busy),
        "less of it": (slow(), {"published": published(1501)}, None),
        "more by the queue's count": (slow(), {"published": published(2000), "queue": queue(0, 1900)}, Code.Busy),
        "no count of requests in flight": (slow(extra={Signal.IN_FLIGHT: None}), {"published": published(1)}, None),
        "70 % utilisation": (slow(cpu=0.7), {}, Code.Utilisation),
        "more": (slow(cpu=0.9), {}, Code.Utilisation),
        "less": (slow(cpu=0.69), {}, None),
        "no load metric at all": (slow(), {}, Code.UnderTraffic),
        "only an empty queue": (slow(), {"queue": queue()}, None),
    },
)
def test_a_violation_is_pressure_only_with_evidence_of_saturation(servers, readings, evidence):
    pressure = saturation.scale_up_pressure(*with_load(service(servers, **readings)))
    assert (pressure and pressure.more[-1].code) is evidence


@table(
    ("latencies", "outlier"),
    {
        "one of three": ((1, 3, 1), "m-1"),
        "one of two": ((1, 3), None),
        "two of four": ((3, 3, 1, 1), None),
        "the others are at the SLO": ((2, 2, 3), "m-2"),
        "none": ((1, 1, 1), None),
    },
)
def test_one_slow_instance_needs_a_majority_within_the_slo(latencies, outlier):
    reason = saturation.only_slow_instance(service([server(f"m-{n}", p95=p95) for n, p95 in enumerate(latencies)]))
    assert (reason and reason.values["instance"]) == outlier


def test_an_instance_without_a_latency_is_not_slow():
    servers = [server("slow", p95=0.7), server("fast", 100, 0.1)]
    servers.append(server("silent", extra={Signal.LATENCY_QUANTILE: None, Signal.LATENCY: None}))
    assert saturation.only_slow_instance(service(servers, policy())).values["instance"] == "slow"


@table(
    ("arriving_rps", "replicas"),
    {"as many arrive as are served": (400, 12), "more arrive": (900, 12), "fewer arrive": (210, 6)},
)
def test_without_demand_a_trial_plans_for_the_lower_of_the_arriving_and_the_served_work(arriving_rps, replicas):
    rules = web_policy({"demand": None})
    state = on_trial(arriving_rps=arriving_rps)  # a request is 2 units of work, and a replica gets 70
    floor = trial_floor(service(slow(), rules, hpa=hpa()), rules.spec.scaling, state, PRESSURE)
    assert (floor.replicas, floor.reason.more[-1].values) == (replicas, {"share": 0.7})


@table(
    ("servers", "readings", "state", "verdict"),
    {
        "a failed trial": (slow(), {}, on_trial(Phase.FAILED), Code.ReplicasDoNotHelp),
        "nearly idle replicas": (slow(), {}, on_trial(Phase.FAILED, in_flight=0.3), Code.FewInFlight),
        "a trial under way": (slow(), {}, on_trial(), None),
        "the SLO is met": (fleet(), {}, on_trial(Phase.FAILED), None),
        "an empty queue": (slow(), {"queue": queue(0, 5)}, on_trial(Phase.FAILED), Code.ReplicasDoNotHelp),
        "a request in the queue": (slow(), {"queue": queue(1, 5)}, on_trial(Phase.FAILED), None),
        "an overload at the gateways": (slow(), {"admission": OVERLOADED}, on_trial(Phase.FAILED), None),
    },
)
def test_replicas_are_declared_useless_only_while_nothing_waits(servers, readings, state, verdict):
    assert code_of(saturation.why_replicas_did_not_help(measure_load(service(servers, **readings)), state)) is verdict


@table(
    ("minimum", "running", "desired", "is_overload"),
    {
        "at the highest maximum": (2, 20, 20, True),
        "above it": (2, 21, 21, True),
        "below it": (2, 19, 19, False),
        "at the highest minimum": (6, 6, 6, True),
        "above the highest minimum": (7, 8, None, True),
        "below the highest minimum": (5, 6, 6, False),
        "the HPA is about to add more": (6, 6, 7, False),
        "the minimum does not run yet": (6, 5, 5, False),
    },
)
def test_pressure_is_an_overload_once_no_replica_can_be_added(minimum, running, desired, is_overload):
    rules = web_policy({"minReplicas": {"from": 2, "to": 6}, "maxReplicas": {"from": 10, "to": 20}})
    view = service(slow(), rules, hpa=hpa(minimum, 20, desired_replicas=desired), scale=scale(running))
    assert (saturation.detect_overload(view, rules.spec.scaling, Overload(PRESSURE, None)) is not None) is is_overload


@table(
    ("servers", "readings", "seconds"),
    {
        "the queue": (fleet(), {"queue": queue(1000)}, 2.5),
        "the gateways": (fleet(), {"admission": gateways(waiting=600)}, 1.5),
        "both": (fleet(), {"queue": queue(1000), "admission": gateways(waiting=600)}, 4),
        "slow servers": (fleet(0.125), {"queue": queue(10)}, 20),
        "ten minutes at most": (fleet(), {"queue": queue(10**6)}, 600),
        "nothing finishes": (fleet(0), {"queue": queue(10)}, None),
        "a rate is unknown": ([*fleet(), server("new", extra={Signal.RATE: None})], {"queue": queue(10)}, None),
        "nothing holds requests": (fleet(), {}, None),
    },
)
def test_producers_are_told_to_retry_when_the_waiting_requests_are_done(servers, readings, seconds):
    overload = saturation.pressure_on_clients(*with_load(service(servers, **readings)), PRESSURE, is_on_trial=False)
    assert overload.retry_after_seconds == seconds


@table(
    ("servers", "has_backlog", "are_full"),
    {
        "one request for each server": (queues(1, 1, 1, 1, p95=3), False, False),
        "more, while the SLO is missed": (queues(2, 1, 1, 1, p95=3), True, True),
        "a wait of a quarter of the SLO": (queues(50, 50, 50, 50), False, False),
        "a longer wait": (queues(51, 50, 50, 50), True, True),
        "in half of the servers": (queues(300, 1, 0, 0), True, True),
        "in fewer": (queues(300, 0.9, 0, 0), True, False),
        "hung servers": (queues(9, 9, rps=0), True, False),
        "servers that only stream tokens": (queues(9, 9, rps=0, extra={Signal.TOKENS: 50}), True, True),
    },
)
def test_servers_are_full_if_half_of_them_share_a_backlog_while_they_work(servers, has_backlog, are_full):
    load = measure_load(service(servers))
    assert (load.has_server_backlog, load.are_servers_full) == (has_backlog, are_full)


@pytest.mark.parametrize(("seconds", "replicas"), [(59, None), (60, 4), (900, 4)])
def test_a_queue_that_stands_for_a_minute_needs_one_more_replica(seconds, replicas):
    floor = queue_floor(*with_load(service(queues(5, 5, 5))), 1000 - seconds)
    assert replicas_of(floor) == replicas
    assert floor is None or floor.reason.values == {"waiting": 15, "replicas": 3, "seconds": seconds}


@table(
    ("admission", "code"),
    {
        "five refusals": (gateways(admitted=10, refused=5), Code.AdmissionViolations),
        "four are no evidence": (gateways(admitted=10, refused=4), None),
        "more than 5 % are late": (gateways(admitted=1000, late=51), Code.AdmissionViolations),
        "fewer": (gateways(admitted=1000, late=49), None),
        "a backlog": (gateways(is_backlogged=True), Code.RequestsWaiting),
    },
)
def test_gateways_are_overloaded_once_they_use_up_the_error_budget(admission, code):
    assert code_of(admission_load.overload_reason(service(admission=admission))) is code


@table(
    ("seconds", "admission", "latency", "is_slow"),
    {
        "under a fifth of the budget": (1, gateways(late=119), 1, False),
        "over a fifth of it": (1, gateways(late=121), 1.9, False),
        "an overload without refusals": (1, gateways(is_backlogged=True), 2.1, True),
        "twice the load": (1, OVERLOADED, 4, True),
        "the servers are slower still": (5, OVERLOADED, 5, True),
    },
)
def test_requests_that_gateways_refuse_or_delay_count_as_latency(seconds, admission, latency, is_slow):
    level = measure_load(service(fleet(100, seconds), admission=admission)).level
    assert (level.latency, level.slow is not None) == (pytest.approx(latency), is_slow)


@table(
    ("rps", "admission", "factor"),
    {
        "no gateways": (100, None, 1),
        "a third is refused": (100, gateways(refused=6000), 1.5),
        "the servers also get other requests": (200, gateways(refused=6000), 1.25),
        "their rates lag behind": (10, gateways(refused=6000), 1.5),
        "the overload has just begun": (100, gateways(latest=AdmissionWindow(10, 8000, 4000)), 2),
        "a backlog drains": (100, gateways(refused=-600, latest=AdmissionWindow(10, 0, 100)), 1),
        "a light load": (0, gateways(admitted=15, refused=15), 2),
        "four times at most": (100, gateways(refused=10**6), 4),
        "nothing is served": (0, gateways(admitted=0, refused=1), 4),
    },
)
def test_the_offered_load_includes_what_gateways_keep_from_the_servers(rps, admission, factor):
    assert admission_load.load_factor(service(fleet(rps), admission=admission)) == factor


@table(
    ("admission", "replicas"),
    {
        "twice the load": (OVERLOADED, 10),
        "a little more": (gateways(refused=1200), 6),
        "nothing is admitted": (gateways(admitted=0, refused=100), None),
        "no overload": (gateways(), None),
    },
)
def test_an_overloaded_fleet_is_planned_to_be_four_fifths_full(admission, replicas):
    assert replicas_of(overload_floor(service(admission=admission))) == replicas


@table(
    ("fields", "rps"),
    {
        "three readings at this size": ({"sizes": (3, 4, 4, 4)}, 120),
        "a replica has joined": ({"sizes": (4, 3, 4, 4)}, 0),
        "one has left": ({"sizes": (4, 5, 4, 4)}, 0),
        "not full throughout": ({"saturated_rps": None}, 0),
        "no overload": ({"refused": 0}, 0),
    },
)
def test_admissions_show_what_a_full_replica_serves_only_in_a_steady_fleet(fields, rps):
    admission = gateways(**{"refused": 12_000, "saturated_rps": 120} | fields)
    assert admission_load.full_replica_rps(service(admission=admission)) == rps


@table(
    ("mean_rps", "arrived", "rps"),
    {
        "four deviations above the mean": (10, 140, 0),
        "more": (10, 141, 14.1),
        "four requests after silence": (0, 4, 0),
        "five": (0, 5, 0.5),
    },
)
def test_the_latest_arrivals_are_a_surge_only_beyond_the_noise(mean_rps, arrived, rps):
    assert admission_load.surge_rps(service(admission=gateways(latest=AdmissionWindow(10, arrived))), mean_rps) == rps


@table(
    ("servers", "counts", "readings", "replicas"),
    {
        "no request": ([], {}, {}, 1),
        "16 requests": ([], {"waiting": 16}, {}, 2),
        "17 requests": ([], {"waiting": 17}, {}, 3),
        "all that wait, were refused or run": (
            [],
            {"waiting": 9, "refused": 9, "in_flight": 9},
            {"queue": queue(9)},
            5,
        ),
        "more run than the gateways know": (fleet(20, size=2), {"in_flight": 9}, {}, 5),
        "servers without a count": (fleet(size=1, extra={Signal.IN_FLIGHT: None}), {"waiting": 16}, {}, 2),
        "not fewer than serve": (fleet(1), {}, {}, 4),
        "the policy's slots": ([], {"waiting": 16}, {"rules": web_policy(concurrency={"perInstance": 2})}, 8),
    },
)
def test_a_cold_start_needs_no_more_replicas_than_take_all_its_requests(servers, counts, readings, replicas):
    view = service(servers, admission=gateways(is_cold=True, **counts), **readings)
    assert admission_load.cold_start_ceiling(view, measure_load(view).queued) == replicas


@pytest.mark.parametrize(("serving", "replicas"), [(0, 32), (2, 32), (3, 16)])
def test_a_fleet_of_eight_that_crashes_down_to_a_quarter_is_doubled_twice(serving, replicas):
    state = CrashState(episode=CrashEpisode(at=990, replicas=8, throughput=100))
    assert crashes.crash_floor(tick_of(service(fleet(size=serving))), state).replicas == replicas
