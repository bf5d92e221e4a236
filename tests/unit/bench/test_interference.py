"""Floods and batch jobs on small fleets, with tight targets and without streams, in virtual time."""

from dataclasses import replace

import pytest

from bench.llm_routing.workloads import Run, TracePaths
from bench.simulated_gateway.comparisons import BATCH, COMPUTE_BOUND, FLOOD, TWO_SERVER_VARIANTS, TWO_SERVERS, workers
from bench.simulated_gateway.fleets import Fleet
from bench.simulated_gateway.scenes import SCENES, Scene, Traffic, steady
from bench.simulated_gateway.simulation import Simulation
from lab.sim.step_engine import StepProfile
from trimtab_gateway.dashboard.data import _describe_yielding

UNSTREAMED_FLOOD = FLOOD._replace(is_streaming=False)


def play(variant, background, sender, gateways=1, seed=2, seconds=400.0):
    workload = replace(TWO_SERVERS, seconds=seconds, warm_up_share=100.0 / seconds)
    fleet = Fleet(Run(workload, seed, TracePaths()), gateways=gateways, tenants=2, **TWO_SERVER_VARIANTS[variant])
    return fleet.play(background, sender)


@pytest.mark.parametrize("start_at", [0.0, 50.0], ids=["from the start", "later"])
@pytest.mark.parametrize(("sender", "gateways"), [(UNSTREAMED_FLOOD, 1), (BATCH, 3)], ids=["flood", "batch"])
def test_a_background_yields_although_no_client_streams(sender, gateways, start_at):
    result = play("no streams", workers(32, 8000, 300, start_at), sender, gateways)
    assert result.within_slo >= 0.9
    assert result.background_rps > 0.5


def test_a_flood_without_streams_keeps_yielding_at_a_gateway_that_its_workers_miss_for_a_while():
    result = play("no streams", workers(16, 40_000, 100, 50.0), UNSTREAMED_FLOOD, gateways=3, seed=1, seconds=600.0)
    assert result.within_deadline >= 0.9
    assert result.background_rps > 0.1


@pytest.mark.parametrize(
    ("variant", "shape", "sender", "gateways", "least_rps"),
    [
        pytest.param("ITL of 50 ms", (32, 8000, 300), BATCH, 1, 0.1, id="a tight ITL target"),
        pytest.param("streams", (16, 40_000, 100), BATCH, 1, 0.06, id="prefills longer than the SLO"),
        pytest.param("streams", (176, 200, 1500), BATCH, 3, 1.2, id="long responses"),
        pytest.param("streams", (10, 2500, 20), UNSTREAMED_FLOOD, 3, 1.2, id="a few workers that do not stream"),
    ],
)
def test_two_servers_keep_the_slo_beside_a_background(variant, shape, sender, gateways, least_rps):
    result = play(variant, workers(*shape, 50.0), sender, gateways)
    assert result.within_slo >= 0.9
    assert result.background_rps > least_rps


def test_a_flood_yields_although_it_keeps_all_other_requests_from_reaching_a_server():
    assert play("streams", workers(175, 200, 1500, 50.0), FLOOD, seed=3, seconds=600.0).within_slo >= 0.9


def test_a_batch_job_with_long_contexts_does_not_lengthen_the_steps_beyond_the_itl_target():
    job = steady(6, 90, input_tokens=(4000, 4000), output_tokens=(1500, 2500), priority="low")
    scene = Scene(steady(1, 90), job, itl_slo_seconds=0.03, warm_up_seconds=30)
    assert Simulation(scene, 1, has_admission=True).play().within_slo >= 0.9


def test_a_tenant_near_the_capacity_is_not_refused_while_responses_are_fast():
    assert Simulation(SCENES["two tenants, long prompts, 3 gateways"], 1, has_admission=True).play().refused == 0


@pytest.mark.parametrize("is_streaming", [True, False], ids=["streams", "no streams"])
def test_servers_that_are_too_slow_for_the_itl_target_do_not_keep_a_tenant_yielding(is_streaming):
    busy, rare = (steady(rate, 200, tenant=f"{rate}", is_streaming=is_streaming) for rate in (3, 0.5))
    scene = Scene(busy, rare, profile=StepProfile(weights_seconds=0.15), warm_up_seconds=60)
    assert Simulation(scene, 1, has_admission=True).play().refused == 0


def play_compute_bound(background, sender, *, is_streaming=True, gateways=1, seed=1):
    workload = replace(TWO_SERVERS, seconds=200.0, warm_up_share=0.25)
    options = {"profile": COMPUTE_BOUND, "is_streaming": is_streaming, "gateways": gateways}
    return Fleet(Run(workload, seed, TracePaths()), tenants=2, **options).play(background, sender)


@pytest.mark.parametrize(
    ("sender", "is_streaming", "gateways"),
    [
        pytest.param(BATCH, True, 1, id="a batch job"),
        pytest.param(FLOOD, True, 1, id="a flood"),
        pytest.param(FLOOD, True, 3, id="a flood at three gateways"),
        pytest.param(UNSTREAMED_FLOOD, False, 1, id="a flood without streams"),
    ],
)
def test_long_responses_never_fill_compute_bound_servers_beyond_the_itl_target(sender, is_streaming, gateways):
    result = play_compute_bound(workers(600, 200, 1500, 50.0), sender, is_streaming=is_streaming, gateways=gateways)
    assert result.within_slo >= 0.95
    assert result.tokens_per_second > 1000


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
