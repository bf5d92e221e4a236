"""When one signal of one instance goes missing, that instance never benefits from the gap."""

from dataclasses import replace
from functools import cache

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.decide.decide_world import (
    NOTHING,
    hold,
    hpa,
    instance,
    policy,
    published,
    remember,
    row,
    scale,
    snapshot,
    weights,
    whole_policy,
)

from trimtab_common.signals import DEMAND_SIGNALS, OPTIONAL_SIGNALS, Signal
from trimtab_controller.decide.decide import decide
from trimtab_controller.model.sample import Absent, Fresh, Invalid, Stale
from trimtab_controller.model.state import InstanceState

ROUTED = policy(routing={})
KINDS = {"stale": Stale(0.0, 90.0), "absent": Absent("no series answered"), "invalid": Invalid("NaN")}
kinds = pytest.mark.parametrize("gap", KINDS.values(), ids=KINDS)


def without(seen, signal, gap):
    if isinstance(gap, Stale):
        gap = Stale(seen.signals[signal].value, gap.age_seconds)
    return replace(seen, signals={**seen.signals, signal: gap})


def play(rules, looks, memory=NOTHING, said=None, **fields):
    """The plans of consecutive ticks, published and carried out as planned, and the last memory."""
    plans = []
    for tick, seen in enumerate(looks):
        service = snapshot(seen, at=1000.0 + 15.0 * tick, published=published(*said) if said else published(), **fields)
        plan, memory = decide(rules, service, memory)
        said = (plan.publish.limit, weights(plan)) if plan.publish.endpoints else said
        plans.append(plan)
    return plans, memory


def sick(**fields):
    return instance(
        "a", **{"rate": 12.0, "errors": 0.08, "extra": {Signal.IN_FLIGHT: 5.0, Signal.MEMORY: 0.5}, **fields}
    )


def well(*names):
    return [instance(n, extra={Signal.IN_FLIGHT: 5.0, Signal.MEMORY: 0.5}) for n in names]


@pytest.mark.parametrize("signal", [Signal.LATENCY, Signal.IN_FLIGHT])
def test_a_gap_in_one_measure_of_the_load_is_not_filled_from_the_other(signal):
    seen = [instance(name, latency=0.3, extra={Signal.IN_FLIGHT: 1.0}) for name in "ab"]
    plans, _ = play(ROUTED, [seen, [without(seen[0], signal, KINDS["absent"]), seen[1]], seen])
    assert [weights(plan)["a"] for plan in plans] == pytest.approx([0.5] * 3)


@kinds
def test_unknown_rates_do_not_inflate_the_backlog(gap):
    sizes, inside = {"a": 1, "b": 2, "c": 3}, {"a": 0.0, "b": 10.0, "c": 10.0}
    seen = [instance(n, rate=10.0 * size, extra={Signal.IN_FLIGHT: inside[n]}) for n, size in sizes.items()]
    plans, _ = play(ROUTED, [seen] * 10 + [[seen[0], *(without(s, Signal.RATE, gap) for s in seen[1:])]])
    assert weights(plans[-1]) == pytest.approx(weights(plans[-2]), rel=0.05)


@kinds
def test_missing_error_rate_does_not_lift_a_penalty(gap):
    seen = [sick(errors=0.6, rate=100.0), *well("b", "c")]
    # The policy's SLO lets it fail, so that no guard but capacity holds it down.
    lax = policy(routing={}, slo={"errors": "10%"})
    plans, memory = play(lax, [seen] * 10 + [[without(seen[0], Signal.ERRORS, gap), *seen[1:]]] * 20)
    assert weights(plans[-1])["a"] <= weights(plans[9])["a"] + 1e-9
    assert row(plans[-1], "a").why.endswith("errors not known now")
    assert memory.instances["a"].capacity < 100.0


@pytest.mark.parametrize(
    ("signal", "value"), [(Signal.MEMORY, 0.99), (Signal.IN_FLIGHT, 600.0)], ids=["memory full", "piled up"]
)
@kinds
def test_penalty_persists_while_its_signal_is_missing(signal, value, gap):
    extra = {Signal.IN_FLIGHT: 5.0, Signal.MEMORY: 0.5, signal: value}
    seen = [instance("a", extra=extra), *well("b", "c")]
    dark = [without(seen[0], signal, gap), *seen[1:]]
    plans, _ = play(ROUTED, [seen] * 10 + [dark] * 20)
    assert weights(plans[9])["a"] < 0.3
    assert weights(plans[-1])["a"] <= weights(plans[9])["a"] + 1e-9


@kinds
@pytest.mark.parametrize("signal", [Signal.ERRORS, Signal.LATENCY])
def test_missing_signal_neither_clears_a_fault_nor_triggers_ejection(gap, signal):
    seen = [sick(errors=0.9) if signal is Signal.ERRORS else sick(rate=2.5, latency=2.0, errors=0.0), *well("b", "c")]
    dark = [without(seen[0], signal, gap), *seen[1:]]
    plans, _ = play(ROUTED, [seen, dark, dark, dark, seen])
    states = [row(p, "a").state for p in plans]
    assert states == ["serving"] * 4 + ["ejected"]


@kinds
def test_panic_mode_persists_while_error_rates_are_missing(gap):
    seen = [*(instance(n, errors=0.9) for n in "abc"), *well("d", "e")]
    dark = [without(i, Signal.ERRORS, gap) for i in seen[:2]] + seen[2:]
    plans, _ = play(ROUTED, [seen] * 3 + [dark] * 3)
    assert [p.publish.panic for p in plans[2:]] == [True] * 4


@kinds
def test_new_instance_with_missing_signals_gets_the_median_weight(gap):
    fails_fast = without(instance("a", rate=900.0, cpu=0.01, latency=0.005), Signal.ERRORS, gap)
    plans, memory = play(ROUTED, [[fails_fast, *well("b", "c", "d")]] * 3)
    assert memory.instances["a"].capacity is None
    assert weights(plans[-1])["a"] == pytest.approx(0.25, rel=0.01)


def test_capacity_is_measured_when_no_instance_reports_errors():
    seen = [
        without(i, Signal.ERRORS, Absent("no front end"))
        for i in [instance("a", rate=20.0, latency=0.05), *well("b", "c")]
    ]
    plan, memory = decide(ROUTED, snapshot(seen), NOTHING)
    assert memory.instances["a"].capacity == pytest.approx(40.0, rel=0.001)
    assert weights(plan)["a"] > 0.4


def test_a_policy_without_an_error_signal_has_no_gap():
    known = {n: InstanceState(uid=f"uid-{n}", capacity=10.0, known=frozenset(Signal)) for n in "abc"}
    seen = [instance("a", rate=20.0, errors=None), *(instance(n, errors=None) for n in "bc")]
    plan, memory = decide(whole_policy(), snapshot(seen), remember(instances=known))
    assert memory.instances["a"].capacity > 10.0
    assert not any("not known" in str(e.why) for e in plan.publish.endpoints)


def test_idle_instance_without_latency_or_errors_is_not_a_data_gap():
    seen = well("a", "b")
    idle = [replace(i, signals={**i.signals, Signal.RATE: replace(i.signals[Signal.RATE], value=0.0)}) for i in seen]
    quiet = [without(without(i, Signal.ERRORS, Absent("idle")), Signal.LATENCY, Absent("idle")) for i in idle]
    plans, _ = play(ROUTED, [seen, seen, quiet])
    assert not any("not known" in str(e.why) for e in plans[-1].publish.endpoints)


@kinds
def test_slow_instance_is_not_ejected_while_its_utilisation_is_unknown(gap):
    seen = [sick(rate=2.5, latency=2.0, errors=0.0), *well("b", "c")]
    dark = [without(i, Signal.CPU, gap) for i in seen]
    for last, ejected in ((seen, True), (dark, False)):
        plans, _ = play(ROUTED, [seen] + [last] * 10)
        assert any(row(p, "a").state == "ejected" for p in plans) is ejected


def test_no_bound_is_lowered_while_requests_are_in_flight_and_none_ends():
    ended = {Signal.LATENCY: Absent("none ended"), Signal.ERRORS: Absent("none ended")}
    idle = [instance(n, rate=0.0, cpu=0.1, extra={Signal.IN_FLIGHT: 0.0, **ended}) for n in "abcd"]
    hangs = [replace(i, signals={**i.signals, Signal.IN_FLIGHT: Fresh(30.0, 1.0)}) for i in idle]
    fields = {"hpa": hpa(6, 12, current_replicas=4, desired_replicas=4), "scale": scale(4)}
    for seen, lowered in ((idle, True), (hangs, False)):
        plans, _ = play(whole_policy(), [seen] * 50, **fields)
        assert any(p.hpa is not None and p.hpa.after.min_replicas < 6 for p in plans) is lowered


def underused_fleet(demand_signal):
    extra = {
        Signal.IN_FLIGHT: 1.0,
        Signal.MEMORY: 0.5,
        Signal.UTILISATION: 0.1,
        Signal.LATENCY_QUANTILE: 0.2,
        Signal.TTFT: 0.1,
        Signal.ITL: 0.01,
        Signal.AWAKE: 1.0,
        **({demand_signal: 5.0} if demand_signal else {}),
    }
    return [instance(n, cpu=0.1, extra=extra) for n in "abcd"]


MINIMUM_OF_SIX = {"hpa": hpa(6, 12, current_replicas=4, desired_replicas=4), "scale": scale(4)}


def lowers_minimum(first, later):
    plans, _ = play(whole_policy(), [first] + [later] * 50, **MINIMUM_OF_SIX)
    return any(p.hpa is not None and p.hpa.after.min_replicas < 6 for p in plans)


@cache
def lowers_minimum_with_all_signals(demand_signal):
    seen = underused_fleet(demand_signal)
    return lowers_minimum(seen, seen)


@pytest.mark.slow(except_for=["stale-cpu", "absent-arrived", "invalid-ttft"])
@pytest.mark.parametrize("signal", [s for s in Signal if s not in {Signal.LATENCY, Signal.QUEUE, *OPTIONAL_SIGNALS}])
@kinds
def test_no_bound_is_lowered_while_a_signal_is_missing(signal, gap):
    demand_signal = signal if signal in DEMAND_SIGNALS else None
    seen = underused_fleet(demand_signal)
    dark = [without(seen[0], signal, gap), *seen[1:]]
    assert lowers_minimum_with_all_signals(demand_signal)
    assert not lowers_minimum(seen, dark)
    # A wish to lower it that is already there is held with the reason.
    memory = remember(
        instances={n: InstanceState(uid=f"uid-{n}", known=frozenset(seen[0].signals)) for n in "abcd"},
        at=985.0, calm_since=0.0, hpa_min=6, hpa_max=12, hpa_seen_at=0.0,
    )  # fmt: skip
    plan, after = decide(whole_policy(), snapshot(dark, **MINIMUM_OF_SIX), memory)
    assert after.replicas.calm_since is None
    assert plan.hpa is None


@pytest.mark.parametrize(("dark_ticks", "calm_lasts"), [(1, True), (6, False)])
def test_only_a_lasting_data_gap_resets_the_scale_down_timer(dark_ticks, calm_lasts):
    seen = [instance(n, cpu=0.1) for n in "abcd"]
    dark = [without(seen[0], Signal.RATE, Stale(10.0, 90.0)), *seen[1:]]
    _, memory = play(whole_policy(), [seen] * 3 + [dark] * dark_ticks + [seen], hpa=hpa(6, 12), scale=scale(4))
    assert (memory.replicas.calm_since == 1000.0) is calm_lasts


def test_limit_hold_names_the_missing_signal():
    slow = [instance(n, latency=0.9) for n in "abc"]
    dark = [without(slow[0], Signal.ERRORS, Absent("x")), *slow[1:]]
    said = (15, dict.fromkeys("abc", 1 / 3))
    rules = whole_policy(slo={"latency": "500ms"})
    assert play(rules, [slow, slow], said=said)[0][-1].publish.limit == 11
    last = play(rules, [slow, dark], said=said)[0][-1]
    assert last.publish.limit == 15
    assert "no fresh errors from a" in hold(last, "limit").reason


SIGNALS = [Signal.RATE, Signal.CPU, Signal.ERRORS, Signal.LATENCY, Signal.IN_FLIGHT, Signal.MEMORY, Signal.UTILISATION]
an_instance = st.fixed_dictionaries(
    {
        "rate": st.floats(1.0, 200.0),
        "cpu": st.floats(0.05, 1.0),
        "latency": st.floats(0.01, 2.0),
        "errors": st.sampled_from([0.0, 0.001, 0.05, 0.3, 1.0]),
        "in_flight": st.floats(0.0, 200.0),
        "memory": st.floats(0.1, 1.0),
        "utilisation": st.floats(0.05, 1.0),
    }
)


@pytest.mark.slow
@given(
    st.lists(an_instance, min_size=2, max_size=5),
    st.sampled_from(SIGNALS),
    st.sampled_from(list(KINDS.values())),
    st.integers(1, 5),
    st.integers(0, 4),
)
def test_missing_signal_never_raises_a_weight_or_lowers_a_bound(fleet, signal, gap, before, chosen):
    seen = [
        instance(
            name,
            extra={
                Signal.IN_FLIGHT: f["in_flight"],
                Signal.MEMORY: f["memory"],
                Signal.UTILISATION: f["utilisation"],
            },
            **{k: f[k] for k in ("rate", "cpu", "latency", "errors")},
        )
        for name, f in zip("abcde", fleet, strict=False)
    ]
    name = seen[chosen % len(seen)].name
    rules = whole_policy(slo={"latency": "500ms"})
    fields = {"hpa": hpa(5, 12, current_replicas=len(seen), desired_replicas=len(seen)), "scale": scale(len(seen))}
    plans, memory = play(
        rules, [seen] * before, said=(5 * len(seen), dict.fromkeys("abcde"[: len(seen)], 1 / len(seen))), **fields
    )
    stands = plans[-1].publish
    said = (stands.limit, weights(plans[-1]))
    at = 1000.0 + 15.0 * before
    lost = [without(i, signal, gap) if i.name == name else i for i in seen]
    kept, _ = decide(rules, snapshot(seen, at=at, published=published(*said), **fields), memory)
    plan, _ = decide(rules, snapshot(lost, at=at, published=published(*said), **fields), memory)
    # A step in progress may pause, but not reverse. Equal weights in panic mode do not count as a gain, and neither
    # do its share and the minimum weight, which grow when other instances are ejected.
    if not plan.publish.panic:
        least = rules.spec.routing.floor / sum(weight > 0.0 for weight in weights(plan).values())
        share = said[1][name] / (sum(said[1][other] for other, weight in weights(plan).items() if weight) or 1.0)
        assert weights(plan)[name] <= max(weights(kept)[name], share, least) + 1e-9
    assert plan.publish.limit >= stands.limit
    if plan.hpa is not None:
        assert plan.hpa.after.min_replicas >= 5
        assert plan.hpa.after.max_replicas >= 12


@pytest.mark.parametrize(
    ("signals", "code", "cause"),
    [
        pytest.param(None, "MissingData", "hung", id="a hung server is not scraped"),
        pytest.param({Signal.QUEUE: 40.0}, "NotCalm", "longest queue is on hung", id="requests wait in one server"),
        pytest.param({}, "Cooldown", "cooldown", id="the timer runs"),
    ],
)
def test_a_scale_down_timer_that_keeps_restarting_names_the_cause(signals, code, cause):
    seen = [instance(name, cpu=0.1) for name in ("hung", "b", "c", "d")]
    first = instance("hung", cpu=0.1, extra=signals)
    if signals is None:
        first = replace(first, signals=dict.fromkeys(first.signals, Stale(1.0, 900.0)))
    plans, _ = play(whole_policy(), [seen] * 3 + [[first, *seen[1:]]] * 12, hpa=hpa(6, 12), scale=scale(4))
    (reason,) = [hold.reason for hold in plans[-1].holds if hold.field == "minReplicas"]
    assert reason.code.name == code
    assert cause in str(reason)


def test_replicas_that_a_hung_server_keeps_are_not_put_down_to_recent_demand():
    def fleet(rate):
        return [instance(name, rate=rate, cpu=rate / 25) for name in ("hung", "b", "c", "d")]

    hung, *others = fleet(1.0)
    hung = replace(hung, signals=dict.fromkeys(hung.signals, Stale(1.0, 900.0)))
    scaling = {"scaleTargetRef": {"name": "m"}, "minReplicas": {"from": 1, "to": 6}, "demand": {}}
    ticks = [fleet(20.0)] * 8 + [[hung, *others]] * 60
    plans, _ = play(whole_policy(scaling=scaling), ticks, hpa=hpa(4, 12), scale=scale(4))
    (reason,) = [hold.reason for hold in plans[-1].holds if hold.field == "minReplicas"]
    assert reason.code.name == "MissingData"
    assert "hung" in str(reason)
