"""When a busy tenant starts and stops yielding, through the gateway's code in virtual time."""

from dataclasses import replace
from math import inf

import pytest

from bench.llm_routing.workloads import WORKLOADS, Run, TracePaths
from bench.simulated_gateway.comparisons import BATCH, COMPUTE_BOUND, FLOOD, TWO_SERVERS, workers
from bench.simulated_gateway.fleets import Fleet
from bench.simulated_gateway.scenes import Scene, after_burst, steady
from bench.simulated_gateway.simulation import Simulation
from lab.sim.step_engine import StepProfile
from trimtab_gateway.admission.gates import decode_capacity
from trimtab_gateway.admission.waiter import YieldReason

LARGE_MODEL = StepProfile(weights_seconds=0.02, token_seconds=160e-6, max_step_tokens=2048)


def play(scene):
    """Return the result, and how many requests have yielded."""
    simulation = Simulation(scene, 1, has_admission=True)
    result = simulation.play()
    return result, sum(each.hold_queue.counters.yielded[YieldReason.FLOOD] for each in simulation.gateways.services)


BURSTS = [
    pytest.param({"retries": 2}, id="retries"),
    pytest.param({"delayed_share": 1.0}, id="downloads"),
    pytest.param({"is_streaming": False}, id="not streamed"),
    pytest.param({"gateways": 3}, id="three gateways"),
]


@pytest.mark.parametrize("options", BURSTS)
def test_a_tenant_stops_yielding_once_its_load_fits_the_fleet_again(options, monkeypatch):
    monkeypatch.setattr(decode_capacity, "BURST_REQUESTS", inf)  # so that every burst becomes a flood
    result, yielded = play(after_burst(**options))
    assert yielded > 500
    assert result.within_slo > 0.99


@pytest.mark.parametrize("options", BURSTS)
def test_a_tenant_is_served_in_full_after_its_burst(options):
    result, _ = play(after_burst(**options))
    assert result.within_slo > 0.99


@pytest.mark.parametrize(
    ("rate", "seconds", "delayed_share"),
    [pytest.param(45, 40, 0.0, id="only its own"), pytest.param(10, 200, 1.0, id="those of all tenants")],
)
def test_downloads_do_not_make_a_busy_tenant_yield(rate, seconds, delayed_share):
    rare = steady(0.5, seconds, tenant="rare", delayed_share=delayed_share)
    result, yielded = play(Scene(steady(rate, seconds, delayed_share=1.0), rare))
    assert yielded == 0
    assert result.within_slo > 0.99


def test_a_flood_just_above_the_capacity_is_not_let_back_in_at_every_review():
    rare = steady(1, 120, tenant="rare")
    result, _ = play(Scene(rare, steady(8.5, 120), profile=LARGE_MODEL, warm_up_seconds=14))
    assert result.within_slo >= 0.9


@pytest.mark.parametrize("gateways", [1, 3])
@pytest.mark.parametrize("shape", [(8, 8000, 20), (16, 2500, 20)], ids=["8 workers", "16 workers"])
def test_a_few_workers_with_short_responses_yield_to_a_tenant_with_more_open_requests(shape, gateways):
    workload = replace(WORKLOADS["flood"], speeds=(1.0, 1.0), load=0.5)
    result = Fleet(Run(workload, 1, TracePaths()), gateways=gateways).play(workers(*shape, 50.0), FLOOD)
    assert result.within_slo >= 0.9
    assert result.background_rps > 0.3


@pytest.mark.parametrize("sender", [FLOOD, BATCH], ids=["flood", "batch job"])
def test_three_gateways_without_redis_divide_the_spare_prefill_time(sender):
    workload = replace(WORKLOADS["flood"], seconds=160.0)
    fleet = Fleet(Run(workload, 1, TracePaths()), gateways=3, tenants=4, redis_fails_at=20.0)
    result = fleet.play(workers(48, 2500, 20, 50.0), sender)
    assert result.within_slo >= 0.9
    assert result.background_rps > 2


def test_a_burst_that_must_wait_for_decode_capacity_is_counted():
    workload = replace(TWO_SERVERS, seconds=80.0)
    fleet = Fleet(Run(workload, 1, TracePaths()), tenants=2, profile=COMPUTE_BOUND)
    fleet.play(workers(600, 200, 300, 50.0), FLOOD)
    (service,) = fleet.gateways.services
    assert service.hold_queue.counters.yielded["burst"] > 0
