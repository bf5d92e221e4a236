"""With nothing stated, jobs and direct requests learn a server's slots from its responses and refusals."""

from bisect import bisect_left
from dataclasses import replace
from functools import partial
from random import Random
from statistics import fmean

import pytest
from support.plain_fleet import Forwarder, Gateway, Proxy

from bench.plain_fleets.job_backlog import KINDS
from bench.plain_fleets.scenes import Job, Scene
from trimtab.contract import Admission
from trimtab_gateway.capacity.learner import Learner
from trimtab_gateway.pool.load import slots_of

SEARCH_SECONDS = 60.0
SLOT_CHOICES = {"queueing": (1, 2, 3, 4), "refusing": (1, 2, 4), "parallel": (8, 16, 32)}


def draw_server(kind, seed):
    random = Random(f"{kind} {seed}")
    slots = random.choice(SLOT_CHOICES.get(kind, (2, 4, 8, 16)))
    seconds = max(10 ** random.uniform(-1.0, 0.4), slots / 16)
    sigma = (0.0, 0.15, 0.4, 0.8)[seed % 4]
    return replace(KINDS[kind], seed=seed, speeds=(1.0,), slots=slots, job_seconds=seconds, job_sigma=sigma)


def backlog_share(scene):
    """Return a backlog's throughput after a minute, relative to a closed loop that runs the same jobs."""
    gateway = Gateway(scene)
    server = gateway.servers[0]
    until = SEARCH_SECONDS + 60 * scene.job_seconds
    Forwarder(gateway, partial(scene._draw_job_seconds, Random(scene.seed)), until)
    gateway.timeline.run()
    started = [at for at, _ in server.starts]
    first = bisect_left(started, SEARCH_SECONDS)
    last = bisect_left(started, max(at for at in started if at < until))  # both begin a batch

    direct = Proxy(replace(scene, is_refusing=False))
    for _, seconds in server.starts:
        direct.servers[0].submit(seconds, lambda _: None)
    direct.timeline.run()
    reference = direct.servers[0].starts
    return (reference[last][0] - reference[first][0]) / (started[last] - started[first])


@pytest.mark.parametrize("seed", [0, 2], ids=["equal", "varying"])
@pytest.mark.parametrize("kind", KINDS)
def test_a_backlog_fills_each_kind_of_server_within_a_minute(kind, seed):
    assert backlog_share(draw_server(kind, seed)) >= 0.85


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_a_backlog_reaches_the_direct_throughput_on_random_servers(kind):
    shares = [backlog_share(draw_server(kind, seed)) for seed in range(2000, 2020)]
    assert fmean(shares) >= 0.95
    assert min(shares) >= 0.85


def test_a_backlog_does_not_pile_up_on_threads_that_share_one_gpu():
    learner = Learner()
    now = 0.0
    for _ in range(40):
        window = learner.backlog_window(has_foreground=False)
        samples = [learner.record_sent(now, is_backlog=True) for _ in range(window)]
        now += window
        for sample in samples:
            learner.record_end(sample, now, succeeded=True)
        learner.update()
    assert learner.slots == 1
    assert window <= 3


def test_a_backlog_fills_a_pipeline_that_batches_only_behind_five_other_passes():
    learner = Learner()
    passes, waiting = [], []
    now = 0.0
    for _ in range(100):
        for _ in range(learner.backlog_window(has_foreground=False) - sum(map(len, passes)) - len(waiting)):
            waiting.append(learner.record_sent(now, is_backlog=True))
            if len(passes) < 5:
                passes.append(waiting[:8])
                del waiting[:8]
        now += 0.1 + 0.01 * len(passes[0])
        for sample in passes.pop(0):
            learner.record_end(sample, now, succeeded=True)
        learner.update()
    assert fmean(map(len, passes)) >= 5


def test_a_burst_that_ends_out_of_order_proves_no_slots():
    learner = Learner()
    samples = [learner.record_sent(0.0) for _ in range(6)]
    for now, position in enumerate((0, 3, 1, 2, 4, 5), start=1):
        learner.record_end(samples[position], now, succeeded=True)
    learner.update()
    assert learner.slots == 1


def test_a_tiny_request_that_ends_right_after_a_job_has_not_run_beside_it():
    learner = Learner()
    job, request = learner.record_sent(0.0, is_backlog=True), learner.record_sent(0.5)
    learner.record_end(job, 1.0, succeeded=True)
    learner.record_end(request, 1.001, succeeded=True)
    learner.update()
    assert learner.parallel == 1


def bursts(size, count, start=0.0):
    return [Job(start + 20.0 * number, 1.0) for number in range(count) for _ in range(size)]


def usages(gateway):
    return [slots_of(server, gateway.timeline.monotonic()) for server in gateway.service.pool.servers]


@pytest.mark.parametrize("servers", [1, 2])
@pytest.mark.parametrize("slots", [1, 3])
def test_direct_requests_learn_from_two_bursts_of_refusals_and_rarely_test_that(servers, slots):
    gateway = Gateway(Scene(1, speeds=(1.0,) * servers, slots=slots, is_refusing=True))
    gateway.play(bursts(8, 80), 0.0)
    assert (
        sum(status != 200 for at, status, _ in gateway.results if at >= 40.0) <= servers + len(gateway.results) // 256
    )
    assert usages(gateway) == [(slots, "learned", 0)] * servers


def test_direct_requests_use_what_jobs_have_learned_from_refusals():
    gateway = Gateway(Scene(1, is_refusing=True))
    forwarder = Forwarder(gateway, lambda: 1.0, 30.0)
    gateway.play(bursts(4, 10, start=40.0), 0.0)
    assert gateway.count(200) == 40
    assert 409 not in {status for _, status, _ in forwarder.results}


def test_a_limit_is_lifted_when_the_server_accepts_more():
    scene = Scene(1, speeds=(1.0,), is_refusing=True)
    gateway = Gateway(scene)
    gateway.timeline.call_later(50.0, partial(setattr, gateway.servers[0], "scene", replace(scene, slots=100)))
    gateway.play(bursts(8, 10), 0.0)
    assert [seconds for _, _, seconds in gateway.results[-8:]] == pytest.approx([1.0] * 8)


@pytest.mark.parametrize(("is_outage_seen", "later_bursts"), [(True, 3), (False, 35)], ids=["seen", "unseen"])
def test_a_well_confirmed_limit_is_lifted_after_a_restart_with_more_slots(is_outage_seen, later_bursts):
    scene = Scene(1, speeds=(1.0,), is_refusing=True)
    gateway = Gateway(scene)
    pool = gateway.service.pool

    def restart():
        gateway.servers[0].scene = replace(scene, slots=8)
        for error in ("connection refused", "") if is_outage_seen else ():
            pool.servers[0].health.record_probe(error)
            pool.update_health(pool.servers[0], gateway.timeline.monotonic())

    gateway.timeline.call_later(795.0, restart)
    gateway.play(bursts(8, 40 + later_bursts), 0.0)
    assert [seconds for _, _, seconds in gateway.results[-8:]] == pytest.approx([1.0] * 8)


@pytest.mark.parametrize(
    ("slots", "rules", "is_suggested"),
    [(1, None, True), (500, None, False), (1, Admission(slots=8), False)],
    ids=["a queue", "only longer requests", "already stated"],
)
def test_stated_slots_are_suggested_once_where_requests_queue(slots, rules, is_suggested):
    short = [Job(0.5 * number, 0.4) for number in range(16)]
    long = [Job(10.0 + 0.25 * number, 2.0) for number in range(80)]
    service = Gateway(Scene(1, slots=slots), rules).play(short + long + bursts(1, 1, start=200.0), 0.0).service
    assert ("--slots" in service.take_slots_advice()) is is_suggested
    assert not service.take_slots_advice()


@pytest.mark.parametrize("share", [0.05, 0.3, 0.7])
@pytest.mark.parametrize("burst_size", [1, 8], ids=["steady", "bursts"])
def test_conflicting_input_does_not_throttle_a_server(share, burst_size):
    scene = Scene(1, speeds=(1.0,), slots=500, load=0.01, max_burst_size=burst_size)
    gateway = Gateway(scene)
    random = Random(0)
    gateway.servers[0].has_conflict = lambda: random.random() < share
    gateway.play(scene.draw_jobs(100.0), 0.0)
    assert gateway.count(409)
    assert fmean(gateway.latencies()) <= 1.01


@pytest.mark.parametrize(
    ("rules", "reported", "usage"),
    [
        pytest.param(None, None, (None, None, 2), id="unknown"),
        pytest.param(None, 4, (4, "reported", 2), id="reported"),
        pytest.param(Admission(slots=3), 4, (3, "stated", 2), id="stated before reported"),
    ],
)
def test_a_plain_server_shows_its_slots_their_source_and_their_use(rules, reported, usage):
    gateway = Gateway(Scene(1, speeds=(1.0,), slots=4), rules)
    gateway.service.pool.engines[0].state.capacity.reported = reported
    seen = []
    gateway.timeline.call_later(0.5, lambda: seen.extend(usages(gateway)))
    gateway.play(bursts(2, 1), 0.0)
    assert seen == [usage]
