"""The concurrency limit's rule in a closed loop, on the tick and in the per-second limiter."""

from dataclasses import replace
from itertools import groupby
from math import nan
from statistics import fmean, mode

import pytest
from support.decide.decide_world import hpa, policy
from support.limited_service import LimitedService, Servers

from trimtab.queue import Counters
from trimtab_controller.model.snapshot import AdmissionCounters, Attempts, Known, QueueView

BULLMQ = {"output": {"kind": "bullmq", "queue": "jobs"}}
both_loops = pytest.mark.parametrize(
    ("loop", "seconds"), [pytest.param({}, 150, id="each second"), pytest.param(BULLMQ, 1500, id="each tick")]
)


def steps(limits):
    return [limit for limit, _ in groupby(limits)]


@pytest.mark.slow(
    except_for=[
        "no SLO-from far too high-each second",
        "loose SLO-from far too high-each second",
        "loose SLO-from far too low-each tick",
    ]
)
@both_loops
@pytest.mark.parametrize("per_instance", [1, 30], ids=["from far too low", "from far too high"])
@pytest.mark.parametrize("slo", [None, "60s"], ids=["no SLO", "loose SLO"])
def test_adaptive_limit_settles_near_the_servers_slots(loop, seconds, per_instance, slo):
    service = LimitedService(
        Servers(slots=6, work_seconds=0.7), slo=slo, perInstance=per_instance, adaptive=True, **loop
    )
    service.run(seconds)
    assert 22 <= mode(service.run(seconds)) <= 31


@both_loops
def test_a_failed_trial_is_explained_and_holds_nothing(loop, seconds):
    service = LimitedService(Servers(count=3), adaptive=True, **loop)
    service.run(seconds)
    assert "tried 21 instead of 15: same throughput, 40 % slower" in service.reasons
    assert "tried 11 instead of 15: 27 % less throughput, same latency" in service.reasons
    assert service.plans[-1].limit_trial
    assert not any(plan.holds for plan in service.plans)


def test_a_steady_fleet_has_two_trials_an_hour():
    service = LimitedService(adaptive=True, **BULLMQ)
    service.run(2400)
    assert steps(service.run(3600)) == [20, 28, 20, 14, 20]


@pytest.mark.parametrize(
    ("servers", "bounds", "expected"),
    [
        pytest.param(Servers(slots=1000), {"max": 50}, 50, id="max"),
        pytest.param(Servers(slots=1000), {}, 200, id="default ceiling"),
        pytest.param(Servers(slots=1), {"min": 9}, 9, id="min"),
        pytest.param(Servers(slots=0.5, work_seconds=0.1), {}, 4, id="one request for each server"),
        pytest.param(Servers(slots=1000, memory=0.95), {}, 20, id="full memory"),
    ],
)
def test_the_search_ends_at_a_bound(servers, bounds, expected):
    limits = LimitedService(servers, adaptive=True, **bounds).run(200)
    extreme = max if servers.slots > 5 else min
    assert mode(limits) == extreme(limits) == expected


@pytest.mark.parametrize("slots", [1, 50])
@pytest.mark.parametrize("slo", [None, "60s"], ids=["no SLO", "loose SLO"])
def test_without_adaptive_a_healthy_service_keeps_the_configured_limit(slots, slo):
    assert set(LimitedService(Servers(slots=slots, work_seconds=0.7), slo=slo).run(600)) == {20}


@pytest.mark.parametrize("adaptive", [False, True], ids=["plain", "adaptive"])
def test_an_slo_that_no_limit_can_meet_costs_little_throughput(adaptive):
    limits = LimitedService(Servers(work_seconds=0.7), slo="500ms", adaptive=adaptive).run(780)
    assert min(limits) == 14
    assert fmean(min(limit, 20) for limit in limits) > 19


@pytest.mark.parametrize(
    ("slo", "expected"),
    [
        pytest.param("780ms", [20, 14, 11], id="met after two steps"),
        pytest.param("500ms", [20, 14, 20], id="out of reach"),
    ],
)
def test_throughput_is_given_up_only_for_an_slo_that_a_lower_limit_meets(slo, expected):
    service = LimitedService(Servers(batch_slowdown=0.2), slo=slo)
    assert steps(service.run(300)) == expected


def test_an_increase_that_misses_the_slo_is_undone():
    service = LimitedService(Servers(slots=50, batch_slowdown=0.1), slo="1s", adaptive=True, **BULLMQ)
    limits = service.run(1500)
    assert 34 <= mode(limits) <= 40 < max(limits) <= 46


@pytest.mark.slow(except_for=["each tick"])
@pytest.mark.parametrize(("adaptive", "seconds"), [(False, 240), (True, 15)], ids=["each tick", "each second"])
def test_the_limit_follows_a_loss_of_capacity_and_its_return(adaptive, seconds):
    service = LimitedService(Servers(slots=20), slo="800ms", perInstance=20, adaptive=adaptive)
    service.run(300)
    service.servers.slots = 8
    assert service.run(seconds)[-1] <= 51
    service.run(120)
    service.servers.slots = 20
    assert mode(service.run(600)) >= 74


def test_a_limit_that_meets_the_slo_at_full_throughput_is_left_alone():
    assert steps(LimitedService(Servers(slots=2), slo="1100ms").run(1200)) == [20, 16]


@pytest.mark.parametrize(
    ("status", "settings"),
    [
        pytest.param(503, {}, id="503"),
        pytest.param(429, {}, id="429, which only the workers see"),
        pytest.param(503, BULLMQ, id="503, without counters"),
        pytest.param(503, {"adaptive": True}, id="each second"),
    ],
)
def test_errors_that_a_lower_limit_removes_lower_it(status, settings):
    service = LimitedService(Servers(slots=2, refusal=status), **settings)
    assert 7 <= mode(service.run(1200)) <= 8
    assert any(
        "0 % failed instead of" in reason for reason in (*service.reasons, *(p.limit_trial for p in service.plans))
    )


@pytest.mark.slow(except_for=["429, which only the workers see-each second", "503-each tick"])
@both_loops
@pytest.mark.parametrize("status", [503, 429], ids=["503", "429, which only the workers see"])
def test_an_increase_into_refusals_ends_within_one_run_and_the_next_is_smaller(loop, seconds, status):
    service = LimitedService(Servers(slots=5.5, refusal=status), adaptive=True, **loop)
    limits = service.run(2 * seconds)
    one_run = 15 if loop else 1
    assert [limit for limit in limits if limit > 22] == [28] * one_run + [23] * one_run


def test_a_limit_that_bullmqs_active_jobs_do_not_reach_stays_although_the_servers_are_busy():
    service = LimitedService(Servers(slots=50), adaptive=True, **BULLMQ)
    service.observed = lambda: {"queue": Known(QueueView(0, 5))}
    assert set(service.run(300)) == {20}


def test_bullmqs_totals_do_not_count_as_new_failures_when_they_restart():
    service = LimitedService(Servers(slots=50), adaptive=True, **BULLMQ)
    service.observed = lambda: {"external_attempts": Attempts(service.now, round(service.now), round(service.now) ** 2)}
    limits = service.run(300)
    assert limits == sorted(limits)
    assert limits[-1] > 28


def test_errors_in_a_new_queue_lower_the_limit_on_the_third_tick():
    assert LimitedService(Servers(slots=2, refusal=503)).run(45)[-1] == 14


def test_late_failures_of_an_undone_trial_do_not_count_against_the_restored_limit():
    service = LimitedService(Servers(refusal=503), adaptive=True)
    while service.limit == 20 and len(service.plans) < 9:
        service.run(1)
    assert (service.limit, service.run(1)) == (28, [20])
    service.corrupt = lambda counters: replace(counters, failures=counters.failures + 80)
    assert max(service.run(100)) == 20


def test_a_decrease_that_removes_no_errors_is_undone():
    limits = LimitedService(Servers(flaky_share=0.1)).run(900)
    assert set(limits) == {14, 20}
    assert fmean(limits) > 19.5


def test_bad_input_neither_lowers_the_limit_nor_stops_its_growth():
    servers = Servers(slots=10, bad_share=0.3)
    assert set(LimitedService(servers).run(600)) == {20}
    assert mode(LimitedService(servers, adaptive=True).run(100)) == 39


@pytest.mark.parametrize("settings", [{}, BULLMQ], ids=["with counters", "without"])
@pytest.mark.parametrize("seconds", [10, 50, 300])
def test_an_outage_does_not_lower_the_limit(settings, seconds):
    service = LimitedService(**settings)
    service.run(97)
    service.servers.is_down = True
    limits = service.run(seconds)
    service.servers.is_down = False
    assert {*limits, *service.run(200)} == {20}


def test_a_gateways_refusals_of_workers_do_not_lower_the_limit():
    service = LimitedService(Servers(slots=2, refusal=429))
    service.policy = policy(concurrency={}, routing={}, admission={})
    service.observed = lambda: {"admission": Known(AdmissionCounters(1.0, refused=round(120 * service.now)))}
    assert set(service.run(300)) == {20}


def test_errors_that_the_handler_ignores_stop_growth():
    service = LimitedService(Servers(slots=50, flaky_share=0.1), adaptive=True)
    service.corrupt = lambda counters: replace(counters, failures=0)
    assert max(service.run(100)) == 20


@pytest.mark.parametrize("demand", [0, 3], ids=["idle", "a few slow requests"])
def test_an_unused_limit_does_not_move(demand):
    service = LimitedService(Servers(work_seconds=2.0), slo="1s", adaptive=True)
    service.demand = demand
    assert set(service.run(300)) == {20}


@pytest.mark.parametrize(
    "change",
    [
        pytest.param(lambda service: setattr(service, "demand", 0), id="idle"),
        pytest.param(lambda service: setattr(service, "demand", 1), id="unused"),
        pytest.param(lambda service: setattr(service, "observed", lambda: {"metrics_problem": "down"}), id="no data"),
    ],
)
def test_a_lowered_limit_returns_to_the_baseline(change):
    service = LimitedService(Servers(slots=2, refusal=503))
    assert service.run(400)[-1] == 7
    change(service)
    assert service.run(900)[-1] == 20


def test_removing_the_slo_restores_the_limit_without_waiting_for_the_next_trial():
    service = LimitedService(Servers(slots=2, work_seconds=0.25), slo="550ms")
    assert service.run(200)[-1] == 16
    service.edit()
    assert service.run(15)[-1] == 20


@both_loops
def test_what_was_learned_for_each_server_survives_changes_of_replicas(loop, seconds):
    service = LimitedService(Servers(slots=10), adaptive=True, **loop)
    assert service.run(seconds)[-1] == 39
    service.demand = 3
    limits = []
    for count in (1, 8, 4):
        service.servers.count = count
        limits.append(service.run(15)[-1])
    assert limits == [10, 78, 39]


def test_a_trial_goes_on_across_a_change_of_replicas():
    service = LimitedService(adaptive=True, **BULLMQ)
    assert service.run(45)[-1] == 28
    service.servers.count = 8
    assert steps(service.run(90)) == [28, 56, 40]


@pytest.mark.parametrize(("max_replicas", "lowest"), [(10, 20), (4, 14)])
def test_no_trial_lengthens_a_backlog_that_would_add_replicas(max_replicas, lowest):
    service = LimitedService(adaptive=True)
    service.observed = lambda: {"hpa": hpa(maximum=max_replicas)}
    assert min(service.run(100)) == lowest


def test_limit_counts_as_saturated_when_the_next_request_does_not_fit():
    service = LimitedService(Servers(slots=50), adaptive=True)
    service.demand = 12
    service.corrupt = lambda counters: replace(counters, inflight_seconds=counters.slots_seconds / 12)
    assert service.run(60)[-1] > 20


@pytest.mark.parametrize(
    "corrupt",
    [
        pytest.param(lambda c: replace(c, completions=-c.completions), id="counters that run backwards"),
        pytest.param(lambda c: replace(c, since=c.at), id="counters that begin anew each time"),
        pytest.param(lambda c: replace(c, slots_seconds=nan), id="no number"),
        pytest.param(lambda _: Counters(), id="no counters"),
    ],
)
def test_uninformative_counters_leave_the_limit_unchanged(corrupt):
    service = LimitedService(Servers(slots=50), adaptive=True)
    service.corrupt = corrupt
    assert set(service.run(100)) == {20}


def test_limiter_continues_from_an_externally_set_limit():
    service = LimitedService(adaptive=True)
    service.demand = 5
    service.run(30)
    service.limit = 33
    assert set(service.run(100)) == {33}
