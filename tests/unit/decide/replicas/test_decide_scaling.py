"""Decisions on the HPA: creation, adoption, moving its bounds, and when it must be left alone."""

import pytest
from support.decide.decide_world import (
    NOTHING,
    change,
    hold,
    hpa,
    instance,
    measured_capacity,
    policy,
    queue,
    remember,
    scale,
    snapshot,
    whole_policy,
)

from trimtab._project import DOCS
from trimtab_common.signals import Signal
from trimtab_controller.decide.decide import decide
from trimtab_controller.model.reason import Code
from trimtab_controller.model.sample import Absent, Fresh, Stale
from trimtab_controller.model.snapshot import (
    HpaSpec,
    Known,
    ManagedFieldsEntry,
    NotAsked,
    Published,
    ResourceTarget,
    ScaleView,
    Unknown,
)

TARGETS = (ResourceTarget("cpu", 70), ResourceTarget("memory", 80))
RULES = {"scaleTargetRef": {"name": "m"}, "minReplicas": {"from": 2, "to": 6}, "maxReplicas": {"from": 10, "to": 14}}
FOUR = [instance(n) for n in "abcd"]
QUIET = [instance(n, rate=6.0) for n in "abcd"]
SLOW = [instance(n, latency=0.9, cpu=0.9) for n in "abcd"]
LONG = {"at": 985.0, "calm_since": 0.0, "hpa_seen_at": 0.0}
LONG_MEASURED = {**LONG, "capacity": measured_capacity(14.0)}
PRESSED = {"at": 985.0, "pressure_since": 985.0, "hpa_seen_at": 0.0}


def tick(instances=FOUR, memory=NOTHING, rules=None, **fields):
    scaled = policy(scaling={**RULES, **(rules or {})})
    return decide(scaled, snapshot(instances, **{"hpa": hpa(), "scale": scale(4), **fields}), memory)


def bounds(plan):
    return None if plan.hpa is None else (plan.hpa.after.min_replicas, plan.hpa.after.max_replicas)


def test_an_absent_hpa_is_created_with_the_policys_numbers():
    plan, _ = tick(hpa=Known(None), scale=scale(2))
    assert (plan.hpa.namespace, plan.hpa.name, plan.hpa.before) == ("models", "m", None)
    assert plan.hpa.after == HpaSpec("Deployment", "m", 2, 10, TARGETS)
    assert [(c.field, c.before, c.after) for c in plan.changes] == [
        ("minReplicas", None, 2),
        ("maxReplicas", None, 10),
        ("cpu target", None, 70),
        ("memory target", None, 80),
    ]


@pytest.mark.parametrize(
    ("fields", "memory", "expected"),
    [
        pytest.param({"hpa": Known(None), "scale": scale(30)}, {}, (30, 30), id="create: with what runs"),
        pytest.param(
            {"hpa": Known(None), "scale": scale(1), "rules": {"minReplicas": {"from": 6, "to": 6}}},
            {},
            (3, 10),
            id="create: min starts one step of pods",
        ),
        pytest.param({}, {}, None, id="nothing to do"),
        pytest.param({"hpa": hpa(4, 12)}, {}, None, id="in range and not low load for long"),
        pytest.param({"hpa": hpa(1, 5)}, {}, (2, 7), id="below the range: up by a step"),
        pytest.param({"hpa": hpa(1, 1), "scale": scale(1)}, {}, (2, 3), id="far below the range"),
        pytest.param({"hpa": hpa(8, 20)}, {}, None, id="above the range: first a wait"),
        pytest.param({"hpa": hpa(8, 20)}, LONG, (6, 16), id="above the range: down by a step"),
        pytest.param({"hpa": hpa(2, 20), "scale": scale(19)}, LONG, (2, 19), id="above the range: not below what runs"),
        pytest.param({"hpa": hpa(2, 20, desired_replicas=20)}, LONG, None, id="desired replicas run too"),
        pytest.param({"instances": SLOW}, PRESSED, (4, 10), id="pressure: min up"),
        pytest.param(
            {"instances": [*SLOW[:3], instance("d", latency=0.9, cpu=Absent("young"))]},
            PRESSED,
            (4, 10),
            id="pressure: who is too young to tell its CPU holds no raise up",
        ),
        pytest.param({"instances": SLOW}, {}, None, id="pressure of one tick"),
        pytest.param({"instances": SLOW}, {**PRESSED, "min_changed_at": 980.0}, None, id="pressure: too soon"),
        pytest.param({"instances": SLOW, "hpa": hpa(5, 10)}, PRESSED, (6, 10), id="pressure: up to the ceiling"),
        pytest.param({"instances": SLOW, "scale": scale(6)}, PRESSED, None, id="pressure: a step is coming already"),
        pytest.param({"instances": SLOW, "scale": scale(5)}, PRESSED, (4, 10), id="one late pod blocks nothing"),
        pytest.param(
            {"instances": SLOW, "scale": scale(4), "hpa": hpa(6, 10, limited_by_max=True)},
            PRESSED,
            (6, 12),
            id="pressure at max: max up",
        ),
        pytest.param(
            {"instances": [instance(n, latency=0.9, cpu=0.1) for n in "abcd"]},
            PRESSED,
            None,
            id="slow but idle is no demand",
        ),
        pytest.param(
            {"instances": [instance(n, errors=0.9, cpu=0.9) for n in "abcd"]}, PRESSED, None, id="errors are no demand"
        ),
        pytest.param({"queue": queue(9, 4)}, PRESSED, (4, 10), id="backlog: min up"),
        pytest.param({"queue": queue(3, 4)}, PRESSED, None, id="few waiting"),
        pytest.param({"queue": queue(9, 4), "metrics_problem": "down"}, PRESSED, (4, 10), id="backlog without metrics"),
        pytest.param({"hpa": hpa(5, 12)}, LONG_MEASURED, (3, 10), id="calm: both down"),
        pytest.param({"instances": QUIET, "hpa": hpa(3, 10)}, LONG_MEASURED, (2, 10), id="calm: down to the floor"),
        pytest.param({"hpa": hpa(3, 10)}, LONG_MEASURED, None, id="calm: two would be full"),
        pytest.param({"hpa": hpa(4, 10)}, LONG_MEASURED, (3, 10), id="calm: no further than the rest can carry"),
        pytest.param({"hpa": hpa(5, 12)}, {**LONG, "min_changed_at": 800.0}, (5, 10), id="calm: min moved of late"),
        pytest.param({"hpa": hpa(5, 12)}, {**LONG, "calm_since": 900.0}, None, id="low load for too short"),
        pytest.param({"hpa": hpa(2, 12), "scale": scale(12)}, LONG, None, id="calm but full"),
        pytest.param({"hpa": hpa(2, 13), "scale": scale(12)}, LONG, (2, 12), id="calm: max not below what runs"),
        pytest.param({"hpa": hpa(5, 12), "metrics_problem": "down"}, LONG, None, id="doubt: metrics"),
        pytest.param({"hpa": hpa(5, 12), "instances_complete": False}, LONG, None, id="doubt: instances"),
        pytest.param({"hpa": hpa(5, 12), "queue": Unknown("down")}, LONG, None, id="doubt: queue"),
        pytest.param({"hpa": hpa(8, 20), "queue": Unknown("down")}, LONG, None, id="doubt: above the range"),
        pytest.param(
            {"hpa": hpa(5, 12), "instances": [*FOUR[:3], instance("d", latency=Stale(0.1, 90))]},
            LONG,
            None,
            id="doubt: one stale",
        ),
        pytest.param({"hpa": hpa(5, 12, paused="in")}, LONG, None, id="paused in: no lowering"),
        pytest.param({"instances": SLOW, "hpa": hpa(2, 10, paused="in")}, PRESSED, (4, 10), id="paused in: raising"),
        pytest.param({"instances": SLOW, "hpa": hpa(2, 10, paused="out")}, PRESSED, None, id="paused out: no raising"),
    ],
)
def test_hpa_bounds_follow_load_within_the_policys_range(fields, memory, expected):
    assert bounds(tick(memory=remember(**memory), **fields)[0]) == expected


def test_canary_gets_traffic_but_does_not_count_as_a_replica():
    spec = policy(scaling=RULES, routing={})
    fields = {"hpa": hpa(5, 12), "scale": scale(4)}
    plan, after = decide(
        spec, snapshot([*FOUR, instance("canary")], others=frozenset({"canary"}), **fields), remember(**LONG)
    )
    alone, before = decide(spec, snapshot(FOUR, **fields), remember(**LONG))
    assert {e.instance: e.weight for e in plan.publish.endpoints}["canary"] == pytest.approx(0.2, abs=0.01)
    assert (bounds(plan), after.replicas) == (bounds(alone), before.replicas)


def test_fleet_that_never_met_its_slo_scales_up_until_the_load_ends():
    """No load was seen that one of them answers within it, so a trial gives each 60 % of its load."""
    memory, arrived, found = NOTHING, 0.0, []
    spec = policy(
        signals={"preset": "vllm"}, slo={"itl": "50ms"}, scaling={"scaleTargetRef": {"name": "m"}, "minReplicas": 3}
    )
    for number in range(24):
        rate, between = (10.0, 0.2) if number < 12 else (1.0, 0.02)
        arrived += 15.0 * rate
        told = {Signal.ITL: between, Signal.ITL_MEAN: between, Signal.TOKENS: 50.0 * rate, Signal.ARRIVED: arrived}
        inside = {Signal.IN_FLIGHT: rate * 50.0 * between}
        seen = [instance(n, cpu=None, rate=rate, latency=50.0 * between, extra={**told, **inside}) for n in "abc"]
        plan, memory = decide(spec, snapshot(seen, 1000.0 + 15.0 * number, hpa=hpa(3, 10), scale=scale(3)), memory)
        found.append(bounds(plan))
    assert (found[11], found[-1]) == ((5, 10), None)


@pytest.mark.parametrize("in_flight", [Fresh(0.1, 1.0), Absent("no answer within 0.1 s")])
def test_no_more_replicas_are_kept_than_requests_in_flight(in_flight):
    quiet = [instance(n, cpu=None, rate=1.0, extra={Signal.IN_FLIGHT: in_flight}) for n in "abcdef"]
    spec = policy(scaling={"scaleTargetRef": {"name": "m"}, "minReplicas": 2, "demand": {}})
    plan, _ = decide(spec, snapshot(quiet, hpa=hpa(6, 10), scale=scale(6)), remember(**LONG))
    assert bounds(plan) == (4, 10)


CORRECT = ": correct scaling.scaleTargetRef"
RESUME = "; to resume: kubectl annotate hpa h -n models trimtab/paused-"


@pytest.mark.parametrize(
    ("fields", "says"),
    [
        pytest.param({"hpa": Unknown("refused")}, "HPA is not known: refused", id="hpa unknown"),
        pytest.param({"hpa": NotAsked()}, "HPA is not known: it was not read", id="hpa not asked"),
        pytest.param({"scale": Unknown("403")}, "Deployment m is not known: 403", id="scale unknown"),
        pytest.param({"scale": Known(None)}, f"there is no Deployment m{CORRECT} in the policy", id="no target"),
        pytest.param(
            {"scale": Known(None), "hpa": Known(None)},
            f"there is no Deployment m{CORRECT} in the policy",
            id="no target, no hpa",
        ),
        pytest.param(
            {"scale": scale(0)}, "Deployment m is left alone: it is switched off (0 replicas)", id="switched off"
        ),
        pytest.param({"hpa": hpa(foreign_owner="KEDA")}, "h is left alone: it belongs to KEDA", id="foreign"),
        pytest.param(
            {"hpa": hpa(target="n")},
            f"h scales Deployment n, the policy says Deployment m{CORRECT} there",
            id="other target",
        ),
        pytest.param({"hpa": hpa(1, 5, paused="true")}, f"paused by trimtab/paused: true{RESUME}", id="paused"),
        pytest.param({"hpa": hpa(1, 5, paused="1001")}, f"paused until 1001{RESUME}", id="paused until"),
    ],
)
def test_hpa_that_must_not_be_changed_is_held_with_a_reason(fields, says):
    plan, _ = tick(**fields)
    assert (plan.hpa, hold(plan, "hpa").reason) == (None, says)


@pytest.mark.parametrize(
    ("stands", "rules", "expected"),
    [
        pytest.param(hpa(6, 12), {}, (2, 12), id="raised for a burst"),
        pytest.param(hpa(2, 12), {}, None, id="as the policy says"),
        pytest.param(hpa(6, 12, paused="in"), {}, None, id="paused"),
        pytest.param(hpa(6, 12, adopted=False), {}, None, id="not adopted"),
    ],
)
def test_workload_long_at_zero_replicas_resets_to_the_policys_minimum(stands, rules, expected):
    rested, restarts = (remember(zero_since=since) for since in (600.0, 900.0))
    plan, _ = tick(memory=rested, rules=rules, hpa=stands, scale=scale(0), instances=())
    assert bounds(plan) == expected
    assert bounds(tick(memory=restarts, rules=rules, hpa=stands, scale=scale(0), instances=())[0]) is None


def test_no_hpa_is_created_for_instances_that_do_not_answer_yet():
    """A reinstalled service's own HPA may come later than its Deployment."""
    silent = [instance(n, rate=Absent("no series"), latency=None, errors=None, cpu=0.1) for n in "abcd"]
    plan, _ = tick(silent, remember(sampled=True), hpa=Known(None))
    assert plan.hpa is None


def test_adopting_writes_once_and_keeps_the_bounds():
    plan, _ = tick(hpa=hpa(3, 12, adopted=False))
    assert bounds(plan) == (3, 12)
    assert change(plan, "hpa manager").after == "trimtab"


CPU_60 = (ResourceTarget("cpu", 60),)
NAMED = {"cpu": {"target": 70}, "memory": {"target": 80}}


@pytest.mark.parametrize(
    ("targets", "rules", "fields", "expected"),
    [
        pytest.param(TARGETS[::-1], NAMED, {}, None, id="order is no change"),
        pytest.param(CPU_60, {}, {}, None, id="what the policy does not name stays"),
        pytest.param((), {}, {}, None, id="metrics of other kinds alone"),
        pytest.param((), {"cpu": None, "memory": None}, {}, None, id="and a policy that wants no others"),
        pytest.param(TARGETS, {"memory": None}, {}, None, id="none is taken away"),
        pytest.param(CPU_60, {"memory": {"target": 50}}, {}, None, id="none is added"),
        pytest.param(CPU_60, NAMED, {}, TARGETS[:1], id="what it names is set where it is"),
        pytest.param(CPU_60, NAMED, {"metrics_problem": "x"}, None, id="doubt: no higher target"),
        pytest.param(
            (ResourceTarget("cpu", 90),), NAMED, {"metrics_problem": "x"}, TARGETS[:1], id="doubt: a lower one"
        ),
    ],
)
def test_adopted_hpa_keeps_its_targets_unless_the_policy_sets_them(targets, rules, fields, expected):
    plan, _ = tick(hpa=hpa(targets=targets), rules=rules, **fields)
    assert (None if plan.hpa is None else plan.hpa.after.targets) == expected
    lacks = {name for name, rule in rules.items() if rule} - {target.name for target in targets}
    assert {h.field for h in plan.holds if h.reason.code is Code.NoUtilization} == {f"{name} target" for name in lacks}
    kept = [h for h in plan.holds if h.field.endswith("target") and h.reason.code is not Code.NoUtilization]
    assert bool(kept) is (bool(fields) and expected is None)


def test_server_side_apply_conflict_is_reported_before_the_next_apply_fails():
    helm = ManagedFieldsEntry("helm", applies=True, fields=frozenset({"minReplicas", "maxReplicas"}))
    plan, _ = tick(hpa=hpa(adopted=False, managed_fields=(helm, ManagedFieldsEntry("kubectl", fields=helm.fields))))
    (why,) = [str(change.reason) for change in plan.changes if change.field == "hpa manager"]
    assert (
        "the next apply by helm will conflict with Trimtab or reset minReplicas, maxReplicas "
        f"({DOCS}/gitops.md); remove minReplicas from the manifest "
        f"as in {DOCS}/gitops.md#migrate-an-existing-manifest"
    ) in why


@pytest.mark.parametrize(
    ("manager", "code"),
    [
        ("argocd-controller", Code.MayReset),
        ("kustomize-controller", Code.MayReset),
        ("helm-controller", Code.WillConflict),
        ("kubectl", Code.WillConflict),
    ],
)
def test_a_reset_is_stated_as_a_fact_only_for_a_tool_that_cannot_ignore_the_field(manager, code):
    applied = ManagedFieldsEntry(manager, applies=True, fields=frozenset({"minReplicas"}))
    plan, _ = tick(hpa=hpa(adopted=False, managed_fields=(applied,)))
    (adoption,) = [change.reason for change in plan.changes if change.field == "hpa manager"]
    assert adoption.more[0].code is code


@pytest.mark.parametrize(
    ("found", "after"),
    [
        pytest.param(Known(None), (ResourceTarget("cpu cores", 10**6),), id="created: a target that no CPU reaches"),
        pytest.param(hpa(created=True), (ResourceTarget("cpu cores", 10**6),), id="of its own: the same"),
        pytest.param(hpa(), TARGETS, id="found: as it was"),
    ],
)
def test_cpu_and_memory_do_not_scale_up_an_llm_server(found, after):
    rules = policy(
        signals={"preset": "vllm"}, scaling={"scaleTargetRef": {"name": "m"}, "minReplicas": 2, "maxReplicas": 20}
    )
    busy = [instance(n, rate=10.0, cpu=None, latency=0.4) for n in "abcd"]
    plan, _ = decide(rules, snapshot(busy, hpa=found, scale=scale(4)), NOTHING)
    assert plan.hpa.after.targets == after
    assert plan.hpa.after.min_replicas == 4, "demand does"


def test_created_hpa_uses_the_policys_targets():
    assert tick(hpa=hpa(targets=CPU_60, created=True))[0].hpa.after.targets == TARGETS
    assert tick(hpa=hpa(created=True), rules={"memory": None})[0].hpa.after.targets == TARGETS[:1]


def test_bounds_that_the_policy_does_not_name_stay_as_they_were_found():
    for low, high in ((0, 4), (1, 3), (5, 40)):
        plan, _ = decide(
            whole_policy(scaling={"scaleTargetRef": {"name": "m"}}),
            snapshot(SLOW, hpa=hpa(low, high), scale=scale(3), queue=queue(99)),
            remember(**PRESSED),
        )
        assert plan.hpa is None


def test_a_minimum_that_the_policy_does_not_name_is_held_with_the_reason_to_raise_it():
    service = snapshot(FOUR, hpa=hpa(), scale=scale(4), queue=queue(40, 12))
    plan, _ = decide(policy(scaling={"scaleTargetRef": {"name": "m"}}), service, remember(**PRESSED))
    assert hold(plan, "minReplicas").reason == (
        "the policy sets no scaling.minReplicas, so only the HPA's own metrics add replicas; "
        "40 requests wait while 12 run or are about to"
    )


@pytest.mark.parametrize(
    ("rules", "found", "most"),
    [
        pytest.param({"maxReplicas": 8}, hpa(6, 8), (8, 8), id="up to maxReplicas"),
        pytest.param({}, hpa(6, 7), (7, 7), id="up to that of the HPA, where the policy names none"),
        pytest.param({}, hpa(9, 10, created=True), (10, 10), id="or up to the default, where Trimtab has created it"),
        pytest.param({"maxReplicas": {"from": 7, "to": 9}}, hpa(8, 8), (9, 9), id="or of its range"),
    ],
)
def test_fixed_min_replicas_may_be_raised_up_to_max_replicas(rules, found, most):
    scaled = whole_policy(scaling={"scaleTargetRef": {"name": "m"}, "minReplicas": 2, **rules})
    running = found.value.spec.max_replicas
    slow = [instance(f"i{n}", latency=0.9, cpu=0.9) for n in range(running)]
    plan, _ = decide(scaled, snapshot(slow, hpa=found, scale=scale(running)), remember(**PRESSED))
    assert bounds(plan) == most


def test_a_deleted_hpa_is_not_created_again_whatever_its_name():
    left = Published(1, 1, None, hpa="any-name u1")
    plan, _ = tick(hpa=Known(None), scale=Known(ScaleView(4, 4, "u1")), published=Known(left))
    assert plan.hpa is None
    assert "any-name is left alone: it was deleted" in str(hold(plan, "hpa").reason)
    assert "--name=any-name" in str(hold(plan, "hpa").reason)
    plan, _ = tick(hpa=Known(None), scale=Known(ScaleView(4, 4, "u2")), published=Known(left))
    assert plan.hpa.name == "m", "a new workload gets a new one, of the workload's name"


@pytest.mark.parametrize(
    ("left", "found", "held"),
    [
        pytest.param('h u1 hpa-1 {"minReplicas":2,"maxReplicas":9}', {}, True, id="with other values"),
        pytest.param("h u1 hpa-1 ", {}, True, id="in place of one that Trimtab created"),
        pytest.param(
            'h u1 hpa-1 {"minReplicas":1,"maxReplicas":5,"cpu":70,"memory":80}', {}, False, id="with the first values"
        ),
        pytest.param("h u1 hpa-2 ", {}, False, id="it is the same one"),
        pytest.param("h u0 hpa-1 ", {}, False, id="for another workload"),
        pytest.param("h u1", {}, False, id="what stood was never steered, or an older version remembers it"),
        pytest.param("h u1 hpa-1 ", {"annotations": {"trimtab/policy": "adopt"}}, False, id="and handed over"),
        pytest.param(
            "h u1 hpa-1 ",
            {"managed_fields": (ManagedFieldsEntry("trimtab"),)},
            False,
            id="by the command that was told",
        ),
    ],
)
def test_manually_recreated_hpa_is_held_until_handed_over(left, found, held):
    anew = hpa(1, 5, uid="hpa-2", adopted=False, **found)
    published = Known(Published(1, 1, None, hpa=left))
    plan, _ = tick(SLOW, remember(**PRESSED), hpa=anew, scale=Known(ScaleView(4, 4, "u1")), published=published)
    assert (plan.hpa is None) == held
    assert any("recreated with min 1, max 5" in str(h.reason) for h in plan.holds) == held
    assert (plan.hpa_seen is None) == (held or left == "h u1")


@pytest.mark.parametrize(
    ("before", "expected"),
    [
        pytest.param(Known(None), None, id="there was none: another HPA"),
        pytest.param(Unknown("no answer"), (6, 16), id="it was not known: the same HPA"),
    ],
)
def test_recreated_hpa_is_lowered_only_after_a_delay(before, expected):
    _, memory = tick(hpa=before, memory=remember(**LONG, hpa_min=8, hpa_max=20))
    plan, _ = tick(hpa=hpa(8, 20), memory=memory, at=1015.0)
    assert bounds(plan) == expected


def test_cooldowns_are_timed_from_changes_seen_on_the_live_hpa():
    _, memory = tick(SLOW, remember(**PRESSED))
    assert memory.replicas.min_changed_at is None
    plan, memory = tick(SLOW, memory, at=1015.0)
    assert bounds(plan) == (4, 10), "the write did not happen: it is tried again"
    plan, memory = tick(SLOW, memory, at=1030.0, hpa=hpa(4, 10))
    assert memory.replicas.min_changed_at == 1015.0
    assert plan.hpa is None
    assert "next step is allowed in 15 s" in hold(plan, "minReplicas").reason
    assert bounds(tick(SLOW, memory, at=1045.0, hpa=hpa(4, 10))[0]) == (6, 10)


def test_min_replicas_is_held_when_fewer_replicas_could_not_carry_the_load():
    plan, _ = tick(memory=remember(**LONG_MEASURED), hpa=hpa(3, 10))
    assert hold(plan, "minReplicas").reason == "the load needs 3 replicas; asked for 2; low load for 1000 s"


@pytest.mark.parametrize(
    ("instances", "fields", "expected", "says"),
    [
        pytest.param(FOUR, {}, (3, 10), "", id="known: as far as the rest can carry"),
        pytest.param(
            [*QUIET[:3], instance("d", rate=6.0, cpu=None)],
            {},
            (2, 10),
            "",
            id="one does not tell its CPU: its rate is enough",
        ),
        pytest.param(
            [*QUIET[:3], instance("d", rate=None)],
            {},
            (4, 12),
            "no fresh request rate from d",
            id="nor its rate: nothing",
        ),
    ],
)
def test_scale_down_requires_the_remaining_replicas_to_carry_the_load(instances, fields, expected, says):
    plan, _ = tick(instances, remember(**LONG_MEASURED), **{"hpa": hpa(4, 12), **fields})
    assert (bounds(plan) or expected) == expected
    held = [str(h.reason) for h in plan.holds]
    assert any(says in reason for reason in held) if says else held == []


ALWAYS = {"name": "s", "from": "00:00", "to": "24:00", "timezone": "UTC", "minReplicas": 13}


@pytest.mark.parametrize(
    ("fields", "rules", "expected"),
    [
        pytest.param({"hpa": hpa(10, 10), "scale": scale(10)}, {}, (12, 12), id="up together"),
        pytest.param({"hpa": hpa(12, 12), "scale": scale(12)}, {}, (13, 13), id="no further than the floor"),
        pytest.param({"hpa": hpa(12, 12)}, {"maxReplicas": {"from": 10, "to": 20}}, (12, 13), id="min waits for pods"),
        pytest.param(
            {"hpa": hpa(13, 15), "scale": scale(4), "memory": remember(**LONG)}, {}, (13, 13), id="down to the floor"
        ),
        pytest.param({"hpa": hpa(10, 10, paused="out"), "scale": scale(10)}, {}, None, id="paused"),
    ],
)
def test_a_floor_above_max_lifts_max_too(fields, rules, expected):
    reach = {
        "minReplicas": {"from": 2, "to": 13},
        "maxReplicas": {"from": 10, "to": 20},
        "schedules": [ALWAYS],
        **rules,
    }
    plan, _ = tick([instance(f"i{n}") for n in range(10)], **{"memory": NOTHING, **fields}, rules=reach)
    assert bounds(plan) == expected


def test_scale_up_at_the_policy_ceiling_is_reported_as_a_hold():
    plan, _ = tick(SLOW, remember(**PRESSED), hpa=hpa(6, 10))
    assert hold(plan, "minReplicas").reason.startswith(
        "already at 6, the policy's maximum; mean latency 0.9 s is over the SLO 0.5 s"
    )
