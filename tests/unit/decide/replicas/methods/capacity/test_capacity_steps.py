"""One update of a replica's capacity, at the thresholds of its rules. `test_replica_capacity.py` runs whole fleets.

A replica has served 100 for a long time. It starts in 200 s, and a change takes 100 s to show, so a recovery from an
overload takes 300 s. The update comes at time 1000, 20 s after the last one.
"""

from dataclasses import replace

import pytest
from support.decide.tables import assert_fields, observation, table

from trimtab_controller.decide.replicas.methods.capacity.replica_capacity import (
    is_far_above_earlier_load,
    learn_capacity,
    planned_work,
)
from trimtab_controller.model.capacity_state import CapacityState, Trial, TrialPhase

STATE = CapacityState(at=980, capacity=100, sustained=100)
TRIAL = Trial(10, 10, replicas=4, overload=100, baseline=100, lowest_baseline=60, target=70, response_seconds=8)
FAILED = replace(TRIAL, phase=TrialPhase.FAILED)


def learn(state_fields, *, warm_up=200, **observed_fields):
    return learn_capacity(replace(STATE, **state_fields), observation(**observed_fields), warm_up)


@table(
    ("state", "observed", "capacity"),
    {
        "far from saturation": ({}, {}, 157),
        "latency at 60 % of the SLO": ({}, {"slo_ratio": 0.6}, 157),
        "latency at 80 %": ({}, {"slo_ratio": 0.8}, 128.5),
        "latency at the SLO": ({"capacity": 50}, {"slo_ratio": 1}, 100),
        "7 % of the servers queue": ({}, {"queued_share": 0.07}, 128.5),
        "14 % of them": ({}, {"queued_share": 0.14}, 119),
        "a quarter of the allowed errors": ({}, {"error_ratio": 0.25}, 128.5),
        "all of them": ({"capacity": 50}, {"error_ratio": 1}, 100),
        "fewer errors than usual": ({}, {"error_ratio": -1}, 157),
        "no token counts, and a quick recovery": ({}, {"counts_tokens": False, "warm_up": 20}, 157),
        "no token counts, and a recovery of 675 s": ({}, {"counts_tokens": False, "warm_up": 575}, 138),
        "token counts, and that recovery": ({}, {"warm_up": 575}, 157),
        "a rise counts with its share of a warm-up": ({}, {"throughput": 150}, 105 * 1.57),
        "in full once it has lasted as long": ({"at": 700}, {"throughput": 150}, 150 * 1.57),
        "a start takes a second at least": ({"at": 999.5}, {"throughput": 150, "warm_up": 0}, 125 * 1.57),
        "what is served now is possible": ({}, {"throughput": 300}, 300),
        "a fall counts at once": ({}, {"throughput": 80}, 80 * 1.57),
        "a load that was served before corrects nothing": ({"capacity": 400, "highest_served": 100}, {}, 400),
        "a higher load does": ({"capacity": 400, "highest_served": 99}, {}, 157),
        "a backlog is draining": ({}, {"has_backlog": True}, 100),
        "an overload has just ended": ({"violated_at": 980}, {}, 100),
        "an overload ended one lag ago": ({"violated_at": 900}, {}, 100),
        "it ended earlier": ({"violated_at": 899}, {}, 157),
    },
)
def test_the_capacity_is_probed_upwards_as_far_as_the_headroom_allows(state, observed, capacity):
    assert learn(state, **observed).capacity == pytest.approx(capacity)


@table(
    ("ceiling", "seconds", "capacity"),
    {
        "1 % after five recoveries": (100, 1500, 101),
        "25 % after 25 recoveries": (100, 7500, 125),
        "twice as high after 50": (60, 15_000, 120),
        "never beyond one probe": (100, 15_000, 157),
        "nine tenths of a load that lasts": (50, 1500, 90),
    },
)
def test_the_ceiling_of_an_overload_rises_slowly_and_then_faster(ceiling, seconds, capacity):
    state = learn({"capacity": 50, "ceiling": ceiling, "violated_at": 10}, at=10 + seconds)
    assert state.capacity == pytest.approx(capacity)


@table(
    ("state", "observed", "capacity", "trial_bound"),
    {
        "a tenth less": ({}, {}, 90, 60),
        "than the peak within one lag": ({"recent": ((950, 200),)}, {}, 180, 120),
        "an older peak does not count": ({"recent": ((850, 200),)}, {}, 90, 60),
        "a slow recovery without token counts": ({}, {"counts_tokens": False, "warm_up": 1100}, 80, 60),
        "at most two fifths less": ({}, {"counts_tokens": False, "warm_up": 10_000}, 60, 60),
    },
)
def test_a_standing_queue_sets_the_capacity_below_the_throughput(state, observed, capacity, trial_bound):
    after = learn(state | {"trial": TRIAL}, has_standing_queue=True, **observed)
    assert_fields(after, {"capacity": capacity, "ceiling": capacity, "trial_bound": trial_bound, "violated_at": 1000})
    assert after.trial is None


@table(
    ("state", "observed", "starts_trial"),
    {
        "latency above the SLO": ({}, {"slo_ratio": 1.01}, True),
        "latency at the SLO": ({}, {"slo_ratio": 1}, False),
        "errors above the SLO": ({}, {"error_ratio": 1.01}, True),
        "errors at the SLO": ({}, {"error_ratio": 1}, False),
        "errors within one probe of the capacity": ({"capacity": 156}, {"error_ratio": 2}, True),
        "errors at a lower load": ({"capacity": 158}, {"error_ratio": 2}, False),
    },
)
def test_a_violation_or_refusals_near_the_capacity_start_a_trial(state, observed, starts_trial):
    assert (learn(state, **observed).trial is not None) is starts_trial


@table(
    ("violated_at", "fast_at", "is_repeated"),
    {
        "fast again within the hour": (6401, 7000, True),
        "the violation is an hour old": (6400, 7000, False),
        "it is older": (5000, 7000, False),
        "not fast since": (7000, 7000, False),
        "fast only before": (7000, 6900, False),
        "never fast": (7000, None, False),
        "no earlier violation": (None, 7000, False),
    },
)
def test_a_violation_that_returns_after_a_recovery_keeps_the_last_bound(violated_at, fast_at, is_repeated):
    state = learn({"violated_at": violated_at, "fast_at": fast_at, "trial_bound": 200}, at=10_000, slo_ratio=2)
    assert state.trial.baseline == (200 if is_repeated else 100)


@table(
    ("observed", "target"),
    {
        "only just within the SLO": ({"slo_ratio": 0.91, "throughput": 60}, 70),
        "at a load above the target": ({"slo_ratio": 0.91, "throughput": 80}, 80),
        "for almost an hour": ({"slo_ratio": 0.91, "throughput": 60, "at": 3609}, 70),
        "for an hour": ({"slo_ratio": 0.91, "at": 3610}, None),
        "for longer": ({"slo_ratio": 0.91, "at": 5000}, None),
        "a tenth below the SLO": ({"slo_ratio": 0.9}, None),
    },
)
def test_a_trial_lasts_until_the_slo_is_met_clearly_or_for_an_hour(observed, target):
    trial = learn({"trial": TRIAL}, **observed).trial
    assert (trial and trial.target) == target


@table(
    ("state", "throughput", "expected"),
    {
        "the target": ({}, 50, {"capacity": 70, "ceiling": 90, "highest_served": 90}),
        "what is served, before the back-off": ({}, 72, {"capacity": 80}),
        "nine tenths of the overload at most": ({}, 95, {"capacity": 90}),
        "or a target above that": ({"trial": replace(TRIAL, target=95)}, 50, {"capacity": 95, "ceiling": 95}),
        "not above the earlier estimate": ({"capacity": 65}, 50, {"capacity": 65, "highest_served": 65}),
        "it passed far below the capacity": ({"capacity": 170}, 91, {"capacity": 170, "ceiling": None}),
        "it passed at three fifths of it": ({"capacity": 100 / 0.6}, 91, {"ceiling": None}),
        "it passed closer to it": ({"capacity": 160}, 91, {"capacity": 90}),
        "it passed with a tenth less load": ({"capacity": 170}, 90, {"capacity": 90}),
        "replicas did not help": ({"trial": FAILED}, 50, {"capacity": 100, "ceiling": None}),
        "some of them helped": ({"trial": replace(FAILED, has_helped=True)}, 50, {"capacity": 70}),
    },
)
def test_a_trial_that_ends_sets_the_capacity_only_if_load_caused_the_violation(state, throughput, expected):
    after = learn({"trial": TRIAL} | state, throughput=throughput)
    assert_fields(after, expected | {"trial": None, "violated_at": 1000, "trial_bound": 60})


@table(
    ("trial", "work"),
    {
        "no trial": (None, 100),
        "a trial": (TRIAL, 70),
        "a target above the capacity": (replace(TRIAL, target=120), 100),
        "a failed trial": (FAILED, 100),
        "one that helped before it failed": (replace(FAILED, has_helped=True), 90),
    },
)
def test_a_replica_is_planned_with_less_work_while_a_trial_may_help(trial, work):
    assert planned_work(replace(STATE, trial=trial)) == pytest.approx(work)


@table(
    ("state", "seconds", "expected"),
    {
        "within a tenth of the fastest": ({}, 10, {"capacity": 80, "fast_at": 1000}),
        "slower": ({}, 10.1, {"capacity": 70, "fast_at": None}),
        "not above the ceiling": ({"highest_served": 95}, 10, {"capacity": 90}),
        "a tenth of an hour moves the fastest by a tenth": ({"at": 640}, 19, {"fastest_seconds": 10}),
        "a faster response replaces it": ({}, 5, {"fastest_seconds": 5}),
        "the first response sets it": ({"fastest_seconds": 0}, 19, {"fastest_seconds": 19}),
    },
)
def test_the_earlier_load_returns_once_responses_are_as_fast_as_before_a_trial(state, seconds, expected):
    after_trial = {"capacity": 70, "ceiling": 90, "highest_served": 80, "violated_at": 500, "fastest_seconds": 9}
    assert_fields(learn(after_trial | state, throughput=10, response_seconds=seconds), expected)


@table(
    ("state", "observed", "expected"),
    {
        "less than half as full": ({}, {"in_flight": 4.9}, {"ceiling": None}),
        "half as full": ({"at": 1000}, {"in_flight": 5}, {"ceiling": 100}),
        "a lower load explains it": ({}, {"in_flight": 4.1, "throughput": 80}, {"ceiling": 100}),
        "it explains only a part": ({}, {"in_flight": 3.9, "throughput": 80}, {"ceiling": None}),
        "a higher load is not scaled down": ({}, {"in_flight": 6, "throughput": 200}, {"ceiling": 100}),
        "within one probe of the capacity": ({}, {"in_flight": 1, "throughput": 64}, {"ceiling": None}),
        "too far below it to tell": ({}, {"in_flight": 1, "throughput": 63}, {"ceiling": 100}),
        "unknown": ({}, {"in_flight": 0}, {"ceiling": 100, "usual_in_flight": 10}),
        "the usual batch follows within an hour": ({"at": 640}, {"in_flight": 8}, {"usual_in_flight": 9.8}),
        "but not a jump": ({"at": 640, "usual_in_flight": 9}, {"in_flight": 50}, {"usual_in_flight": 9.1}),
        "the first batch sets it": ({"usual_in_flight": 0}, {"in_flight": 8}, {"usual_in_flight": 8}),
    },
)
def test_a_ceiling_is_dropped_once_replicas_are_half_empty_at_their_capacity(state, observed, expected):
    assert_fields(learn({"ceiling": 100, "highest_served": 100, "usual_in_flight": 10} | state, **observed), expected)


@table(
    ("before", "serving", "expected"),
    {
        "the same": ("a", "a", {"capacity": 400, "ceiling": 400, "revision": "a"}),
        "a rollout": ("a", None, {"capacity": 400, "ceiling": 400, "revision": "a"}),
        "the first that is known": (None, "b", {"capacity": 400, "ceiling": 400, "revision": "b"}),
        "another": ("a", "b", {"capacity": 157, "ceiling": None, "revision": "b"}),
    },
)
def test_a_new_revision_is_trusted_with_one_probe_above_its_load(before, serving, expected):
    state = {"capacity": 400, "ceiling": 400, "revision": before}
    assert_fields(learn(state, revision=serving, has_backlog=True), expected)


@pytest.mark.parametrize(("throughput", "is_far_above"), [(156, False), (158, True)])
def test_a_load_is_far_above_the_earlier_one_beyond_one_probe(throughput, is_far_above):
    assert is_far_above_earlier_load(replace(STATE, recent=((970, throughput), (980, 50)))) is is_far_above


@table(
    ("state", "observed", "capacity"),
    {
        "a busy cache is planned to be three quarters full": ({}, {"cache_usage": 0.9}, 75 / 0.9),
        "one that was busy is trusted with three fifths": ({}, {}, 200),
        "but not with more than 2.5 times the load": ({}, {"cache_usage": 0.1}, 250),
        "a higher estimate stays": ({"capacity": 220}, {}, 220),
        "the cache was never busy": ({"cache_full_at": None}, {}, 157),
        "the overload came within a recovery of that": ({"violated_at": 400}, {}, 200),
        "it came later": ({"violated_at": 401}, {}, 157),
        "it ended one recovery ago": ({"cache_full_at": 650, "violated_at": 700}, {}, 157),
        "it ended earlier": ({"cache_full_at": 650, "violated_at": 699}, {}, 200),
        "the latency is a tenth below the SLO": ({}, {"slo_ratio": 0.9}, 114.25),
        "it is closer to it": ({}, {"slo_ratio": 1}, 100),
        "requests wait": ({}, {"has_backlog": True}, 100),
    },
)
def test_the_capacity_of_a_decode_server_follows_its_kv_cache(state, observed, capacity):
    after = learn({"cache_full_at": 100, "highest_served": 100} | state, **{"cache_usage": 0.3} | observed)
    assert after.capacity == pytest.approx(capacity)


@pytest.mark.parametrize(("usage", "full_at"), [(0.59, None), (0.6, None), (0.61, 1000)])
def test_a_cache_is_busy_above_three_fifths(usage, full_at):
    assert learn({}, cache_usage=usage).cache_full_at == full_at
