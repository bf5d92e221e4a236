"""The scenes in which the servers' latency leaves out a wait, with the real controller."""

from dataclasses import replace

import pytest

from lab.simulations.scaling.controls import Schedule
from lab.simulations.scaling.init_policy import TrimtabFromInit
from lab.simulations.scaling.profiles import WORK_UNITS, gpu_web_server
from lab.simulations.scaling.random.fronts import QueueService
from lab.simulations.scaling.random.waits import BLOCKED_SCRAPES, KINDS, WaitScene, draw_wait_scene
from lab.simulations.scaling.scene import HOUR, Load, Mix, Scene, tick_times
from lab.simulations.scaling.scrapes import Fault, ScrapeModel

pytestmark = pytest.mark.slow

THREADS = gpu_web_server(1.0, 6.0, 1, 0.2)
BLOCKING = replace(THREADS, hides_wait=True, queue_timeout_seconds=60.0)


def doubling(profile, scrapes=None):
    """Return three replicas that are half busy, until their load doubles and a little more after 15 minutes."""
    loads = [Load(1.5 if at < 900.0 else 3.5, Mix(0.0, WORK_UNITS)) for at in tick_times(0.75 * HOUR)]
    return Scene(profile, loads, 3, startup_seconds=60.0, scrapes=scrapes)


@pytest.mark.parametrize(
    "scene",
    [
        WaitScene(doubling(BLOCKING, BLOCKED_SCRAPES), "least-request"),
        WaitScene(doubling(BLOCKING, BLOCKED_SCRAPES), "gateway"),
        WaitScene(doubling(THREADS), "queue", {"perInstance": 1}),
        WaitScene(doubling(THREADS), "queue", {"perInstance": 1, "adaptive": True}),
    ],
    ids=["blocking", "blocking behind a gateway", "a fixed limit", "an adaptive limit"],
)
def test_a_doubled_load_is_soon_served_in_time(scene):
    result = scene.play()
    assert result.between(0.5 * HOUR).miss_ratio < 0.05
    assert max(result.replicas) <= 14


def test_a_blocking_fleet_stays_overloaded_if_its_scrapes_are_not_read():
    scene = doubling(BLOCKING, BLOCKED_SCRAPES)
    result = scene.run(TrimtabFromInit(scene, signals={"preset": "fastapi", "scrapeWait": None}))
    assert result.between(0.5 * HOUR).miss_ratio > 0.9


@pytest.mark.parametrize(
    "scrapes",
    [ScrapeModel(page_seconds=4.0), ScrapeModel(outages=((300.0, 800.0),))],
    ids=["a slow page", "an outage of Prometheus"],
)
def test_awkward_scrapes_add_no_replicas(scrapes):
    scene = doubling(THREADS, scrapes)
    assert max(WaitScene(replace(scene, loads=scene.loads[:60]), "least-request").play().replicas) == 3


def test_a_network_fault_of_eight_minutes_at_most_doubles_this_fleet():
    scene = doubling(THREADS, ScrapeModel(faults=(Fault(300.0, 800.0),)))
    assert 3 < max(WaitScene(replace(scene, loads=scene.loads[:60]), "least-request").play().replicas) <= 6


def test_the_wait_in_the_queue_makes_a_request_late():
    scene = doubling(THREADS)
    workers = QueueService(scene)
    workers.limit = 1
    assert scene.run(Schedule([3]), service=workers).miss_ratio > 0.9


@pytest.mark.parametrize("kind", KINDS)
def test_a_control_has_the_same_load_and_an_honest_latency(kind):
    scene = draw_wait_scene(kind, 0)
    control = scene.control()
    assert control.scene.loads == scene.scene.loads
    assert (control.scene.profile.hides_wait, control.scene.scrapes, control.concurrency) == (False, None, None)
