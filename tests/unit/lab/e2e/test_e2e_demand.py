"""When the demand suite of `make e2e` passes."""

from collections import Counter
from functools import partial

import pytest

from lab.e2e import demand
from lab.e2e.client_latency import judge_recovery
from lab.e2e.clients import Request
from lab.e2e.commands import E2eError
from lab.e2e.fleet import enforce
from lab.e2e.timeline import Sample
from lab.e2e.verdict import OK, Results, ScalingVerdict

LOWER_BOUND = {"rps": 1.5, "is_measured": False, "summary": "at least 1.5 requests/s"}
MEASURED = {"rps": 2.3, "is_measured": True, "summary": "2.3 requests/s (measured)"}
SURGE = Counter({OK: 900, demand.REFUSED: 450})
"""A minute of the surge: 15 requests/s are answered, and 7.5 refused."""


def sample(replicas=2, cpu_percent=10, **dashboard):
    return Sample(replicas, cpu_percent, {"limit": None, **dashboard})


def answered(*latencies):
    return [Request(float(index), latency, OK) for index, latency in enumerate(latencies)]


@pytest.mark.parametrize(
    ("tick", "explained", "fails"),
    [
        (sample(capacity=LOWER_BOUND), LOWER_BOUND, False),
        (sample(capacity=LOWER_BOUND), MEASURED, True),
        (sample(capacity=MEASURED), LOWER_BOUND, True),
        (sample(3, capacity=LOWER_BOUND), LOWER_BOUND, True),
    ],
)
def test_light_load_must_neither_measure_the_capacity_nor_move_the_fleet(tick, explained, fails):
    assert bool(demand.judge_light_load([sample(), tick], explained).failure) is fails


@pytest.mark.parametrize(
    ("last", "fails"),
    [
        (sample(4), False),
        (sample(2), True),
        (sample(4, cpu_percent=80), True),
        (sample(4, cpu_percent=None), True),
        (sample(4, limit=8), True),
    ],
)
def test_the_replicas_must_rise_without_help_from_the_cpu_target_or_a_limit(last, fails):
    assert bool(demand.judge_scale_up([last]).failure) is fails


@pytest.mark.parametrize(
    ("sent", "recent", "fails"),
    [
        (answered(9.0, 0.8), answered(0.8), False),
        (answered(0.8, 0.8), answered(0.8), True),
        (answered(9.0, 2.1), answered(2.1), True),
        (answered(9.0), [Request(1.0, 0.01, "503")], True),
        (answered(9.0), [], True),
    ],
)
def test_the_slo_must_be_violated_first_and_met_in_the_end(sent, recent, fails):
    assert bool(judge_recovery(sent, recent, demand.SLO_SECONDS).failure) is fails


@pytest.mark.parametrize(
    ("waiting", "refused_rps", "outcomes", "fails"),
    [(9, 7.4, SURGE, False), (0, 7.4, SURGE, True), (9, 3.7, SURGE, True), (9, 0.0, Counter(ok=900), True)],
)
def test_the_controller_must_see_held_requests_and_the_clients_refusals(waiting, refused_rps, outcomes, fails):
    assert bool(demand.judge_admission([sample(waiting=waiting, refused=refused_rps)], outcomes).failure) is fails


@pytest.mark.parametrize(
    ("arriving_rps", "outcomes", "replicas", "fails"),
    [(22.0, SURGE, 6, False), (15.0, SURGE, 6, True), (22.0, Counter(ok=1320), 6, True), (22.0, SURGE, 4, True)],
)
def test_the_demand_must_include_the_requests_that_no_server_saw(arriving_rps, outcomes, replicas, fails):
    last = sample(replicas, demand={"arriving": arriving_rps, "replicas": 10})
    assert bool(demand.judge_demand([last], outcomes).failure) is fails


@pytest.mark.parametrize(
    ("capacity", "fails"), [(MEASURED, False), (MEASURED | {"rps": 25.7}, True), (LOWER_BOUND, True), (None, True)]
)
def test_saturation_must_measure_a_capacity_that_a_replica_has(capacity, fails):
    assert bool(demand.judge_saturated_capacity(capacity).failure) is fails


@pytest.mark.parametrize(("counts", "fails"), [([6, 2], False), ([6, 3], True), ([6, 1], True), ([2], True)])
def test_the_fleet_must_fall_to_its_minimum(counts, fails):
    assert bool(demand.judge_scale_down(counts, 500.0).failure) is fails


@pytest.mark.parametrize(
    ("sent", "fails"),
    [
        (answered(0.8), False),
        (answered(2.1), True),
        ([*answered(0.8) * 99, Request(1.0, 0.1, "503")], True),
        ([], True),
    ],
)
def test_the_scale_down_must_keep_the_slo_and_lose_no_request(sent, fails):
    assert bool(demand.judge_quiet_period(sent).failure) is fails


@pytest.mark.parametrize("edit", [partial(enforce, slo_seconds=2), demand.enable_admission])
def test_an_edit_fails_if_init_no_longer_suggests_it(edit):
    with pytest.raises(E2eError, match="expected one line"):
        edit("spec:\n  routing: {}\n")


def test_a_failed_check_fails_the_run():
    results = Results(demand=[ScalingVerdict("scale-up", "2 replicas", "too few")], is_complete=True)
    assert not results.has_passed
    assert "scale-up: too few" in results.format()
