"""The step scenes, and the scaling rules that they judge in a closed loop."""

from dataclasses import replace
from random import Random
from unittest.mock import patch

import pytest

from lab.models.servers.server import Request, Server
from lab.simulations.__main__ import main
from lab.simulations.scaling.profiles import WORK_UNITS, gpu_web_server
from lab.simulations.scaling.scrapes import ScrapeModel
from lab.simulations.scaling.steps.player import play
from lab.simulations.scaling.steps.scenes import Clients, Event, ServerKind, StepScene
from lab.simulations.scaling.steps.service import StepService

FIVEFOLD = StepScene(
    1,
    Event.STEP,
    ServerKind.LOCK,
    Clients.PATIENT,
    "round-robin",
    request_seconds=0.5,
    sigma=0.1,
    slo_requests=5.0,
    replicas=2,
    utilisation=0.625,
    factor=5.0,
    scrape_seconds=15.0,
    startup_seconds=20.0,
)
"""It needs eight replicas."""


@pytest.mark.parametrize(("open_requests", "seconds"), [(39, 0.0), (40, 0.5), (49, 5.0), (100, 10.0)])
def test_a_pooled_page_waits_until_one_of_40_threads_is_free(open_requests, seconds):
    server = Server(gpu_web_server(0.5, 2.5, 1, 0.1))
    for _ in range(open_requests):
        server.submit(Request(0.0, 0.0, WORK_UNITS, WORK_UNITS))
    attempt = ScrapeModel(page_seconds=0.0, shares_threads=True).attempt(server, 0.0, Random(0))
    assert attempt.seconds == pytest.approx(seconds)


def test_a_fivefold_step_is_answered_quickly_and_without_overshooting():
    outcome = play(FIVEFOLD)
    assert outcome.late_percent <= 11.0
    assert outcome.peak <= 1.5


def test_a_silent_fleet_grows_whatever_its_pods_creation_times_say():
    resize = StepService.resize

    def resize_and_stamp_early(self, *arguments):
        before = len(self.pods)
        resize(self, *arguments)
        for pod in self.pods[before:]:
            pod.created_at -= 0.4

    with patch.object(StepService, "resize", resize_and_stamp_early):
        assert play(replace(FIVEFOLD, is_page_pooled=True)).replicas[9] >= 8


def test_a_full_dependency_does_not_multiply_a_fleet_that_it_silences():
    scene = replace(FIVEFOLD, event=Event.FULL_DEPENDENCY, is_page_pooled=True, replicas=4, utilisation=0.6)
    assert play(replace(scene, request_seconds=0.3, sigma=0.3, slo_requests=8.0, startup_seconds=30.0)).peak <= 4.0


def test_the_command_compares_a_run_with_stored_results(tmp_path, capsys):
    stored = str(tmp_path / "before.jsonl")
    assert main(["scaling-steps", "9", "10", "--out", stored]) == 0
    assert main(["scaling-steps", "9", "10", "--reference", stored]) == 0
    output = capsys.readouterr().out
    assert "0 of 1 results differ" in output
    assert "hours_ratio" in output
