"""The capacity model: what a fleet shows overrules what was learned about it."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.decide.decide_world import hpa, instance, policy, scale, snapshot

from trimtab_common.signals import Signal
from trimtab_controller.decide.decide import decide
from trimtab_controller.model.capacity_state import CapacityState, LoadState
from trimtab_controller.model.reason import Code
from trimtab_controller.model.replicas_state import RecentDemandState, ReplicasState
from trimtab_controller.model.sample import IDLE, Absent
from trimtab_controller.model.state import PolicyState

START, TICK = 100_000.0, 15.0
MOST = 1000
SETTLE_MINUTES = 30
"""Long enough for the probe to reach its goal under a constant load."""
SCALING = {"scaleTargetRef": {"name": "m"}, "minReplicas": 1, "maxReplicas": MOST, "demand": {}, "warmUp": "1m"}
LLM = policy(signals={"preset": "vllm"}, slo={"ttft": "2s", "itl": "100ms"}, scaling=SCALING)
WEB = policy(scaling=SCALING)


def llm(rps=10.0, *, size=4, output=199.0, prompt=0.0, ttft=0.2, queued=0.0, seconds=4.0, **fields):
    """Return equal replicas that each finish `rps` requests/s of these lengths."""
    signals = {
        Signal.TTFT: ttft,
        Signal.ITL: 0.02,
        Signal.TOKENS: rps * output,
        Signal.IN_FLIGHT: rps * seconds + queued,
        Signal.QUEUE: queued,
    }
    fields["optional_signals"] = {} if prompt is None else {Signal.PREFILL_TOKENS: rps * prompt}
    return [instance(f"{n}", rate=rps, cpu=None, latency=seconds, extra=signals, **fields) for n in range(size)]


def web(served, *, errors=0.0, cpu=None, latency=0.1):
    return [instance(name, rate=served / (1.0 - errors), errors=errors, cpu=cpu, latency=latency) for name in "abcd"]


class Controller:
    def __init__(self, rules=LLM, **stored):
        self.rules = rules
        self.state = PolicyState(replicas=ReplicasState(**stored))
        self.at = START
        self.plans = []

    def show(self, fleet, minutes=10.0, tick=TICK, **fields):
        """Let it observe a fleet for some time, and return its last plan."""
        for _ in range(round(60.0 * minutes / tick)):
            self.at += tick
            service = snapshot(fleet, self.at, hpa=hpa(len(fleet), MOST), scale=scale(len(fleet)), **fields)
            plan, self.state = decide(self.rules, service, self.state)
            self.plans.append(plan)
        return plan


@pytest.fixture
def saturated():
    """A controller that has seen its replicas full at 10 requests/s."""
    controller = Controller()
    controller.show(llm(9.0, revision="a"), 3)
    controller.show(llm(10.0, ttft=9.0, queued=50.0, revision="a"), 4)
    return controller


def hold_codes(plan):
    return {hold.reason.code for hold in plan.holds}


def test_the_throughput_under_a_standing_queue_is_the_capacity(saturated):
    assert saturated.plans[-1].capacity.rps == pytest.approx(9.0, rel=0.01)
    assert saturated.plans[-1].capacity.is_measured
    assert saturated.show(llm(2.0, ttft=9.0, queued=50.0)).capacity.rps == pytest.approx(1.8, rel=0.01)


@pytest.mark.parametrize("lengths", [{"output": 399.0}, {"prompt": 1000.0}], ids=str)
def test_requests_of_twice_the_work_halve_the_requests_that_a_replica_serves(saturated, lengths):
    plan = saturated.show(llm(2.0, **lengths))
    assert plan.capacity.rps == pytest.approx(4.5, rel=0.01)
    assert (plan.demand.unit, plan.demand.arriving) == ("tokens/s", pytest.approx(8 * 400, rel=0.01))


@pytest.mark.slow(except_for=["appears"])
@pytest.mark.parametrize("prompts", [(None, 5000.0), (5000.0, None)], ids=["appears", "disappears"])
def test_a_token_signal_that_comes_or_goes_does_not_change_the_capacity(prompts):
    controller = Controller()
    before, after = (controller.show(llm(prompt=prompt), SETTLE_MINUTES) for prompt in prompts)
    assert after.capacity.rps == pytest.approx(before.capacity.rps)
    assert after.desired_replicas == before.desired_replicas


@pytest.mark.parametrize(
    ("fleet", "least", "most"),
    [
        pytest.param(llm(), 15.6, 15.8, id="far from the SLO"),
        pytest.param(llm(ttft=1.8), 11.0, 11.5, id="near the SLO"),
        pytest.param(llm(queued=1.0), 10.0, 10.5, id="a request waits in each replica"),
        pytest.param([*llm(), replace(llm(1.0)[0], name="new", ready_at=START + 290.0)], 15.6, 15.8, id="one is new"),
    ],
)
def test_the_probe_step_shrinks_with_each_sign_of_saturation(fleet, least, most):
    capacity = Controller().show(fleet, 5).capacity
    assert least <= capacity.rps <= most
    assert not capacity.is_measured


def test_a_load_that_is_served_within_the_slo_raises_the_capacity_within_a_minute():
    controller = Controller()
    controller.show(llm(5.0), 5)
    assert controller.show(llm(25.0), 1).capacity.rps >= 25.0


def test_a_ceiling_limits_probing_until_replicas_serve_clearly_more(saturated):
    assert saturated.show(llm(8.5)).capacity.rps == pytest.approx(9.0, rel=0.01)
    assert saturated.show(llm(20.0)).capacity.rps >= 17.0


@pytest.mark.slow
def test_a_measured_capacity_outlasts_a_quiet_night(saturated):
    assert saturated.show(llm(1.0, size=1), 360, tick=60.0).capacity.rps == pytest.approx(9.0, rel=0.01)


def test_the_ceiling_of_a_slowdown_goes_once_the_replicas_are_fast_again():
    controller = Controller()
    controller.show(llm(10.0, ttft=1.8))
    controller.show(llm(3.0, seconds=14.0, ttft=9.0, queued=50.0))
    assert controller.show(llm(2.5, seconds=14.0)).capacity.rps < 3.0
    assert controller.show(llm(2.5)).capacity.rps > 3.5


def test_a_compute_bound_server_keeps_its_ceiling_although_its_batch_shrinks_after_an_overload():
    controller = Controller()
    controller.show(llm(8.0, seconds=1.0), 5)
    controller.show(llm(10.0, seconds=10.0), 20)
    controller.show(llm(10.0, seconds=20.0, ttft=9.0, queued=50.0), 4)
    assert controller.show(llm(8.0, seconds=1.0)).capacity.rps == pytest.approx(9.0, rel=0.01)


@pytest.mark.parametrize(
    ("revisions", "is_kept"),
    [("aaaa", True), ("aabb", True), ([None] * 4, True), ("bbbb", False)],
    ids=["same", "mixed", "unknown", "new"],
)
def test_the_capacity_is_learned_again_once_another_revision_serves_everything(saturated, revisions, is_kept):
    fleet = [replace(one, revision=name) for one, name in zip(llm(5.0), revisions, strict=True)]
    capacity = saturated.show(fleet, 1).capacity
    assert capacity.is_measured == is_kept
    assert capacity.rps <= 9.01


@pytest.mark.parametrize(
    ("cores", "is_kept"),
    [([4, 4, 4, 4], True), ([4, 4, 4, 5], True), ([None] * 4, True), ([8] * 4, False), ([4, 2, 2, 2], False)],
    ids=["same", "a small step", "unknown", "larger", "smaller"],
)
def test_the_capacity_is_learned_again_after_a_resize_in_place(saturated, cores, is_kept):
    saturated.show(llm(5.0, revision="a", cpu_cores=4), 1)
    fleet = [replace(one, cpu_cores=each) for one, each in zip(llm(5.0, revision="a"), cores, strict=True)]
    assert saturated.show(fleet, 1).capacity.is_measured == is_kept


def test_an_slo_violation_at_a_low_load_leaves_the_capacity_alone(saturated):
    saturated.show(llm(2.0))
    plan = saturated.show(llm(2.0, ttft=9.0))
    assert plan.capacity.rps == pytest.approx(9.0, rel=0.01)
    assert Code.ReplicasDoNotHelp in hold_codes(plan)


def test_an_unreachable_slo_is_reported_and_the_fleet_still_follows_its_load():
    controller = Controller()
    size = 4
    for _ in range(8):
        size = controller.show(llm(40.0 / size, size=size, ttft=3.0), 4).desired_replicas
    assert 5 <= size <= 8
    assert Code.ReplicasDoNotHelp not in hold_codes(controller.plans[10])
    assert Code.ReplicasDoNotHelp in hold_codes(controller.plans[-1])
    assert controller.show(llm(10.0 / size, size=size, ttft=3.0), 15).hpa.after.min_replicas < size


@pytest.mark.parametrize(("own", "pooled", "is_slow"), [(9.0, 1.0, False), (1.0, 3.0, True)])
def test_the_fleet_is_judged_by_the_sum_of_its_histograms(own, pooled, is_slow):
    plan = Controller().show(llm(ttft=own), 1, fleet_quantiles={Signal.TTFT: pooled})
    assert (plan.level.slow is not None, plan.level.objectives[0].measured) == (is_slow, pooled)


def test_a_few_late_requests_do_not_lower_the_capacity_where_requests_are_rare():
    controller = Controller()
    before = controller.show(llm(0.1), 20)
    after = controller.show(llm(0.1, ttft=30.0), 3)
    assert (after.capacity.rps, after.capacity.is_measured) == (pytest.approx(before.capacity.rps), False)


@pytest.mark.parametrize(("ttft", "is_missing"), [(IDLE, False), (Absent("no series"), True)], ids=["empty", "gone"])
def test_an_empty_histogram_of_a_scraped_server_is_not_missing_data(ttft, is_missing):
    controller = Controller()
    controller.show(llm(), 1)
    assert bool(controller.show(llm(ttft=ttft), 1).level.missing) == is_missing


@pytest.mark.slow(except_for=["0.1"])
@pytest.mark.parametrize("cpu", [None, 0.1, 0.4, 1.0])
def test_the_capacity_of_a_web_server_within_the_slo_is_a_lower_bound_at_any_cpu_usage(cpu):
    plan = Controller(WEB).show(web(10.0, cpu=cpu), SETTLE_MINUTES)
    assert (plan.demand.unit, plan.demand.capacity) == ("requests/s", pytest.approx(15.7))
    assert not plan.capacity.is_measured


@pytest.mark.parametrize(
    ("fleet", "rps"),
    [
        pytest.param(web(12.0, errors=0.3), 0.9 * 12.0, id="it serves more and refuses the rest"),
        pytest.param(web(5.0, errors=0.5), 15.7, id="it is broken"),
    ],
)
def test_a_server_without_a_queue_is_full_when_it_refuses_requests(fleet, rps):
    controller = Controller(WEB)
    controller.show(web(10.0), SETTLE_MINUTES)
    assert controller.show(fleet).capacity.rps == pytest.approx(rps, rel=0.01)


@pytest.mark.parametrize(
    "fleet",
    [
        pytest.param(llm(100.0, queued=5.0), id="waiting for the next batch"),
        pytest.param(llm(0.0, queued=50.0, ttft=IDLE), id="hung"),
    ],
)
def test_a_queue_that_is_not_due_to_load_is_not_a_standing_queue(fleet):
    controller = Controller()
    controller.show(fleet, 5)
    assert controller.state.replicas.queue_since is None


amounts = st.floats(1e-3, 1e6)
times = st.floats(0.0, START)
stored_states = st.fixed_dictionaries(
    {
        "load": st.none()
        | st.builds(LoadState, times, samples=st.integers(0, 10**6), served_rps=amounts, request_cost=amounts),
        "capacity": st.none()
        | st.builds(CapacityState, times, amounts, amounts, amounts, ceiling=st.none() | amounts, violated_at=times),
        "recent_demand": st.builds(RecentDemandState, stabilized_replicas=st.integers(0, 30)),
    }
)
workloads = st.fixed_dictionaries(
    {"rps": st.floats(0.01, 50.0), "output": st.floats(0.0, 8000.0), "prompt": st.none() | st.floats(0.0, 30_000.0)}
)


@pytest.mark.slow
@given(
    stored=stored_states,
    earlier=workloads,
    later=workloads,
    size=st.integers(1, 6),
    wait_seconds=st.floats(0.6, 60.0),
    minutes=st.sampled_from([0.25, 2.0]),
)
def test_a_standing_queue_never_lowers_the_desired_replicas_and_raises_them_within_two_minutes(
    *, stored, earlier, later, size, wait_seconds, minutes
):
    controller = Controller(**stored)
    controller.show(llm(size=size, **earlier), minutes)
    first = len(controller.plans) - 1
    controller.show(llm(size=size, ttft=wait_seconds, queued=2.0 + wait_seconds * later["rps"], **later), 3)
    desired = [plan.desired_replicas for plan in controller.plans[first:]]
    assert desired == sorted(desired)
    assert desired[round(120.0 / TICK)] > size
