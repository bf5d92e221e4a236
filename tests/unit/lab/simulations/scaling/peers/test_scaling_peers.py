"""The fleet and the models of the simulation `scaling-peers`."""

from dataclasses import replace
from math import inf

import pytest

from lab.models.servers.server import Request
from lab.simulations.scaling.peers.command import PEERS
from lab.simulations.scaling.peers.fleet import Fleet
from lab.simulations.scaling.peers.models import Fixed
from lab.simulations.scaling.peers.scenes import build_scene


class One(Fixed):
    def __call__(self, fleet: Fleet) -> int:
        return fleet.scene.min_replicas


@pytest.mark.parametrize(("grace_seconds", "cut"), [(30.0, 1), (inf, 0)], ids=["default", "unlimited"])
def test_a_job_that_outlasts_the_grace_period_is_a_miss_although_it_runs_again(grace_seconds: float, cut: int) -> None:
    scene = build_scene(lambda _: 0.0, 100.0, 600.0, hours=0.1, are_jobs=True)
    scene = scene._replace(scene=replace(scene.scene, initial_replicas=2))
    fleet = Fleet(scene, grace_seconds=grace_seconds).run(One(), [Request(1.0, 0.0, 100.0, 100.0) for _ in range(2)])
    assert (fleet.cut, fleet.completed, fleet.miss_ratio) == (cut, 2, cut / 2)


def sample_running_after_burst(*, are_jobs: bool) -> list[int]:
    """Send 30 requests of 20 s at once to one server whose slots are unknown, and return its load at each tick."""
    running: list[int] = []

    class Sampler(Fixed):
        def __call__(self, fleet: Fleet) -> int:
            running.append(fleet.running)
            return 1

    scene = build_scene(lambda _: 0.0, 20.0, 900.0, hours=0.2, are_jobs=are_jobs)
    scene = scene._replace(scene=replace(scene.scene, initial_replicas=1, min_replicas=1))
    fleet = Fleet(scene, enforces_slots=False).run(Sampler(), [Request(1.0, 0.0, 100.0, 100.0) for _ in range(30)])
    assert fleet.completed == 30
    return running


def test_a_server_with_unknown_slots_gets_single_jobs_and_then_a_trial_of_four() -> None:
    running = sample_running_after_burst(are_jobs=True)
    assert (running[0], max(running)) == (1, 4)


def test_a_server_with_unknown_slots_gets_a_whole_burst_of_direct_requests() -> None:
    assert sample_running_after_burst(are_jobs=False)[0] == 30


@pytest.mark.parametrize("peer", PEERS)
def test_each_peer_follows_a_load_up_and_down(peer: str) -> None:
    scene = build_scene(lambda at: 1.0 if 120 < at < 600 else 0.01, 8.0, 30.0, hours=0.5)
    sizes = PEERS[peer](scene, list(scene.scene.requests())).sizes
    assert max(sizes) >= 8
    assert sizes[-1] <= 2
