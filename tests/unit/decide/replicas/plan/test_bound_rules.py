"""How the HPA's bounds and targets move, at the thresholds of each rule.

minReplicas may be 2 to 12, and maxReplicas 10 to 20. A step is 3 replicas: every 30 s upwards, and 300 s downwards.
"""

from dataclasses import astuple, replace

import pytest
from support.decide.decide_world import hpa, scale
from support.decide.rule_world import fleet, server, web_policy
from support.decide.tables import assert_fields, code_of, service, table, with_load

from trimtab_controller.decide.proposal import Move
from trimtab_controller.decide.replicas import learning
from trimtab_controller.decide.replicas.measure.warmup import PendingReplicas, pending_replicas
from trimtab_controller.decide.replicas.methods.capacity.unused_replicas import limit_to_running
from trimtab_controller.decide.replicas.plan import bounds, guards, hpa_plan, protection
from trimtab_controller.decide.replicas.plan.concurrency_target import propose_requests_target
from trimtab_controller.decide.replicas.plan.cpu_target import propose_cpu_target, record_cpu_evidence
from trimtab_controller.decide.replicas.plan.guards import MAX, MIN, GuardContext
from trimtab_controller.decide.replicas.size import schedule
from trimtab_controller.decide.replicas.size.floor import Floor
from trimtab_controller.hpa_documents.triggers import REQUESTS
from trimtab_controller.model.capacity_state import ArrivalsState, Reserve
from trimtab_controller.model.hpa_state import CpuTargetState
from trimtab_controller.model.plan import Plan
from trimtab_controller.model.reason import Code
from trimtab_controller.model.replicas_state import RecentDemandState, ReplicasState
from trimtab_controller.model.snapshot import ResourceTarget

SCALING = {"minReplicas": {"from": 2, "to": 12}, "maxReplicas": {"from": 10, "to": 20}, "steps": {"replicas": 3}}
POLICY = web_policy(SCALING)
RULES = POLICY.spec.scaling
WHY = Code.UnderTraffic()
CALM = bounds.ScalingSignals(
    pressure=None,
    unhelpful=None,
    pending=PendingReplicas(),
    floor=None,
    stabilized_replicas=0,
    floor_covers_demand=False,
    missing="",
    stabilization_reason=None,
    calm_seconds=300,
    min_replicas_for_load=0,
)
DAY = 86_400


def floor(replicas):
    return Floor(replicas, WHY)


def context(running=8, **state):
    return GuardContext(RULES, 1000, ReplicasState(**state), requested_replicas=running, running_replicas=running)


@table(
    ("current", "signals", "after", "held"),
    {
        "below the range": (1, {}, 2, None),
        "above it": (13, {}, 12, None),
        "up to the floor": (8, {"floor": floor(9)}, 9, None),
        "up to the ceiling": (8, {"floor": floor(30)}, 12, None),
        "at the ceiling": (12, {"floor": floor(30)}, 12, Code.AtMaxReplicas),
        "at a floor that is the ceiling": (12, {"floor": floor(12)}, 12, None),
        "a step under pressure": (8, {"pressure": WHY}, 11, None),
        "none if the floor covers it": (8, {"pressure": WHY, "floor": floor(9), "floor_covers_demand": True}, 9, None),
        "less than a step is starting": (8, {"pressure": WHY, "pending": PendingReplicas(2)}, 11, None),
        "a step is starting": (8, {"pressure": WHY, "pending": PendingReplicas(3)}, 8, Code.ReplicasComing),
        "more are": (8, {"pressure": WHY, "pending": PendingReplicas(4)}, 8, Code.ReplicasComing),
        "a step down": (8, {}, 5, None),
        "not calm for long enough": (8, {"calm_seconds": 299}, 8, Code.Cooldown),
        "down to the recent peak": (8, {"stabilized_replicas": 7}, 7, None),
        "down to the load": (8, {"min_replicas_for_load": 6}, 6, None),
        "an unknown load": (8, {"min_replicas_for_load": None}, 8, Code.MissingData),
        "down to the useful caches": (8, {"scale_in_floor": floor(7)}, 7, None),
        "caches raise nothing": (8, {"scale_in_floor": floor(11)}, 8, Code.UnderTraffic),
    },
)
def test_the_minimum_rises_with_the_need_and_falls_in_steps_when_calm(current, signals, after, held):
    move = bounds.propose_min_replicas(RULES, current, replace(CALM, **signals))
    assert (move.after, code_of(move.held)) == (after, held)


def test_a_bound_outside_its_range_is_not_explained_by_the_name_of_the_other_bound():
    low_maximum = bounds.propose_max_replicas(RULES, 9, CALM, running=8, is_limiting=False)
    high_minimum = bounds.propose_min_replicas(RULES, 13, CALM)
    assert str(low_maximum.reason) == "the policy allows no value below 10"
    assert str(high_minimum.reason) == "the policy allows no value above 12"


def test_a_minimum_that_waits_for_calm_says_how_much_longer():
    assert bounds.propose_min_replicas(RULES, 8, replace(CALM, calm_seconds=70)).held.values == {"seconds": 230}


@table(
    ("current", "signals", "arguments", "after"),
    {
        "up to the floor": (10, {"floor": floor(11)}, {}, 11),
        "only as far as the minimum can follow": (10, {"floor": floor(30)}, {}, 12),
        "pressure at the maximum": (15, {"pressure": WHY}, {"running": 15}, 18),
        "pressure above it": (15, {"pressure": WHY}, {"running": 16}, 18),
        "pressure below it": (15, {"pressure": WHY, "calm_seconds": 0}, {"running": 14}, 15),
        "the HPA says that it is limited": (15, {"pressure": WHY}, {"is_limiting": True}, 18),
        "its metrics ask for more": (15, {}, {"running": 15, "hpa_wants_more": WHY}, 18),
        "and more run": (15, {}, {"running": 16, "hpa_wants_more": WHY}, 18),
        "but fewer run": (15, {"calm_seconds": 0}, {"running": 14, "hpa_wants_more": WHY}, 15),
        "a step down": (15, {}, {}, 12),
        "not calm for long enough": (15, {"calm_seconds": 299}, {}, 15),
        "down to what runs": (15, {}, {"running": 14}, 14),
        "down to the recent peak": (13, {"stabilized_replicas": 11}, {}, 11),
        "not while it limits": (15, {}, {"is_limiting": True}, 15),
    },
)
def test_the_maximum_rises_while_it_blocks_and_falls_in_steps_when_calm(current, signals, arguments, after):
    arguments = {"running": 8, "is_limiting": False} | arguments
    assert bounds.propose_max_replicas(RULES, current, replace(CALM, **signals), **arguments).after == after


@table(
    ("move", "state", "seconds"),
    {
        "a first raise": (Move(MIN, 8, 9), {}, None),
        "a raise soon after a change": (Move(MIN, 8, 9), {"min_changed_at": 971}, 1),
        "a raise 30 s after it": (Move(MIN, 8, 9), {"min_changed_at": 970}, None),
        "a change of the other bound": (Move(MAX, 15, 16), {"min_changed_at": 999}, None),
        "a lowering of an HPA that is new": (Move(MIN, 8, 7), {}, 300),
        "of one that was seen recently": (Move(MIN, 8, 7), {"hpa_seen_at": 710}, 10),
        "a lowering after a change": (Move(MAX, 15, 14), {"hpa_seen_at": 9, "max_changed_at": 720}, 20),
        "a lowering 300 s after it": (Move(MAX, 15, 14), {"hpa_seen_at": 9, "max_changed_at": 700}, None),
    },
)
def test_a_bound_waits_for_its_own_cooldown(move, state, seconds):
    held = guards.enforce_cooldown(move, context(**state)).held
    assert (held and held.values["seconds"]) == seconds


@table(
    ("signals", "running", "guard"),
    {
        "calm and idle": ({}, 1, (8, 2, 15, 2)),
        "the load": ({"min_replicas_for_load": 5}, 9, (8, 5, 15, 9)),
        "calm for longer": ({"min_replicas_for_load": 5, "calm_seconds": 900}, 9, (8, 5, 15, 9)),
        "not calm for long enough": ({"calm_seconds": 299}, 1, (8, 8, 15, 8)),
        "an unknown load": ({"min_replicas_for_load": None}, 1, (8, 8, 15, 8)),
        "useful caches": ({"scale_in_floor": floor(6)}, 1, (8, 6, 15, 6)),
        "a floor beyond the range": ({"floor": floor(30)}, 1, (8, 12, 15, 12)),
    },
)
def test_another_manager_may_lower_the_bounds_only_to_what_is_needed(signals, running, guard):
    assert astuple(protection.guard_for(8, 15, replace(CALM, **signals), context(running))) == guard


@table(
    ("current", "scheduled", "after"),
    {"down to the policy's": (8, 0, 2), "up to a schedule's": (2, 5, 5), "within the maximum": (2, 30, 10)},
)
def test_a_stopped_workload_gets_the_minimum_that_it_should_restart_with(current, scheduled, after):
    view = service([], POLICY, hpa=hpa(current, 10), scale=scale(0))
    plan = hpa_plan.reset_minimum_at_zero(Plan("p", 1000), view, RULES, view.hpa, scheduled_replicas=scheduled)
    assert (plan.hpa.after.min_replicas, plan.hpa.after.max_replicas) == (after, 10)


def requests_move(current, goal, *, in_flight=100, seconds_ago=9000, burst_factor=1, **scaling):
    rules = web_policy({"requests": {"between": [10, 200]}, "demand": None} | scaling)
    view = service(fleet(in_flight, 1.0), rules, hpa=hpa(targets=(ResourceTarget(REQUESTS, current),)))
    recent_demand = RecentDemandState(reserve=Reserve(burst_factor=burst_factor))
    state = ReplicasState(requests_moved_at=1000 - seconds_ago, recent_demand=recent_demand)
    return propose_requests_target(
        rules.spec.scaling, *with_load(view), state, in_flight_target=goal, warm_up_seconds=180
    )


@table(
    ("current", "goal", "arguments", "after"),
    {
        "within 5 %": (100, 104.9, {}, 100),
        "5 % higher": (100, 105, {}, 105),
        "a fifth more at most": (100, 190, {}, 120),
        "a fifth less at most": (100, 30, {}, 80),
        "replicas are near the target": (100, 85.5, {"in_flight": 90}, 85),
        "they are far below it": (100, 85.5, {"in_flight": 89}, 100),
        "room for bursts": (100, 135, {"burst_factor": 1.5}, 90),
        "which demand already provides": (100, 135, {"burst_factor": 1.5, "demand": {}}, 100),
        "the lowest allowed": (10, 3, {}, 10),
        "the highest allowed": (200, 900, {}, 200),
    },
)
def test_the_requests_target_approaches_its_goal_in_steps(current, goal, arguments, after):
    assert requests_move(current, goal, **arguments).after == after


@table(
    ("current", "goal", "scaling", "cooldown"),
    {
        "a lowering: a warm-up and a rate window": (100, 50, {}, 240),
        "a raise: an hour": (100, 150, {}, 3600),
        "a raise from the lowest allowed": (10, 150, {}, 3600),
        "a raise into the range": (9, 150, {}, 300),
        "a policy that lowers every minute": (100, 150, {"steps": {"lowerEvery": "60s"}}, 3600),
        "a hasty one": (100, 150, {"steps": {"lowerEvery": "59s"}}, 59),
    },
)
def test_the_requests_target_waits_longer_to_remove_replicas_than_to_add_them(current, goal, scaling, cooldown):
    assert requests_move(current, goal, seconds_ago=cooldown - 1, **scaling).held.values == {"seconds": 1}
    assert requests_move(current, goal, seconds_ago=cooldown, **scaling).held is None


@table(
    ("latency", "utilisation", "before", "expected"),
    {
        "headroom": (1.8, 70, {}, {"headroom_seconds": 2020, "violation_seconds": 99}),
        "no headroom costs twenty times as much": (2, 70, {}, {"headroom_seconds": 1600, "violation_seconds": 99}),
        "a violation": (2.1, 70, {}, {"headroom_seconds": 1600, "violation_seconds": 120}),
        "a tenth off the target": (1, 63, {}, {"headroom_seconds": 2020}),
        "further off": (1, 78, {}, {"headroom_seconds": 2000}),
        "a gap counts as a minute": (1, 70, {"at": 9}, {"headroom_seconds": 2060}),
        "still settling": (1, 70, {"moved_at": 701}, {"headroom_seconds": 2000}),
        "settled": (1, 70, {"moved_at": 700}, {"headroom_seconds": 2020}),
        "long settled": (1, 70, {"moved_at": 9}, {"headroom_seconds": 2020}),
        "a lowered target": (1, 70, {"percent": 71}, {"headroom_seconds": 0, "moved_at": 1000, "lowered_at": 1000}),
        "a raised target": (1, 70, {"percent": 69}, {"headroom_seconds": 0, "moved_at": 1000, "lowered_at": None}),
    },
)
def test_only_time_near_the_cpu_target_is_evidence(latency, utilisation, before, expected):
    view = service(fleet(100, latency), hpa=hpa(cpu_percent=utilisation))
    state = replace(CpuTargetState(70, at=980, headroom_seconds=2000, violation_seconds=100), **before)
    assert_fields(record_cpu_evidence(view, view.level, state, settle_seconds=300), expected)


@table(
    ("state", "after"),
    {
        "an hour of headroom": ({}, 71),
        "less": ({"headroom_seconds": 3599}, 70),
        "after the first day": ({"since": 29 * DAY}, 71),
        "within it": ({"since": 29 * DAY + 1}, 70),
        "a fifth of a day after a move": ({"moved_at": 30 * DAY - 17_280}, 71),
        "sooner after a move": ({"moved_at": 30 * DAY - 17_279}, 70),
        "a week after a lowering": ({"lowered_at": 23 * DAY}, 71),
        "sooner after a lowering": ({"lowered_at": 23 * DAY + 1}, 70),
        "long after both": ({"since": DAY, "moved_at": DAY, "lowered_at": DAY}, 71),
        "five minutes of violations": ({"violation_seconds": 300, "lowered_at": 29 * DAY}, 65),
        "fewer": ({"violation_seconds": 299, "lowered_at": 29 * DAY}, 70),
        "within a day of the last lowering": ({"violation_seconds": 300, "lowered_at": 29 * DAY + 1}, 70),
    },
)
def test_the_cpu_target_rises_slowly_and_falls_quickly(state, after):
    rules = web_policy({"cpu": {"between": [50, 90]}}).spec.scaling.cpu
    evidence = replace(CpuTargetState(70, headroom_seconds=3600), **state)
    assert propose_cpu_target(rules, evidence, 70, at=30 * DAY).after == after


@pytest.mark.parametrize(("moved_at", "headroom_seconds"), [(821, 0), (820, 15)])
def test_a_new_cpu_target_settles_for_a_warm_up_a_slow_start_a_window_and_two_ticks(moved_at, headroom_seconds):
    rules = web_policy(routing={})
    state = ReplicasState(cpu_target=CpuTargetState(70, at=985, moved_at=moved_at))
    after = learning.update_state(
        *with_load(service(rules=rules, hpa=hpa(cpu_percent=70))), rules.spec.scaling, state, None, warm_up_seconds=60
    )
    assert after.cpu_target.headroom_seconds == headroom_seconds


@pytest.mark.parametrize(("data_complete_at", "calm_since"), [(940, 500), (939, None)])
def test_missing_data_ends_a_calm_period_after_four_intervals(data_complete_at, calm_since):
    state = ReplicasState(calm_since=500, data_complete_at=data_complete_at)
    assert (
        learning.update_state(
            *with_load(service(instances_complete=False)), None, state, None, warm_up_seconds=60
        ).calm_since
        == calm_since
    )


@table(
    ("seconds_before", "replicas"),
    {
        "the window is open": (0, 20),
        "a warm-up and a tick before": (75, 20),
        "one step earlier": (76, 14),
        "until the next step": (120, 14),
        "two steps earlier": (121, 10),
        "three": (166, 7),
        "four, where steps have their least size": (211, 4),
        "the first step": (300, 1),
        "before it": (301, None),
    },
)
def test_a_schedule_ramps_up_in_the_policys_steps_rounded_to_ticks(seconds_before, replicas):
    window = {"name": "day", "from": "08:00", "to": "18:00", "timezone": "UTC", "minReplicas": 20}
    rules = web_policy({"schedules": [window], "steps": {"replicas": 3, "percent": 50, "every": "40s"}}).spec.scaling
    found = schedule.schedule_floor(rules, 8 * 3600 - seconds_before, interval_seconds=15, warm_up_seconds=60)
    assert (found and found.replicas) == replicas


@table(
    ("before", "expected"),
    {
        "nothing": ({}, {"min_changed_at": None, "max_changed_at": None, "requests_moved_at": 9, "hpa_seen_at": 9}),
        "the minimum, in the last tick": ({"hpa_min": 3}, {"min_changed_at": 985, "max_changed_at": None}),
        "the maximum, in the last tick": ({"hpa_max": 11}, {"min_changed_at": None, "max_changed_at": 985}),
        "a lower requests target": ({"requests_target": 60}, {"requests_target": 50, "requests_moved_at": 1000}),
        "a higher one": ({"requests_target": 40}, {"requests_target": 50, "requests_moved_at": 1000}),
        "the HPA is new": ({"hpa_min": None, "hpa_seen_at": None}, {"min_changed_at": None, "hpa_seen_at": 1000}),
    },
)
def test_a_cooldown_starts_when_the_hpa_is_seen_to_change(before, expected):
    state = ReplicasState(hpa_min=2, hpa_max=10, hpa_seen_at=9, requests_target=50, requests_moved_at=9)
    view = service(rules=POLICY, hpa=hpa(2, 10, targets=(ResourceTarget(REQUESTS, 50),)))
    assert_fields(
        learning.update_state(*with_load(view), RULES, replace(state, **before), None, warm_up_seconds=60), expected
    )


@pytest.mark.parametrize(("percent", "after"), [(49, 50), (50, 50), (90, 90), (91, 90)])
def test_a_cpu_target_outside_its_range_moves_to_the_nearest_end(percent, after):
    rules = web_policy({"cpu": {"between": [50, 90]}}).spec.scaling.cpu
    move = propose_cpu_target(rules, CpuTargetState(percent), percent, at=0)
    assert (move.after, code_of(move.reason)) == (after, None if after == percent else Code.OutOfRange)


def test_an_ordinary_write_does_not_override_another_manager():
    view = service(rules=POLICY, hpa=hpa(8, 15), scale=scale(8))
    signals = replace(CALM, floor=floor(9))
    no_target = Move("requests target", None, None)
    plan = hpa_plan.adjust_hpa(Plan("p", 1000), view, view.hpa, signals, context(), requests_target=no_target)
    assert (plan.hpa.after.min_replicas, plan.hpa.overrides_holder) == (9, False)


def test_a_floor_below_the_maximum_does_not_keep_it_from_falling():
    signals = replace(CALM, floor=floor(3))
    assert bounds.propose_max_replicas(RULES, 15, signals, running=8, is_limiting=False).after == 12


def test_a_schedule_with_steps_of_one_size_begins_its_ramp_in_time():
    window = {"name": "day", "from": "08:00", "to": "18:00", "timezone": "UTC", "minReplicas": 20}
    rules = web_policy({"schedules": [window], "steps": {"replicas": 3}}).spec.scaling
    assert schedule.schedule_floor(rules, 8 * 3600 - 255, interval_seconds=15, warm_up_seconds=60).replicas == 2


@pytest.mark.parametrize(("wanted", "allowed"), [(3, 3), (4, 4), (5, 4)])
def test_unused_replicas_cap_a_floor_at_the_replicas_that_run(wanted, allowed):
    assert limit_to_running(service(scale=scale(4)), floor(wanted), WHY).replicas == allowed


@pytest.mark.parametrize(("missing_since", "expected"), [(880, 2), (879, 0), (9, 0)])
def test_pods_that_are_not_created_are_awaited_for_two_warm_ups(missing_since, expected):
    assert pending_replicas(service(scale=scale(6, 4)), 60, missing_since).expected == expected


@pytest.mark.parametrize(("last_at", "missed"), [(985, 1200), (9, 4800)])
def test_an_unused_replica_misses_its_share_of_one_rate_window_at_most(last_at, missed):
    view = service([*fleet(), server("unused", 0)], POLICY)
    state = learning.update_state(
        *with_load(view), RULES, ReplicasState(arrivals=ArrivalsState(last_at)), None, warm_up_seconds=60
    )
    assert state.missed_requests == {"unused": missed}
