"""When a busy tenant starts and stops yielding, through the gateway's code in virtual time."""

from dataclasses import replace

import pytest

from bench.llm_routing.workloads import WORKLOADS, Run, TracePaths
from bench.simulated_gateway.comparisons import BATCH, COMPUTE_BOUND, FLOOD, TWO_SERVERS, workers
from bench.simulated_gateway.fleets import Fleet
from bench.simulated_gateway.regressions import play_as_flood, play_scene
from bench.simulated_gateway.scenes import FAST_PREFILL, Scene, after_burst, steady

LARGE_MODEL = replace(
    FAST_PREFILL, weights_seconds=0.02, decode_token_seconds=160e-6, prefill_token_seconds=160e-6, max_step_tokens=2048
)


def test_a_tenant_stops_yielding_once_its_load_fits_the_fleet_again():
    result = play_as_flood(after_burst(delayed_share=1.0))
    assert result["yielded"] > 500
    assert result["within_slo"] > 0.99


def test_a_tenant_is_served_in_full_after_its_burst():
    assert play_scene(after_burst(is_streaming=False))["within_slo"] > 0.99


@pytest.mark.parametrize(
    ("rate", "seconds", "delayed_share"),
    [pytest.param(45, 40, 0.0, id="only its own"), pytest.param(10, 200, 1.0, id="those of all tenants")],
)
def test_downloads_do_not_make_a_busy_tenant_yield(rate, seconds, delayed_share):
    rare = steady(0.5, seconds, tenant="rare", delayed_share=delayed_share)
    result = play_scene(Scene(steady(rate, seconds, delayed_share=1.0), rare))
    assert result["yielded"] == 0
    assert result["within_slo"] > 0.99


def test_a_flood_just_above_the_capacity_is_not_let_back_in_at_every_review():
    rare = steady(1, 120, tenant="rare")
    result = play_scene(Scene(rare, steady(8.5, 120), profile=LARGE_MODEL, warm_up_seconds=14))
    assert result["within_slo"] >= 0.9


@pytest.mark.parametrize("shape", [(8, 8000, 20), (16, 2500, 20)], ids=["8 workers", "16 workers"])
def test_a_few_workers_with_short_responses_yield_to_a_tenant_with_more_open_requests(shape):
    workload = replace(WORKLOADS["flood"], speeds=(1.0, 1.0), load=0.5)
    result = Fleet(Run(workload, 1, TracePaths())).play(workers(*shape, 50.0), FLOOD)
    assert result.within_slo >= 0.9
    assert result.background_rps > 0.3


def test_three_gateways_without_redis_divide_the_spare_prefill_time():
    workload = replace(WORKLOADS["flood"], seconds=160.0)
    fleet = Fleet(Run(workload, 1, TracePaths()), gateways=3, tenants=4, redis_fails_at=20.0)
    result = fleet.play(workers(48, 2500, 20, 50.0), BATCH)
    assert result.within_slo >= 0.9
    assert result.background_rps > 2


def test_a_burst_that_must_wait_for_decode_capacity_is_counted():
    workload = replace(TWO_SERVERS, seconds=55.0)
    fleet = Fleet(Run(workload, 1, TracePaths()), tenants=2, profile=COMPUTE_BOUND)
    fleet.play(workers(200, 200, 300, 50.0), FLOOD)
    (service,) = fleet.gateways.services
    assert service.hold_queue.counters.yielded["burst"] > 0
