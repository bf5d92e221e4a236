"""Under an HPA whose own metric asks for nothing, a vLLM fleet grows with its load or reports that it cannot."""

import pytest
from acceptance_world import holds
from support.objects import hpa
from vllm_fleet import CAPACITY_RPS, POLICY_SECTIONS, VllmFleet

from trimtab_controller.model.reason import Code

pytestmark = pytest.mark.usefixtures("hpa_controller")

WARM_UP_TICKS = 8
"""Enough for two rate windows, after which Trimtab has a first estimate of a replica's throughput."""


def start_fleet(world, *, replicas, max_replicas, load_rps):
    """Deploy idle-CPU servers under a user's HPA, with a policy that names no maximum."""
    world.cluster.metrics.set(world.namespace, "*", 0.01, 2**20)
    world.deploy(replicas=replicas)
    world.kubectl("apply", body=hpa("web", least=replicas, most=max_replicas))
    world.policy(least=None, most=None, sections=POLICY_SECTIONS, minReplicas=replicas, warmUp="2s")
    return VllmFleet(world, load_rps)


def overloaded(daemon):
    return daemon.app.metrics.registry.get_sample_value("trimtab_overloaded", {"policy": daemon.world.key()})


def test_a_fleet_without_output_tokens_grows_by_demand(world):
    fleet = start_fleet(world, replicas=4, max_replicas=8, load_rps=12)
    fleet.has_tokens = False
    with world.daemon() as daemon:
        for _ in range(WARM_UP_TICKS):
            report = daemon.tick()
        assert "missing data" not in holds(report)
        assert world.ready() < 32 / CAPACITY_RPS
        fleet.load_rps = 32
        reasons = set()

        def has_capacity(report):
            reasons.update(change.reason.code for change in report.plans[0].changes)
            return world.ready() >= 32 / CAPACITY_RPS

        daemon.tick_until(has_capacity)
    assert Code.Demand in reasons


def test_slo_pressure_adds_replicas_while_demand_is_unknown_and_a_hold_names_what_is_missing(world):
    start_fleet(world, replicas=2, max_replicas=8, load_rps=32).has_tokens = False
    with world.daemon() as daemon:
        report = daemon.tick_until(lambda _: world.bounds()[0] > 2)
        assert "missing data: what one replica answers within the SLO" in holds(report)
        assert Code.SloExceeded in {change.reason.code for change in report.plans[0].changes}
        daemon.tick()
        assert world.ready() == 4


def test_overload_is_reported_exactly_when_the_hpas_own_maximum_runs(world):
    max_replicas = 5  # below the default of 10
    start_fleet(world, replicas=3, max_replicas=max_replicas, load_rps=2 * max_replicas * CAPACITY_RPS)
    with world.daemon() as daemon:
        daemon.tick_until(lambda _: overloaded(daemon))
        assert world.ready() == max_replicas
        assert daemon.report.snapshot.services[world.key()].scale.value.spec_replicas == max_replicas
