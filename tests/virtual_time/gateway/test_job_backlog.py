"""A backlog of jobs keeps simulated servers busy, without a queue in them."""

from functools import partial
from random import Random

import pytest
from support.admission_fleet import Fleet
from support.gateway_pools import change_settings
from support.plain_fleet import Forwarder, Gateway

from bench.plain_fleets.scenes import Job, Scene
from trimtab.contract import Admission
from trimtab_common.policy.schema import Concurrency
from trimtab_gateway.admission.terms import PACING
from trimtab_gateway.request.traffic import INTERACTIVE, JOB


def forward(gateway, until, sigma=0.0):
    return Forwarder(gateway, partial(Random(0).lognormvariate, -(sigma**2) / 2, sigma), until)


def learned_slots(gateway):
    return [engine.state.slot_usage.slots for engine in gateway.service.pool.engines]


@pytest.mark.parametrize(
    ("scene", "seconds"),
    [
        pytest.param(Scene(1), 60, id="one slot"),
        pytest.param(Scene(1, slots=3), 60, id="three slots"),
        pytest.param(Scene(1, slots=8), 60, id="eight slots"),
        pytest.param(Scene(1, slots=4, is_batching=True), 120, id="batches"),
        pytest.param(Scene(1, job_sigma=0.5), 400, id="one slot and jobs of many lengths"),
        pytest.param(Scene(1, slots=2, job_sigma=0.5), 400, id="two slots and jobs of many lengths"),
    ],
)
def test_jobs_find_the_slots_that_nobody_has_stated(scene, seconds):
    gateway = Gateway(scene)
    forwarder = forward(gateway, seconds, scene.job_sigma)
    sizes = []
    for at in range(30, seconds):
        gateway.timeline.call_later(at, lambda: sizes.extend(learned_slots(gateway)))
    gateway.timeline.run()
    assert sizes.count(scene.slots) >= 0.8 * len(sizes)
    assert {status for _, status, _ in forwarder.results} == {200}


def test_learned_slots_shrink_when_the_server_loses_some():
    gateway = Gateway(Scene(1, speeds=(1.0,), slots=2))
    gateway.timeline.call_later(30.0, partial(setattr, gateway.servers[0], "scene", Scene(1)))
    forward(gateway, 200.0)
    gateway.timeline.run()
    assert learned_slots(gateway) == [1]


@pytest.mark.parametrize(
    ("rules", "limit"),
    [
        pytest.param(None, None, id="nothing stated"),
        pytest.param(Admission(slots=2), None, id="--slots"),
        pytest.param(Admission(queue="q"), 4, id="a limit"),
        pytest.param(Admission(response_seconds=5.0), None, id="an SLO"),
    ],
)
def test_interactive_requests_wait_for_one_running_job_and_no_server_idles(rules, limit):
    gateway = Gateway(Scene(1, slots=2), rules)
    change_settings(gateway.service.pool, concurrency=limit and Concurrency(min=limit, max=limit))
    forwarder = forward(gateway, 80.0)
    gateway.play([Job(30.0 + 1.37 * number, 0.1) for number in range(36)], 80.0)
    assert gateway.count(200) == 36
    assert max(gateway.latencies()) <= 1.1
    busy_seconds = sum(seconds for at, _, seconds in forwarder.results if 30.0 < at <= 80.0) + 3.6
    assert busy_seconds >= 0.95 * 4 * 50.0


def keep_jobs_open(fleet, seconds, count=None):
    """Keep `job_slots` jobs open, or `count` ordinary requests. Return the answers and the mean queue."""
    random = Random(0)
    calls = fleet.calls
    ended_before = sum(not call.is_open for call in calls)
    queued = []
    for _ in range(16 * seconds):
        for _ in range((count or fleet.queue.job_slots) - sum(call.is_open for call in calls)):
            fleet.send(200, random.randint(50, 150), stream=False, traffic=INTERACTIVE if count else JOB)
        fleet.run_round()
        queued += [engine.gauges[1] for engine in fleet.engines.values()]
    return sum(not call.is_open for call in calls) - ended_before, sum(queued) / len(queued)


@pytest.mark.parametrize("admission", [PACING, None], ids=["default", "--no-admission"])
def test_jobs_fill_an_engines_batch_but_not_its_queue(admission):
    with_jobs, flooded = Fleet(admission=admission), Fleet(admission=None)
    for fleet in (with_jobs, flooded):
        fleet.change_engines(slots=16)
    keep_jobs_open(with_jobs, 8)
    keep_jobs_open(flooded, 8, count=32)
    answers, mean_queue = keep_jobs_open(with_jobs, 30)
    assert answers >= 0.95 * keep_jobs_open(flooded, 30, count=32)[0]
    assert mean_queue < 2.0
