"""Properties of decide() that hold for every policy and snapshot."""

import itertools
from dataclasses import replace
from math import fsum, isfinite

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.decide.decide_world import hpa, instance, policy, published, remember, scale, snapshot, weights

from trimtab_common.signals import Signal
from trimtab_controller.decide.decide import decide
from trimtab_controller.decide.view import build_view
from trimtab_controller.model.sample import MAX_SAMPLE_VALUE, Absent, Fresh, Invalid, Stale
from trimtab_controller.model.snapshot import (
    HpaSpec,
    HpaView,
    Instance,
    Known,
    NotAsked,
    Published,
    QueueView,
    ResourceTarget,
    ScaleView,
    ServiceSnapshot,
    Unknown,
)
from trimtab_controller.model.state import ConcurrencyState, InstanceFault, InstanceState, OutlierRecord, PolicyState

NAMES = "abcdefg"
NOW = 1000.0
finite = st.floats(0.0, 1e9) | st.sampled_from([0.0, 1e-300, MAX_SAMPLE_VALUE, 0.5, 2.0])  # larger samples are Invalid
usual = st.floats(0.01, 2.0)
ages = st.floats(0.0, 600.0)
samples = (
    st.builds(Fresh, finite | usual, ages)
    | st.builds(Stale, finite, ages)
    | st.builds(Absent, st.just("none"))
    | st.builds(Invalid, st.just("NaN"))
)
counts = st.integers(0, 30)
optional_time = st.none() | st.floats(0.0, NOW)


@st.composite
def policies(draw):
    low, high = sorted((draw(st.integers(1, 20)), draw(st.integers(1, 300))))
    floors, ceilings = sorted(draw(st.tuples(counts, counts))), sorted(draw(st.tuples(counts, counts)))
    bounds = [{"from": f + 1, "to": f + c + 1} for f, c in zip(floors, ceilings, strict=True)]
    sections = {
        "routing": {
            "floor": draw(st.floats(0.0, 1.0)),
            "maxShare": draw(st.none() | st.floats(0.0, 1.0)),
            "ejectAfter": draw(st.sampled_from(["1s", "30s", "5m"])),
        },
        "concurrency": {"perInstance": draw(st.integers(1, min(20, high))), "min": low, "max": high},
        "scaling": {
            "scaleTargetRef": {"name": "m"},
            "minReplicas": bounds[0],
            "maxReplicas": bounds[1],
            "steps": {"replicas": draw(st.integers(1, 5))},
        },
    }
    return policy(slo=draw(st.sampled_from([{"latency": "500ms"}, {}])), **sections)


@st.composite
def instances(draw, least=0):
    names = draw(st.lists(st.sampled_from(NAMES), unique=True, min_size=least))
    return tuple(
        Instance(
            name,
            draw(st.just(f"http://{name}") | st.none()),
            draw(st.dictionaries(st.sampled_from(list(Signal)), samples)),
            ready=draw(st.sampled_from([True, True, True, False, None])),
            uid=draw(st.sampled_from(["1", "2", None])),
            terminating=draw(st.sampled_from([False, False, False, True])),
        )
        for name in names
    )


def readings(values):
    return st.builds(Known, values) | st.builds(Unknown, st.just("down")) | st.just(NotAsked())


@st.composite
def views(draw):
    low, high = sorted((draw(st.integers(1, 40)), draw(st.integers(1, 40))))
    targets = tuple(
        ResourceTarget(n, draw(st.integers(1, 99))) for n in draw(st.sampled_from([["cpu"], ["cpu", "memory"]]))
    )
    return HpaView(
        HpaSpec("Deployment", "m", low, high, targets),
        current_replicas=draw(st.none() | counts),
        desired_replicas=draw(st.none() | counts),
        adopted=draw(st.booleans()),
        paused=draw(st.sampled_from([None, None, "in", "out", "true"])),
        limited_by_max=draw(st.booleans()),
    )


@st.composite
def snapshots(draw):
    shares = st.dictionaries(st.sampled_from(NAMES), st.floats(0.0, 1.0))
    return ServiceSnapshot(
        "models/m",
        NOW,
        draw(instances()),
        metrics_problem=draw(st.sampled_from([None, None, None, "down"])),
        instances_complete=draw(st.sampled_from([True, True, True, False])),
        hpa=draw(readings(st.none() | views())),
        scale=draw(readings(st.none() | st.builds(ScaleView, counts, counts))),
        published=draw(
            readings(st.none() | st.builds(Published, counts, counts, st.none() | st.integers(0, 400), shares))
        ),
        queue=draw(readings(st.builds(QueueView, counts, counts))),
    )


@st.composite
def memories(draw):
    remembered = st.builds(
        InstanceState,
        uid=st.sampled_from(["1", "2", None]),
        capacity=st.none() | finite,
        endpoint=st.none() | st.just("http://x"),
        routable=st.none() | st.booleans(),
    )
    return remember(
        instances=draw(st.dictionaries(st.sampled_from(NAMES), remembered)),
        weights=draw(st.dictionaries(st.sampled_from(NAMES), st.floats(0.0, 1.0))),
        min_changed_at=draw(optional_time),
        max_changed_at=draw(optional_time),
        concurrency=ConcurrencyState(
            draw(st.none() | st.integers(1, 400)), draw(st.none() | counts), draw(st.integers(0, 2))
        ),
        at=draw(optional_time),
        hpa_min=draw(st.none() | counts),
        hpa_max=draw(st.none() | counts),
        hpa_seen_at=draw(optional_time),
        pressure_since=draw(optional_time),
        calm_since=draw(optional_time),
    )


worlds = st.tuples(policies(), snapshots(), memories())
many = settings()  # as many examples as the profile says


def running(service):
    view, seen = service.hpa.value, service.scale.value
    counts = [seen.spec_replicas, seen.status_replicas]
    return max([*counts, view.current_replicas or 0, view.desired_replicas or 0] if view else counts)


@pytest.mark.slow
@many
@given(worlds)
def test_weights_are_normalised_and_plans_are_deterministic(world):
    plan, memory = decide(*world)
    assert (plan, memory) == decide(*world)
    assert plan.sentence()
    rows = plan.publish.endpoints
    if not rows:
        assert rows is None or world[1].instances_complete  # an empty ranking says that there is no pod
        return
    assert fsum(e.weight for e in rows) == pytest.approx(1.0, abs=1e-9)
    assert all(isfinite(e.weight) and e.weight >= 0.0 and e.why for e in rows)
    assert [e.rank for e in rows] == list(range(1, len(rows) + 1))
    ranked = [e.weight for e in rows]
    assert all(a >= b - 1e-9 for a, b in itertools.pairwise(ranked))


@pytest.mark.slow
@many
@given(worlds)
def test_minimum_weight_holds_unless_metrics_are_missing(world):
    rules, service, _ = world
    plan, _ = decide(*world)
    if not plan.publish.endpoints or service.metrics_problem:
        return
    routable = [e for e in plan.publish.endpoints if e.weight > 0.0]
    least = max(rules.spec.routing.floor, 0.01) / len(routable)
    dark = {e.instance for e in routable if e.state == "stale"}
    assert all(e.weight >= least * (1 - 1e-9) for e in routable if e.instance not in dark)


@pytest.mark.slow
@many
@given(worlds)
def test_the_limit_stays_in_range(world):
    rules = world[0].spec.concurrency
    limit = decide(*world)[0].publish.limit
    assert limit is None or rules.min <= limit <= rules.max


@pytest.mark.slow
@many
@given(worlds)
def test_hpa_writes_are_ordered_in_range_and_in_steps(world):
    rules, service = world[0].spec.scaling, world[1]
    write = decide(*world)[0].hpa
    if write is None:
        return
    after, before, step = write.after, write.before, rules.steps.replicas
    assert 1 <= after.min_replicas <= after.max_replicas
    assert after.targets
    if before is None:
        assert after.max_replicas >= running(service)
        assert after.min_replicas <= running(service) + step
        return
    for old, new, bound in (
        (before.min_replicas, after.min_replicas, rules.min),
        (before.max_replicas, after.max_replicas, rules.max),
    ):
        assert abs(new - old) <= step
        assert min(old, bound.floor) <= new <= max(old, bound.ceiling)
    assert after.max_replicas >= min(before.max_replicas, running(service))
    assert after.min_replicas <= max(before.min_replicas, running(service) + step)
    assert before != after or not service.hpa.value.adopted
    paused = service.hpa.value.paused
    assert paused != "true"
    assert paused != "in" or (after.min_replicas >= before.min_replicas and after.max_replicas >= before.max_replicas)
    assert paused != "out" or (after.min_replicas <= before.min_replicas and after.max_replicas <= before.max_replicas)


@pytest.mark.slow
@many
@given(worlds, st.sampled_from(["metrics", "instances", "queue", "stale"]))
def test_nothing_is_lowered_on_unreliable_data(world, fault):
    rules, service, memory = world
    match fault:
        case "metrics":
            service = replace(service, metrics_problem="down")
        case "instances":
            service = replace(service, instances_complete=False)
        case "queue":
            service = replace(service, queue=Unknown("down"))
        case "stale":
            dark = Instance("dark", "http://dark", {Signal.LATENCY: Stale(0.1, 99.0)}, ready=True, uid="1")
            service = replace(service, instances=(*service.instances, dark))
    # Pods that Kubernetes knows to be gone are lost capacity, not missing data.
    memory = replace(memory, concurrency=replace(memory.concurrency, ready=None))
    plan, _ = decide(rules, service, memory)
    before = memory.concurrency.limit
    if isinstance(service.published, Known) and service.published.value and service.published.value.limit is not None:
        before = service.published.value.limit
    if before is not None and plan.publish.limit is not None:
        limits, ready = rules.spec.concurrency, build_view(rules, service, PolicyState()).ready
        # What the policy grants so many instances is a person's word, whatever stood before.
        granted = before if ready is None else max(limits.perInstance * ready, limits.min)
        assert plan.publish.limit >= min(before, limits.max, granted)
    if plan.hpa is not None and plan.hpa.before is not None:
        assert plan.hpa.after.min_replicas >= plan.hpa.before.min_replicas
        assert plan.hpa.after.max_replicas >= plan.hpa.before.max_replicas


@pytest.mark.slow
@many
@given(policies(), snapshots())
def test_empty_state_never_lowers_a_bound(rules, service):
    write = decide(rules, service, PolicyState())[0].hpa
    if write is not None and write.before is not None:
        assert write.after.min_replicas >= write.before.min_replicas
        assert write.after.max_replicas >= write.before.max_replicas


@pytest.mark.slow
@many
@given(worlds, st.randoms(use_true_random=False))
def test_order_and_names_of_instances_do_not_matter(world, random):
    rules, service, memory = world
    shuffled = list(service.instances)
    random.shuffle(shuffled)
    assert decide(rules, replace(service, instances=tuple(shuffled)), memory)[0].publish == decide(*world)[0].publish


fleets = st.lists(st.tuples(usual, st.floats(0.05, 1.0), st.floats(0.0, 1.0)), min_size=2, max_size=7)
ROUTED = policy(routing={})


def fleet(rows, **fields):
    return [instance(n, rate=10 * r, cpu=c, errors=e, **fields) for n, (r, c, e) in zip(NAMES, rows, strict=False)]


@pytest.mark.slow
@many
@given(fleets)
def test_renaming_permutes_the_weights(rows):
    forth = weights(decide(ROUTED, snapshot(fleet(rows)), PolicyState())[0])
    back = weights(decide(ROUTED, snapshot(fleet(rows[::-1])), PolicyState())[0])
    assert [forth[n] for n in NAMES[: len(rows)]] == pytest.approx([back[n] for n in NAMES[: len(rows)]][::-1])


@pytest.mark.slow
@many
@given(fleets, st.floats(1e4, 1e7))
def test_weights_do_not_depend_on_the_scale_of_rates_with_enough_samples(rows, scale):
    many, more = ([(r * s, c, e) for r, c, e in rows] for s in (1e4, scale))
    one = weights(decide(ROUTED, snapshot(fleet(many)), PolicyState())[0])
    assert weights(decide(ROUTED, snapshot(fleet(more)), PolicyState())[0]) == pytest.approx(one, abs=0.01)


@pytest.mark.slow
@many
@given(fleets, st.integers(1, 1000))
def test_weights_do_not_depend_on_an_slo_that_is_met(rows, seconds):
    service = snapshot(fleet(rows, latency=0.1))
    one, other = (
        weights(decide(policy(routing={}, slo={"latency": target}), service, PolicyState())[0])
        for target in ("1s", f"{seconds}s")
    )
    assert one == other


@pytest.mark.slow
@many
@given(fleets, st.floats(0.0, 1.0), st.booleans())
def test_more_errors_never_raise_a_weight(rows, worse, lasting):
    worse = max(worse, rows[0][2])
    names = NAMES[: len(rows)]
    failing = {"a": OutlierRecord("uid-a", InstanceFault.FAILING, 1.0, since=NOW - 15.0)} if lasting else {}
    remembered = {n: InstanceState(uid=f"uid-{n}") for n in names}
    memory = remember(instances=remembered, weights=dict.fromkeys(names, 1 / len(rows)), records=failing)
    before = decide(ROUTED, snapshot(fleet(rows)), memory)[0]
    bad = [(rows[0][0], rows[0][1], worse), *rows[1:]]
    after = decide(ROUTED, snapshot(fleet(bad)), memory)[0]
    if before.publish.panic or after.publish.panic:
        return  # then all are equal, whatever they do
    assert weights(after)["a"] <= weights(before)["a"] + 1e-9


@many
@given(fleets)
def test_instance_without_data_gets_neither_the_top_weight_nor_zero(rows):
    new = instance("new", rate=Absent("x"), cpu=None, latency=None, errors=None)
    plan, _ = decide(policy(routing={"floor": 0}), snapshot([*fleet(rows), new]), PolicyState())
    shares = weights(plan)
    mine = shares.pop("new")
    assert 0.0 < mine <= max(shares.values()) + 1e-9


@many
@given(fleets, st.integers(0, 6), st.floats(1.0, 1e6))
def test_no_instance_exceeds_the_maximum_share(rows, wrong, factor):
    seen = fleet(rows)
    liar = wrong % len(rows)
    seen[liar] = instance(NAMES[liar], rate=10 * rows[liar][0] * factor, cpu=rows[liar][1], errors=rows[liar][2])
    plan, _ = decide(ROUTED, snapshot(seen), PolicyState())
    able = sum(e.weight > 0.0 for e in plan.publish.endpoints)
    assert max(weights(plan).values()) <= 3 / (able + 2) + 1e-9


@pytest.mark.slow
def test_steady_inputs_change_nothing_for_a_hundred_ticks():
    rules = policy(routing={}, concurrency={}, scaling={"scaleTargetRef": {"name": "m"}})
    memory, plans = PolicyState(), []
    for tick in range(120):
        seen = [instance(n, rate=10 + i, age=tick % 7) for i, n in enumerate("abcd")]
        last = plans[-1].publish if plans else None
        said = published(last.limit, {e.instance: e.weight for e in last.endpoints}) if last else Known(None)
        service = snapshot(seen, at=1000.0 + 15 * tick, hpa=hpa(2, 10), scale=scale(4), published=said)
        plan, memory = decide(rules, service, memory)
        plans.append(plan)
    assert [p.sentence() for p in plans[20:]] == ["no change"] * 100
    assert all(p.hpa is None for p in plans)
