"""The admission control of `scaling-days`, on one server with requests of 2 s and an SLO of 20 s."""

from dataclasses import replace
from math import inf

import pytest

from lab.models.servers.server import Request
from lab.simulations.scaling.days.admission import AdmissionFleet
from lab.simulations.scaling.days.scenes import KINDS, build_scene, parse_day
from lab.simulations.scaling.days.simulation import AdmissionSimulation, GatewaySimulation
from lab.simulations.scaling.peers import controller, scenes
from lab.simulations.scaling.peers.models import Fixed


def play(arrivals: list[float]) -> AdmissionFleet:
    scene = scenes.build_scene(lambda _: 0.0, 2.0, 20.0, hours=0.1)
    scene = scene._replace(scene=replace(scene.scene, initial_replicas=1, min_replicas=1))
    fleet = AdmissionFleet(scene, grace_seconds=inf)
    fleet.run(Fixed(), [Request(at, 0.0, 100.0, 100.0) for at in arrivals])
    return fleet


@pytest.mark.parametrize(("burst", "refused"), [(8, 0), (20, 12)])
def test_a_burst_loses_only_what_still_waits_five_seconds_after_its_slack(burst: int, refused: int) -> None:
    # The first request shows the duration. The slack is then 10.8 s, and eight requests start within 15.8 s.
    fleet = play([1.0, *[10.0] * burst])
    assert (fleet.refused, fleet.on_time) == (refused, 9)


def test_a_lasting_overload_keeps_the_server_busy_and_on_time_and_each_refusal_is_a_miss() -> None:
    fleet = play([float(at) for at in range(1, 301)])
    assert fleet.on_time == fleet.completed == pytest.approx(155, abs=2)
    assert fleet.miss_ratio == pytest.approx(fleet.refused / 300)
    counters = fleet.counters
    assert (counters.arrived, counters.admitted, counters.refused) == (300, fleet.completed, 300 - fleet.completed)


def test_keda_is_behind_the_same_admission_and_its_search_stops_at_refusals() -> None:
    scene = build_scene(parse_day("gpu:constant:0:4:admission"), None, 1, 900.0)
    plain, admitting = (route(scene, KINDS["gpu"]) for route in (GatewaySimulation, AdmissionSimulation))
    assert 0.05 < admitting.run_keda_on_rate(200).miss_ratio < plain.run_keda_on_rate(200).miss_ratio / 1.5
    assert len(admitting.run_fixed(2, 50).replicas) < 15


def test_the_controller_reads_the_refusals_from_both_of_the_gateways_reports(monkeypatch: pytest.MonkeyPatch) -> None:
    seen = []
    decide = controller.decide

    def record(policy, snapshot, state):
        plan, state = decide(policy, snapshot, state)
        seen.append((snapshot, plan))
        return plan, state

    monkeypatch.setattr(controller, "decide", record)
    scene = replace(build_scene(parse_day("gpu:constant:0:8:admission"), None, 1, 120.0), initial_replicas=2)
    AdmissionSimulation(scene, KINDS["gpu"]).run_trimtab()
    snapshot, plan = seen[-1]
    assert snapshot.traffic.value.totals.refusals == snapshot.admission.value.refused > 0
    assert plan.level.admission.refused_rps > 0.0
