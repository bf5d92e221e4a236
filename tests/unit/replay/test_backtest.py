"""Backtests on synthetic histories whose true capacity is known."""

from math import isnan, nan

import pytest
from support.history_world import BEGINS, one_line, past, policy

from trimtab_common.policy.base import Slo
from trimtab_common.scaler_kinds import HPA, SCALED_OBJECT
from trimtab_controller.commands.replay.report import Direction, build_report
from trimtab_controller.model.metric_history import Column
from trimtab_controller.model.snapshot import HpaSpec, HpaView, ResourceTarget
from trimtab_controller.replay.backtest import run_backtest
from trimtab_controller.replay.baselines import best_fixed_target, simulate_last_week
from trimtab_controller.replay.capacity_fit import Capacity, breach_probabilities, fit_capacity
from trimtab_controller.replay.simulator import Run
from trimtab_controller.replay.timeline import build_timeline, warm_up_seconds
from trimtab_controller.replay.validation import Doubt, score_on_holdout

SLO = policy().spec.slo


@pytest.mark.slow(except_for=["less than a day"])
@pytest.mark.parametrize(
    ("given", "serves"),
    [
        pytest.param({}, 3.5, id="busy at noon"),
        pytest.param({"peak": 40.0}, 3.5, id="over its limit for half of the day"),
        pytest.param({"gap": range(600, 700)}, 3.5, id="with a gap"),
        pytest.param({"days": 0.7}, 3.5, id="less than a day"),
        pytest.param({"ran": lambda minute: 4 if minute % 1440 < 700 else 7, "peak": 20.0}, 3.5, id="scaled"),
    ],
)
def test_replica_capacity_is_found_where_the_fleet_saturated(given, serves):
    found = fit_capacity(build_timeline(past(**given), SLO))
    assert found.reached
    assert found.per_second == pytest.approx(serves, rel=0.05)


def test_lagging_metrics_under_fast_load_do_not_reduce_the_capacity_estimate():
    world = past(ran=lambda minute: 5 if minute // 10 % 2 else 9)
    world.columns["ttft"][:] = [nan, *world.columns["ttft"][:-1]]
    assert fit_capacity(build_timeline(world, SLO)).per_second > 0.85 * 3.5


def test_no_capacity_limit_is_inferred_without_saturation():
    found = fit_capacity(build_timeline(past(peak=12.0), SLO))
    assert not found.reached
    assert 1.7 < found.per_second <= 2.1, "the most that was served for ten minutes"


def test_slo_violations_uncorrelated_with_load_imply_no_capacity_limit():
    world = past(peak=12.0)
    for minute in range(0, 2880, 60):
        world.columns["ttft"][minute] = 9.0
    assert not fit_capacity(build_timeline(world, SLO)).reached


@pytest.mark.slow
def test_violations_unrelated_to_load_are_not_claimed_as_fixed():
    world = past(days=0.5, ran=3, peak=9.0)
    for minute in range(0, 720, 20):
        world.columns["ttft"][minute] = 9.0
    verdict = run_backtest(policy(minReplicas=6), world)
    ran, ours = verdict.runs["ran"], verdict.runs["policy"]
    assert ran.minutes_over == 36
    assert ours.minutes_over == 36
    assert Doubt.UNEXPLAINED_VIOLATIONS in verdict.doubts
    figures = build_report(verdict)
    assert figures.direction(figures.runs["policy"]) is Direction.UNCERTAIN


@pytest.mark.slow
def test_unrelated_violations_are_not_claimed_as_fixed_when_saturation_also_occurred():
    world, nights = past(days=0.7), range(20, 300, 20)
    for minute in nights:
        world.columns["ttft"][minute] = 9.0
    verdict = run_backtest(policy(), world)
    assert verdict.capacity.reached
    assert all(verdict.runs["policy"].over[minute] == 1.0 for minute in nights)


def test_slo_violations_are_monotonic_in_the_replica_count():
    capacity = Capacity(10.0, reached=True, spread=0.04, observed_replicas=4.0)
    one, two, four, nine = (breach_probabilities(capacity, [9.0 * count], [count])[0] for count in (1.0, 2.0, 4.0, 9.0))
    assert one == pytest.approx(0.5)
    assert one > two > four == pytest.approx(nine)
    assert fit_capacity(build_timeline(past(ran=5), SLO)).observed_replicas == 5


def test_per_replica_load_of_a_large_fleet_is_not_assumed_for_a_small_one():
    capacity = fit_capacity(build_timeline(past(peak=12.0, ran=6), SLO))
    one, two, six, nine = (
        breach_probabilities(capacity, [capacity.rps_at_half_breach * count], [count])[0]
        for count in (1.0, 2.0, 6.0, 9.0)
    )
    assert (capacity.reached, one, two, six, nine) == (False, None, None, 0.0, 0.0)


@pytest.mark.parametrize(
    ("inside", "share"),
    [
        pytest.param(30.0, 0.70, id="few requests at a time"),
        pytest.param(3000.0, 0.96, id="many"),
        pytest.param(nan, 0.87, id="not counted"),
    ],
)
def test_single_replica_needs_more_headroom_at_lower_concurrency(inside, share):
    world = past(peak=12.0, ran=6)
    world.columns[Column.IN_FLIGHT][:] = [inside] * 2880
    capacity = fit_capacity(build_timeline(world, SLO))
    assert capacity.proven_rps(1.0) / capacity.rps_at_half_breach == pytest.approx(share, abs=0.01)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["policy", "fixed"])
def test_no_scaler_saves_replicas_by_exceeding_proven_capacity(name):
    verdict = run_backtest(policy(minReplicas=1), past(days=0.6, ran=16, peak=12.0))
    run, load, capacity = verdict.runs[name], verdict.history.load, verdict.capacity
    assert min(run.replicas) < 8
    assert "assumed in a fleet of" in one_line(build_report(verdict))
    assert all(
        count * capacity.proven_rps(count) >= came
        for count, came in zip(run.replicas[1:], load, strict=False)
        if count < 12
    )


@pytest.mark.slow
def test_the_range_is_wider_where_the_result_is_sensitive_to_the_capacity_estimate():
    near_limit, with_room = (
        build_report(run_backtest(policy(minReplicas=least), past(days=0.7))).runs["policy"].violation_minutes
        for least in (1, 12)
    )
    assert near_limit.high - near_limit.value > with_room.high - with_room.value + 10


def test_completions_after_a_long_queue_are_not_counted_as_arrivals_then():
    """4 requests/s come all the time. The servers answer 16/s while they have a queue, and of what they had begun."""
    world = past(days=0.1, tokens=lambda _: (nan, nan))
    world.columns["rate"][:] = [16.0 if 50 < minute <= 61 else 10.0 if minute == 62 else 4.0 for minute in range(144)]
    world.columns["waiting"][:] = [720.0 * (60 - minute) if 50 <= minute < 60 else 0.0 for minute in range(144)]
    assert build_timeline(world, SLO).load[52:70] == pytest.approx([4.0] * 18)


def test_load_is_counted_in_tokens_where_the_server_counts_them():
    # On the second day requests are twice as large: by requests, the limit would lie at two loads at once.
    world = past(tokens=lambda minute: (340.0, 200.0) if minute < 1440 else (680.0, 400.0), peak=18.0)
    history = build_timeline(world, SLO)
    trust = score_on_holdout(history)
    assert history.tokens
    assert trust.right >= 0.95 * trust.minutes


def test_warm_up_time_is_measured_from_history():
    world = past(ran=lambda minute: 3 + minute // 100 % 3)
    for minute in range(2880):
        if minute >= 4:
            world.columns["serving"][minute] = min(world.columns["running"][minute - 4 : minute + 1])
    assert warm_up_seconds(build_timeline(world, SLO)) == 240.0
    assert warm_up_seconds(build_timeline(past(), SLO)) is None


@pytest.mark.slow
def test_a_policy_saves_at_night_and_keeps_the_slo():
    verdict = run_backtest(policy(), past(days=0.6, ran=8, peak=24.0))
    ran, ours = verdict.runs["ran"], verdict.runs["policy"]
    assert ours.hours < 0.9 * ran.hours
    assert ours.minutes_over <= 10
    assert min(ours.replicas) <= 5


@pytest.mark.slow
def test_no_claim_is_made_outside_the_observed_load_range():
    verdict = run_backtest(policy(), past(days=0.6, ran=8, peak=12.0))
    ours, most = verdict.runs["policy"], verdict.capacity.per_second
    each = [load / count for load, count in zip(verdict.history.load, ours.replicas, strict=True)]
    assert all(over is None for load, over in zip(each, ours.over, strict=True) if load > 1.05 * most)
    known = [load if over is not None else 0.0 for load, over in zip(each, ours.over, strict=True)]
    assert max(sum(known[n : n + 10]) / 10 for n in range(len(known) - 10)) <= 1.01 * most, "a mean, as it was learned"
    assert verdict.runs["policy"].minutes_over == 0


@pytest.mark.parametrize(
    ("column", "words"),
    [
        pytest.param("rate", "no request rates", id="no rates"),
        pytest.param("ttft", "the SLO cannot be evaluated", id="no response times"),
    ],
)
def test_insufficient_history_is_rejected(column, words):
    world = past(days=0.1)
    world.columns[column][:] = [float("nan")] * 144
    with pytest.raises(ValueError, match=words):
        run_backtest(policy(), world)


def test_mean_latency_is_not_treated_as_a_tail_quantile():
    given, world = policy(), past(days=0.2)
    slo = Slo.model_validate({"latency": "2s"})
    world.columns["latency"][:] = world.columns["ttft"]
    verdict = run_backtest(given.model_copy(update={"spec": given.spec.model_copy(update={"slo": slo})}), world)
    assert "SLO: mean latency <= 2s" in one_line(build_report(verdict))
    assert "more requests may miss the target" in verdict.notes[0]


@pytest.mark.slow
def test_gaps_are_reported_and_long_ones_add_no_cost():
    verdict = run_backtest(policy(), past(days=0.5, gap=range(300, 600)))
    assert verdict.covered == pytest.approx(420 / 720)
    assert verdict.runs["ran"].hours == pytest.approx(6 * (420 + 10) / 60, rel=0.002)
    assert verdict.runs["ran"].minutes_unknown == 300
    assert any("have no data" in note for note in verdict.notes)


def test_history_is_sliced_by_time():
    world = past(days=0.1)
    part = world.between(BEGINS + 600, BEGINS + 1200)
    assert (part.begins, part.ends, part.minutes) == (BEGINS + 600, BEGINS + 1200, 11)
    assert world.between(0, 1 << 40).minutes == world.minutes


def hpa(*metrics, low=2, targets=(), scaler=HPA, **more):
    spec = HpaSpec("Deployment", "llm", low, 12, tuple(ResourceTarget("cpu", percent) for percent in targets))
    return HpaView(spec, name="llm", scaler=scaler, metrics=metrics, current_replicas=low, desired_replicas=low, **more)


def test_the_best_fixed_target_is_chosen_on_the_first_half():
    history = build_timeline(past(days=1.0, ran=8), SLO)
    capacity, ours = Capacity(3.5, reached=True), Run(history.actual_replicas, (False,) * 1440)
    target, run = best_fixed_target(history, capacity, 180.0, (1, 12), ours)
    assert run.part(0, 720).minutes_over == 0
    assert run.hours < ours.hours
    assert target < 3.5


def test_last_week_is_the_forecast_from_the_second_week_on():
    history, capacity = build_timeline(past(days=7.5, ran=8), SLO), Capacity(3.5, reached=True)
    run, week = simulate_last_week(history, capacity, 180.0, (1, 12)), 7 * 1440
    assert run.replicas[1:week] == history.actual_replicas[1:week]
    assert run.part(week, len(history)).hours < history.actual_replicas[0] * 12
    assert simulate_last_week(history.part(0, week), capacity, 180.0, (1, 12)) is None


CPU = {"type": "Resource", "resource": {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 70}}}


def keda(query, threshold="10", **more):
    return {
        "type": "prometheus",
        "metadata": {"serverAddress": "http://p", "query": query, "threshold": threshold},
        **more,
    }


def adapted(kind, name, **target):
    return {"type": kind, kind.lower(): {"metric": {"name": name}, "target": target}}


@pytest.mark.slow(except_for=["KEDA, both"])
@pytest.mark.parametrize(
    "metric",
    [
        pytest.param(keda('sum(vllm:num_requests_running{namespace="models"})'), id="KEDA, what runs"),
        pytest.param(keda("sum(vllm:num_requests_running) + sum(vllm:num_requests_waiting)"), id="KEDA, both"),
        pytest.param(keda("sum(avg_over_time(vllm:num_requests_running[1m])) or vector(0)"), id="KEDA, smoothed"),
        pytest.param(keda("avg(vllm:num_requests_running{})", metricType="Value"), id="KEDA, the mean"),
        pytest.param(keda('sum(rate(vllm:request_success_total{job="a"}[2m]))', "2"), id="KEDA, requests/s"),
        pytest.param(adapted("Pods", "vllm_num_requests_running", averageValue="10"), id="HPA, Pods"),
        pytest.param(adapted("External", "vllm:num_requests_running", averageValue="10000m"), id="HPA, External"),
    ],
)
def test_common_llm_autoscaler_metrics_are_simulated(metric):
    """Each of them lets ten run in a replica, or two come a second: so each needs half of the load in replicas."""
    world = past(days=0.125, cycle_minutes=360, ran=5, peak=16.0)
    world.columns["waiting"][:] = [0.0] * world.minutes
    run = run_backtest(policy(), world, hpa(metric)).runs["hpa"]
    needed = [max(load / 2.0, 2.0) for load in world.columns["rate"]]
    assert run.part(60, world.minutes).hours == pytest.approx(sum(needed[60:]) / 60.0, rel=0.2)


@pytest.mark.slow(except_for=["no queue in the history"])
@pytest.mark.parametrize(
    ("found", "words"),
    [
        pytest.param(hpa(CPU, targets=(70,)), "HPA llm also scales by CPU", id="no CPU figures"),
        pytest.param(hpa(adapted("Pods", "gpu_power", averageValue="3")), "by gpu_power", id="a metric of one's own"),
        pytest.param(
            hpa({"type": "cron", "metadata": {"start": "0 8 * * *"}}, scaler=SCALED_OBJECT),
            "ScaledObject llm also scales by cron",
            id="KEDA's cron",
        ),
        pytest.param(
            hpa(keda("max(vllm:gpu_cache_usage_perc)"), scaler=SCALED_OBJECT),
            "prometheus (max(vllm",
            id="KEDA, another query",
        ),
        pytest.param(
            hpa(keda("sum(vllm:num_requests_running) / 3")), "num_requests_running) / 3)", id="KEDA, with sums"
        ),
        pytest.param(hpa(keda("sum(vllm:num_requests_waiting)")), "by waiting requests", id="no queue in the history"),
    ],
)
def test_unsimulated_hpa_metrics_are_reported(found, words):
    verdict = run_backtest(policy(), past(days=0.1, ran=8), found)
    assert "hpa" not in verdict.runs
    assert any(words in note and "cannot be simulated" in note for note in verdict.notes), verdict.notes


def test_simulated_hpa_keeps_its_behavior():
    world = past(days=0.1, ran=8, peak=24.0)
    world.columns["cpuUsed"][:] = [load / 8 / 3.5 for load in world.columns["rate"]]
    slow = {"scaleDown": {"selectPolicy": "Disabled"}}
    quick, kept = (run_backtest(policy(), world, hpa(CPU, targets=(70,), behavior=b)).runs["hpa"] for b in (None, slow))
    assert min(quick.replicas) < 8 <= min(kept.replicas)


def refusing(world, serves=3.5):
    """Its replicas answer quickly under any load: what is too much for them, they refuse."""
    columns = world.columns
    for minute, rate in enumerate(columns["rate"]):
        served = min(rate, serves * columns["serving"][minute])
        columns["failed"][minute], columns["ttft"][minute] = rate - served, 0.5
        for tokens in ("promptTokens", "answerTokens"):
            columns[tokens][minute] *= served / rate
    return world


@pytest.mark.slow
def test_rejected_requests_count_as_slo_violations_and_as_load():
    verdict = run_backtest(policy(), refusing(past(days=1.0, peak=36.0)))
    assert verdict.capacity.reached
    assert verdict.capacity.per_second == pytest.approx(3.5, rel=0.1)
    assert max(verdict.history.load) > 36.0
    over = verdict.runs["ran"].minutes_over
    assert over == sum(load > 6 * 3.5 / 0.95 for load in verdict.history.load) > 400
    assert f"failed requests above the SLO's limit in {over} minutes" in one_line(build_report(verdict))


@pytest.mark.parametrize("missing", [("promptTokens",), ("answerTokens",), ("promptTokens", "answerTokens")], ids=str)
def test_partial_token_metrics_do_not_change_the_load(missing):
    world = past(days=0.5)
    for column in missing:
        world.columns[column][:500] = [nan] * 500
    found = build_timeline(world, SLO)
    assert found.load == pytest.approx(world.columns["rate"])
    assert found.per_request == pytest.approx((340.0, 200.0))


@pytest.mark.parametrize(
    ("without", "pace", "over"),
    [
        pytest.param(range(100, 105), 0.05, [False] * 5, id="a few minutes without a first token"),
        pytest.param(range(100, 300), 0.05, [False] * 10 + [None] * 190, id="hours: the other part cannot tell"),
        pytest.param(range(100, 300), 0.5, [True] * 200, id="unless it breaks the SLO by itself"),
    ],
)
def test_slo_component_without_data_does_not_count_as_met(without, pace, over):
    world = past(days=0.25, peak=12.0)
    world.columns["pace"][:] = [pace] * world.minutes
    for minute in without:
        world.columns["ttft"][minute] = nan
    found = build_timeline(world, Slo(ttft="2s", itl="100ms")).over
    assert [None if isnan(found[minute]) else found[minute] > 1.0 for minute in without] == over


def test_slo_component_that_never_had_data_is_reported():
    given = policy()
    given = given.model_copy(update={"spec": given.spec.model_copy(update={"slo": Slo(ttft="2s", itl="100ms")})})
    notes = run_backtest(given, past(days=0.25)).notes
    assert "the history has no data for `slo.itl`, so the SLO is evaluated without it" in notes


@pytest.mark.parametrize(
    ("inside", "known"), [pytest.param(0.0, True, id="idle"), pytest.param(300.0, False, id="it hangs")]
)
def test_a_minute_in_which_nothing_finished_keeps_the_slo_only_without_requests(inside, known):
    world = past(days=0.1)
    world.columns["rate"][50], world.columns["ttft"][50], world.columns["inFlight"][50] = 0.0, nan, inside
    assert (build_timeline(world, SLO).over[50] == 0.0) is known
