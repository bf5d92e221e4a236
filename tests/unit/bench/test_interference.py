"""Floods and batch jobs on small fleets, with tight targets and without streams, in virtual time."""

from dataclasses import replace

import pytest

from bench.llm_routing.workloads import Run, TracePaths
from bench.simulated_gateway.comparisons import BATCH, COMPUTE_BOUND, FLOOD, TWO_SERVER_VARIANTS, TWO_SERVERS, workers
from bench.simulated_gateway.fleets import Fleet
from bench.simulated_gateway.regressions import UNSTREAMED_FLOOD
from bench.simulated_gateway.scenes import FAST_PREFILL, SCENES, Scene, Traffic, steady
from bench.simulated_gateway.simulation import Simulation
from trimtab_gateway.dashboard.data import _describe_yielding


def play(variant, background, sender):
    workload = replace(TWO_SERVERS, seconds=400.0, warm_up_share=0.25)
    fleet = Fleet(Run(workload, 2, TracePaths()), tenants=2, **TWO_SERVER_VARIANTS[variant])
    return fleet.play(background, sender)


@pytest.mark.parametrize("start_at", [0.0, 50.0], ids=["from the start", "later"])
def test_a_flood_yields_although_no_client_streams(start_at):
    result = play("no streams", workers(32, 8000, 300, start_at), UNSTREAMED_FLOOD)
    assert result.within_slo >= 0.9
    assert result.background_rps > 0.5


@pytest.mark.parametrize(
    ("variant", "shape", "least_rps"),
    [
        pytest.param("ITL of 50 ms", (32, 8000, 300), 0.1, id="a tight ITL target"),
        pytest.param("streams", (16, 40_000, 100), 0.06, id="prefills longer than the SLO"),
    ],
)
def test_two_servers_keep_the_slo_beside_a_batch_job(variant, shape, least_rps):
    result = play(variant, workers(*shape, 50.0), BATCH)
    assert result.within_slo >= 0.9
    assert result.background_rps > least_rps


def test_a_batch_job_with_long_contexts_does_not_lengthen_the_steps_beyond_the_itl_target():
    job = steady(6, 90, input_tokens=(4000, 4000), output_tokens=(1500, 2500), priority="low")
    scene = Scene(steady(1, 90), job, itl_slo_seconds=0.03, warm_up_seconds=30)
    assert Simulation(scene, 1, has_admission=True).play().within_slo >= 0.9


def test_a_tenant_near_the_capacity_is_not_refused_while_responses_are_fast():
    assert Simulation(SCENES["two tenants, long prompts, 3 gateways"], 1, has_admission=True).play().refused == 0


@pytest.mark.parametrize("is_streaming", [True, False], ids=["streams", "no streams"])
def test_servers_that_are_too_slow_for_the_itl_target_do_not_keep_a_tenant_yielding(is_streaming):
    busy, rare = (steady(rate, 200, tenant=f"{rate}", is_streaming=is_streaming) for rate in (3, 0.5))
    scene = Scene(busy, rare, profile=replace(FAST_PREFILL, weights_seconds=0.15), warm_up_seconds=60)
    assert Simulation(scene, 1, has_admission=True).play().refused == 0


def test_long_responses_never_fill_compute_bound_servers_beyond_the_itl_target():
    workload = replace(TWO_SERVERS, seconds=100.0, warm_up_share=0.3, speeds=(1.0,))
    fleet = Fleet(Run(workload, 1, TracePaths()), tenants=2, profile=COMPUTE_BOUND)
    result = fleet.play(workers(200, 200, 1500, 30.0), FLOOD)
    assert result.within_slo >= 0.95
    assert result.tokens_per_second > 500


def test_the_dashboard_names_a_tenant_whose_burst_waits_for_room():
    workload = replace(TWO_SERVERS, seconds=60.0)
    fleet = Fleet(Run(workload, 1, TracePaths()), profile=COMPUTE_BOUND)
    queue = fleet.gateways.services[0].hold_queue
    rows = []
    fleet.timeline.call_later(51.0, lambda: rows.extend(_describe_yielding(queue, fleet.timeline.monotonic())))
    fleet.play(workers(200, 200, 300, 50.0), FLOOD)
    assert [(row["reason"], row["tenant"], row["waits_for"]) for row in rows] == [
        ("burst", "background-0", "batch_slots")
    ]


@pytest.mark.parametrize("is_streaming", [True, False], ids=["streamed", "not streamed"])
def test_a_tenant_gets_large_batches_on_servers_that_decode_them_in_time(is_streaming):
    sizes = {"input_tokens": (100, 300), "output_tokens": (500, 1500)}
    busy = Traffic(((40, 2), (60, 20)), is_streaming=is_streaming, **sizes)
    scene = Scene(busy, steady(0.5, 100, tenant="rare", is_streaming=is_streaming))
    assert Simulation(scene, 1, has_admission=True).play().refused < 0.01
