"""Learned replica capacity: the lower bound, upward probing, and the ceiling from saturation."""

from dataclasses import replace

import pytest
from decide_world import instance, policy, view
from hypothesis import given
from hypothesis import strategies as st

from trimtab_controller.decide.replicas.replica_capacity import (
    is_capacity_measured,
    learn_capacity,
    target_rps_per_replica,
)
from trimtab_controller.model.sample import Signal

RULES = policy(signals={"preset": "vllm"}, slo={"ttft": "2s", "itl": "100ms"})
TOKENS = 200.0
"""Of an answer."""


def llm(company, *, ttft=0.2, alone=0.020, rise=0.0005, size=4, queued=None):
    """A fleet whose tokens take `alone` seconds, and `rise` more for each answer that is written at once."""
    seconds = alone + rise * company
    tokens = company / seconds
    known = {
        Signal.TTFT: ttft,
        Signal.ITL: seconds,
        Signal.TOKENS: tokens,
        Signal.ITL_MEAN: seconds,
        Signal.IN_FLIGHT: company,
        Signal.QUEUE: queued,
    }
    return [
        instance(f"{n}", rate=tokens / TOKENS, cpu=None, latency=TOKENS * seconds, extra=known) for n in range(size)
    ]


def learned(fleets, before=None, start=1000.0, rules=RULES, *, helps=True):
    """(state, requests/s of one replica at its target) after these fleets, 15 s apart."""
    for number, fleet in enumerate(fleets):
        seen = view(fleet, rules, at=start + 15.0 * number)
        before = learn_capacity(seen, before, 0.0, replicas_would_help=helps)
    return before, target_rps_per_replica(before, seen)


def test_longer_outputs_lower_request_capacity_but_not_token_throughput():
    state, _ = learned([llm(company) for company in (12, 15, 18, 15) * 5])
    longer = [
        instance(
            i.name,
            rate=i.signals[Signal.RATE].value / 2.0,
            cpu=None,
            latency=9.0,
            extra={s: v.value for s, v in i.signals.items() if s is not Signal.RATE},
        )
        for i in llm(6)
    ]
    _, found = learned([longer] * 160, state, 1300.0)
    assert found == pytest.approx(1.25 * 18.0 / 0.029 / TOKENS / 2.0, rel=0.01)


@pytest.mark.parametrize(
    ("ttft", "more"),
    [
        pytest.param(0.2, 1.4, id="tokens take half of the SLO: it will be seen to come"),
        pytest.param(1.5, 1.2, id="no farther than that"),
    ],
)
def test_capacity_is_probed_upwards_while_the_slo_has_headroom(ttft, more):
    _, found = learned([llm(60.0, ttft=ttft)] * 240)
    assert found == pytest.approx(more * 60.0 / 0.050 / TOKENS, rel=0.01)


def test_probe_step_is_small_when_slo_headroom_is_unknown():
    fleet = llm(12.0, alone=0.005)
    _, after = learned([fleet] * 240)
    assert after == pytest.approx(1.25 * 12.0 / 0.011 / TOKENS, rel=0.01)


def test_throughput_that_violated_the_slo_is_remembered():
    state, before = learned([llm(company) for company in (12, 15, 18, 15) * 5])
    full = [llm(18.0, ttft=9.0), llm(17.9, ttft=9.0)] * 10
    state, after = learned(full, state, 1300.0)
    served = 18.0 / 0.029 / TOKENS
    assert after < before
    assert after == pytest.approx(0.85 * served, rel=0.01)
    _, later = learned([llm(5.0), llm(7.0)] * 20, state, 1600.0)
    assert later == pytest.approx(after, rel=0.02)


def test_throughput_while_draining_a_backlog_is_not_taken_as_safe():
    state, _ = learned([llm(6.0)] * 40)
    before = state.safe_throughput
    state, _ = learned([llm(30.0, ttft=9.0)] * 8, state, 1600.0, helps=False)
    state, _ = learned([llm(6.0)] * 40, state, 1720.0)
    assert before <= state.safe_throughput <= 1.25 * 6.0 / 0.023 + 1e-9


def test_slo_violation_unrelated_to_load_sets_no_ceiling():
    state, before = learned([llm(company) for company in (12, 15, 18, 15) * 5])
    _, after = learned([llm(6.0, ttft=9.0)] * 20, state, 1300.0, helps=False)
    assert after == pytest.approx(before, rel=0.05)


def test_slo_violations_at_falling_load_do_not_collapse_the_capacity():
    """Each new, empty replica would lower what one is seen to serve."""
    state, _ = learned([llm(12.0)] * 40)
    state, _ = learned([llm(12.0 / n, ttft=9.0) for n in range(1, 60)], state, 1600.0)
    assert state.throughput_ceiling >= 0.4 * 12.0 / 0.026


def test_web_server_capacity_is_derived_from_cpu_utilisation():
    _, found = learned([[instance(n, rate=10.0, cpu=0.4) for n in "ab"]] * 4, rules=policy())
    assert found == pytest.approx(0.7 * 25.0)


def test_replica_with_incomplete_rate_windows_is_not_learned_from():
    new = [
        instance(
            "new", rate=1.0, cpu=None, latency=9.0, ready_at=990.0, extra={Signal.TOKENS: 9.0, Signal.ITL_MEAN: 9.0}
        )
    ]
    _, found = learned([[*llm(12.0), *new]] * 3)
    assert found == pytest.approx(1.25 * 12.0 / 0.026 / TOKENS, rel=0.02)


@given(st.lists(st.tuples(st.floats(0.01, 1e4), st.floats(0.0, 1e3), st.floats(1e-4, 10.0)), min_size=1, max_size=40))
def test_learned_capacity_is_valid_or_unknown_for_any_input(seen):
    state, found = learned([llm(company, ttft=ttft, alone=alone) for company, ttft, alone in seen])
    assert found is None or 0.0 < found < 1e9
    assert state is None or state.throughput_ceiling is None or state.throughput_ceiling > 0.0


def test_capacity_learned_from_requests_carries_over_to_token_metrics():
    """Prometheus' history has answers/s only."""
    fleet = llm(15)
    plain = [instance(i.name, rate=i.signals[Signal.RATE].value, cpu=None, latency=0.4) for i in fleet]
    before, without = learned([plain] * 3, rules=policy(signals={"preset": "vllm"}, slo={"latency": "1s"}))
    _, found = learned([fleet], before, start=1045.0)
    assert found == pytest.approx(without, rel=0.05)


def failing(served, errors):
    """Quick servers that tell only whole answers. Each answers so many requests/s, and others fail."""
    known = {Signal.IN_FLIGHT: served * 0.1}
    return [instance(f"{n}", rate=served / (1.0 - errors), errors=errors, cpu=None, extra=known) for n in range(4)]


@pytest.mark.parametrize(
    ("then", "expected"),
    [
        pytest.param(failing(12.0, 0.3), 0.85 * 12.0, id="it serves more and refuses the rest: it is full"),
        pytest.param(failing(5.0, 0.5), 1.25 * 10.0, id="it serves less: it is broken, and no replica would help"),
    ],
)
def test_failed_requests_do_not_count_as_throughput(then, expected):
    _, found = learned([failing(10.0, 0.0)] * 200 + [then] * 40, rules=policy())
    assert found == pytest.approx(expected, rel=0.01)


def test_errors_far_below_proven_throughput_set_no_ceiling():
    day = [failing(3.0, 0.0)] * 200 + [failing(10.0, 0.0)] * 100 + [failing(4.0, 0.0)] * 20
    state, _ = learned(day + [failing(4.0, 0.2)] * 8, rules=policy())
    assert state.typical_throughput < 4.0
    assert (state.throughput_ceiling, state.safe_throughput) == (None, pytest.approx(12.5, rel=0.01))


def test_probing_stops_while_the_error_slo_is_violated():
    assert learned([failing(10.0, 0.03)] * 40, rules=policy())[1] == pytest.approx(10.0)


def test_constant_background_errors_do_not_lower_capacity():
    state, _ = learned([failing(10.0, 0.08)] * 240 * 24, rules=policy())
    assert target_rps_per_replica(state, view(failing(10.0, 0.08), policy())) >= 10.0


def waiting(company, *ttft, queued=1):
    """A fleet whose replicas have these times to the first token."""
    return [llm(company, ttft=seconds, rise=0.0, size=len(ttft), queued=queued)[n] for n, seconds in enumerate(ttft)]


def test_fleet_never_within_slo_gets_a_capacity_once_more_replicas_would_help():
    state, found = learned([llm(20.0, ttft=9.0)] * 4, helps=False)
    assert found is None
    _, found = learned([llm(20.0, ttft=9.0)] * 4, state, start=1060.0)
    assert found == pytest.approx(0.85 * 20.0 / 0.030 / TOKENS)


def test_load_that_violates_the_slo_raises_the_lower_bound_only_to_a_part_of_it():
    state, before = learned([llm(company) for company in (2.0, 2.5, 3.0, 2.5) * 20])
    _, after = learned([llm(company, ttft=9.0) for company in (4.0, 5.0, 6.0, 7.0)], state, start=2200.0)
    assert before < after == pytest.approx(0.6 * 7.0 / 0.0235 / TOKENS)


def test_late_first_tokens_without_a_waiting_request_set_no_ceiling():
    for ttft in ((0.2, 0.2, 0.2, 1.5), (0.2, 0.2, 6.0, 6.0)):
        state, _ = learned([waiting(2.0, *[0.2] * 4, queued=0)] * 40 + [waiting(2.0, *ttft, queued=0)] * 8)
        assert (state.throughput_ceiling, state.has_saturated) == (None, False)


def test_load_that_is_served_easily_raises_the_lower_bound_at_once():
    state, found = learned([llm(2.0, rise=0.0)] * 40 + [llm(10.0, rise=0.0)])
    assert found == pytest.approx(1.25 * 10.0 / 0.020 / TOKENS)
    assert not is_capacity_measured(state, view(llm(10.0), RULES))


def test_a_ceiling_goes_when_replicas_serve_clearly_more_within_the_slo():
    state, _ = learned([llm(6.0, rise=0.0)] * 40 + [llm(6.0, rise=0.0, ttft=9.0)] * 8)
    assert is_capacity_measured(state, view(llm(6.0), RULES))
    state, found = learned([llm(12.0, rise=0.0)] * 12, state, 1720.0)
    assert state.throughput_ceiling is None
    assert found >= 12.0 / 0.020 / TOKENS


def test_a_measured_ceiling_outlasts_a_quiet_night():
    state, before = learned([llm(20.0, rise=0.0)] * 40 + [llm(20.0, rise=0.0, ttft=9.0)] * 8)
    state, after = learned([llm(2.0, rise=0.0)] * 240 * 8, state, 1720.0)
    assert state.has_saturated
    assert after == pytest.approx(before, rel=0.01)


@pytest.mark.parametrize(
    ("revisions", "is_kept"),
    [("aaaa", True), ("aabb", True), ([None] * 4, True), ("bbbb", False)],
    ids=["same", "mixed", "unknown", "new"],
)
def test_the_capacity_is_learned_again_once_another_revision_serves_everything(revisions, is_kept):
    def fleet(names, company, **options):
        return [replace(one, revision=name) for one, name in zip(llm(company, **options), names, strict=True)]

    state, before = learned([fleet("aaaa", 20.0)] * 40 + [fleet("aaaa", 20.0, ttft=9.0)] * 8)
    state, after = learned([fleet(revisions, 15.0)], state, 1720.0)
    assert state.has_saturated == is_kept
    assert after <= 1.001 * before
