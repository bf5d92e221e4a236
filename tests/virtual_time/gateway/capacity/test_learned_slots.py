"""With nothing stated, jobs and direct requests learn a server's slots from its responses and refusals."""

from bisect import bisect_left
from dataclasses import replace
from random import Random
from statistics import fmean

import pytest

from lab.models.haproxy import Haproxy
from lab.models.servers.calls import HOP_SECONDS, Call
from lab.models.servers.job_servers import KINDS, describe_server
from lab.models.servers.plain import ServerSpec, State
from lab.simulations.gateway.generator import draw_calls
from lab.simulations.gateway.scenes import Scene
from lab.simulations.gateway.scripted import Fleet, Jobs, play, play_peer
from trimtab_gateway.capacity.learner import Learner
from trimtab_gateway.pool.load import slots_of

SEARCH_SECONDS = 60.0
SLOT_CHOICES = {"queueing": (1, 2, 3, 4), "refusing": (1, 2, 4), "parallel": (8, 16, 32)}


def backlog_share(kind, seed):
    """Return a backlog's throughput on a random server after a minute, relative to a queue of the same jobs."""
    random = Random(f"{kind} {seed}")
    slots = random.choice(SLOT_CHOICES.get(kind, (2, 4, 8, 16)))
    seconds = max(10 ** random.uniform(-1.0, 0.4), slots / 16)
    sigma = (0.0, 0.15, 0.4, 0.8)[seed % 4]
    spec = replace(describe_server(kind, seconds), slots=slots)
    until = SEARCH_SECONDS + 60 * seconds
    lengths = Random(seed)
    jobs = Jobs(lambda: Call(seconds=seconds * lengths.lognormvariate(-(sigma**2) / 2, sigma)), until)
    run = play(Fleet(spec, [1.0]), jobs=jobs)
    started = [at - run.started_at for at, _ in run.servers[0].starts]
    first = bisect_left(started, SEARCH_SECONDS)
    last = bisect_left(started, max(at for at in started if at < until))  # both begin a batch

    with_queue = spec if spec.is_batching else replace(spec, kind="queue")
    direct = play_peer(Fleet(with_queue, [1.0]), [call for _, call in run.servers[0].starts], Haproxy)
    reference = direct.servers[0].starts
    return (reference[last][0] - reference[first][0]) / (started[last] - started[first])


@pytest.mark.slow(except_for=["batching-varying"])
@pytest.mark.parametrize("seed", [0, 2], ids=["equal", "varying"])
@pytest.mark.parametrize("kind", KINDS)
def test_a_backlog_fills_each_kind_of_server_within_a_minute(kind, seed):
    assert backlog_share(kind, seed) >= 0.85


@pytest.mark.release
@pytest.mark.parametrize("kind", KINDS)
def test_a_backlog_reaches_the_direct_throughput_on_random_servers(kind):
    shares = [backlog_share(kind, seed) for seed in range(2000, 2020)]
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
    return [Call(start + 20.0 * number, 1.0) for number in range(count) for _ in range(size)]


def usages(run):
    return [slots_of(server) for server in run.service.pool.servers]


def refusing(servers=1, slots=1):
    return Fleet(ServerSpec("refuse", slots), [1.0] * servers)


def last_burst_seconds(run):
    return [record.seconds - HOP_SECONDS for record in run.records[-8:]]


@pytest.mark.slow
@pytest.mark.parametrize("servers", [1, 2])
@pytest.mark.parametrize("slots", [1, 3])
def test_direct_requests_learn_from_two_bursts_of_refusals_and_rarely_test_that(servers, slots):
    run = play(refusing(servers, slots), bursts(8, 80))
    refused = sum(record.reply.status != 200 for record in run.records if record.call.at_seconds >= 40.0)
    assert refused <= servers + len(run.records) // 256
    assert usages(run) == [(slots, "learned", 0)] * servers


def test_direct_requests_use_what_jobs_have_learned_from_refusals():
    run = play(refusing(2), bursts(4, 10, start=40.0), jobs=Jobs(lambda: Call(seconds=1.0), 30.0))
    assert run.count(200) == 40
    assert 409 not in {record.reply.status for record in run.job_records}


def test_a_limit_is_lifted_when_the_server_accepts_more():
    run = play(refusing(), bursts(8, 10), steps=[(50.0, lambda run: setattr(run.servers[0], "slots", 100))])
    assert last_burst_seconds(run) == pytest.approx([1.0] * 8)


@pytest.mark.slow(except_for=["seen"])
@pytest.mark.parametrize(("down_seconds", "later_bursts"), [(3.0, 3), (0.0, 35)], ids=["seen", "unseen"])
def test_a_well_confirmed_limit_is_lifted_after_a_restart_with_more_slots(down_seconds, later_bursts):
    steps = [
        (790.5, lambda run: run.servers[0].set_state(State.CRASHED)),
        (790.5, lambda run: setattr(run.servers[0], "slots", 8)),
        (790.5 + down_seconds, lambda run: run.servers[0].set_state(State.HEALTHY)),
    ]
    run = play(refusing(), bursts(8, 40 + later_bursts), steps=steps)
    assert last_burst_seconds(run) == pytest.approx([1.0] * 8)


@pytest.mark.slow(except_for=["a queue"])
@pytest.mark.parametrize(
    ("slots", "flags", "suggestions"),
    [(1, [], 1), (500, [], 0), (1, ["--slots=8"], 0)],
    ids=["a queue", "only longer requests", "already stated"],
)
def test_stated_slots_are_suggested_once_where_requests_queue(slots, flags, suggestions, caplog):
    caplog.set_level("INFO", "gateway")
    short = [Call(0.5 * number, 0.4) for number in range(16)]
    long = [Call(10.0 + 0.25 * number, 2.0) for number in range(80)]
    play(Fleet(ServerSpec(slots=slots)), short + long + bursts(1, 2, start=200.0), flags)
    assert sum("--slots" in message for message in caplog.messages) == suggestions


@pytest.mark.slow(except_for=["bursts-0.05"])
@pytest.mark.parametrize("share", [0.05, 0.3, 0.7])
@pytest.mark.parametrize("burst_size", [1, 4], ids=["steady", "bursts"])
def test_conflicting_input_does_not_throttle_a_server(share, burst_size):
    scene = Scene(1, requests=500, servers=1, slots=500, load=0.01, burst_size=burst_size)
    random = Random(0)
    calls = [replace(call, status=409) if random.random() < share else call for call in draw_calls(scene)]
    run = play(Fleet.of(scene), calls)
    assert run.count(409)
    assert fmean(run.latencies) <= 1.01 + HOP_SECONDS


@pytest.mark.parametrize(
    ("flags", "reported", "usage"),
    [
        pytest.param([], None, (None, None, 2), id="unknown"),
        pytest.param([], 4, (4, "reported", 2), id="reported"),
        pytest.param(["--slots=3"], 4, (3, "stated", 2), id="stated before reported"),
    ],
)
def test_a_plain_server_shows_its_slots_their_source_and_their_use(flags, reported, usage):
    seen = []
    steps = [
        (0.0, lambda run: setattr(run.service.pool.engines[0].state.capacity, "reported", reported)),
        (0.5, lambda run: seen.extend(usages(run))),
    ]
    play(Fleet(ServerSpec(slots=4), [1.0]), bursts(2, 1), flags, steps=steps)
    assert seen == [usage]
