"""The scenes, servers and checks of `python -m bench plain-fleets`."""

from __future__ import annotations

import asyncio
from http import HTTPStatus
from statistics import fmean

import pytest

from bench.plain_fleets.comparison import check_latencies, check_parity
from bench.plain_fleets.proxies import HAPROXY, NGINX, TRIMTAB
from bench.plain_fleets.scenes import MAX_RPS, Scene, draw_hard_scene, draw_scene
from bench.plain_fleets.servers import RefusingServer
from bench.plain_fleets.testbed import Outcome
from bench.report import Report


def test_a_seed_always_gives_the_same_requests() -> None:
    assert draw_scene(3).draw_jobs(10.0) == draw_scene(3).draw_jobs(10.0)


def test_no_scene_exceeds_the_maximum_rate() -> None:
    assert max(draw_scene(seed).rate_rps() for seed in range(30)) <= MAX_RPS


def test_the_load_is_relative_to_the_capacity_after_the_fault() -> None:
    scene = Scene(0, speeds=(1.0, 0.5), slots=2, job_seconds=0.1, job_sigma=0.8, load=0.6, fault="failing")
    jobs = scene.draw_jobs(500.0)
    assert len(jobs) == 3000
    assert fmean(job.seconds for job in jobs) == pytest.approx(0.1, rel=0.05)


def test_a_refusing_server_answers_409_only_beyond_its_slots() -> None:
    async def send_three() -> list[HTTPStatus]:
        server = RefusingServer(1.0, slots=2)
        return await asyncio.gather(*(server.run(0.0) for _ in range(3)))

    assert asyncio.run(send_three()) == [HTTPStatus.OK, HTTPStatus.OK, HTTPStatus.CONFLICT]


def test_each_scene_is_compared_with_its_own_better_peer() -> None:
    results = [
        {TRIMTAB: Outcome([2.0]), HAPROXY: Outcome([1.0]), NGINX: Outcome([9.0])},
        {TRIMTAB: Outcome([2.0]), HAPROXY: Outcome([9.0]), NGINX: Outcome([1.0])},
    ]
    report = Report("test")
    check_latencies(report, results)
    assert [(check["value"], check["ok"]) for check in report.checks] == [("2.000", False)] * 2 + [(2, False)]


def test_only_the_hard_scenes_have_the_hard_traits() -> None:
    basic, hard = (
        {word for seed in range(30) for word in draw(seed).describe().split()} for draw in (draw_scene, draw_hard_scene)
    )
    assert hard - basic == {"409", "one-pass", "hanging", "impatient", "stopping"}


@pytest.mark.parametrize(
    ("seconds", "lost", "verdicts"),
    [(1.04, 3, [True, True]), (1.04, 4, [False, True]), (1.06, 3, [True, False])],
    ids=["within both margins", "loses more", "slower"],
)
def test_parity_allows_two_points_of_losses_and_five_percent_of_latency(
    seconds: float, lost: int, verdicts: list[bool]
) -> None:
    report = Report("test")
    outcomes = {TRIMTAB: Outcome([seconds] * 100, lost=lost), HAPROXY: Outcome([1.0] * 100, lost=1)}
    check_parity(report, [outcomes], TRIMTAB, HAPROXY)
    assert [check["ok"] for check in report.checks] == verdicts
