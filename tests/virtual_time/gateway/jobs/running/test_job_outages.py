"""An outage costs time and not jobs, and a bad job ends with its server's answer."""

from asyncio import sleep
from random import Random

import pytest
from support.job_scene import BREAKAGES

from trimtab_gateway.jobs.running import forwarder
from trimtab_gateway.jobs.status import describe_job

FAULTS = (500, 401, 404, 409, "reset", "hang")


def random_outages(seed, max_seconds):
    """Return a story with jobs that break servers and up to three outages, and the settings of its scene."""
    random = Random(seed)
    fleet = {"servers": random.randint(1, 4), "slots": random.choice((1, 1, 4)), "seconds": random.uniform(0.2, 3)}
    bad_share = random.uniform(0, 0.1)
    outages = random.randint(1, 3) if max_seconds else 0
    harmful_at = random.sample(range(300), random.randint(1, 3))

    async def story(scene):
        jobs = {answer: [] for answer in (None, 500, 404, 422)}
        harmful = []
        for number in range(300):
            if number in harmful_at:
                harmful += await scene.submit(answer=random.choice(list(BREAKAGES)), tenant="a")
            answer = random.choice((500, 404, 422)) if random.random() < bad_share else None
            jobs[answer] += await scene.submit(answer=answer, tenant=random.choice("aab"))
        backlog_seconds = 300 * fleet["seconds"] / fleet["servers"] / fleet["slots"]
        for number in range(outages):
            await sleep(random.uniform(0, 0.25) * backlog_seconds)
            scene.fault = FAULTS[(seed + number) % len(FAULTS)]
            await sleep(max_seconds ** random.uniform(0.2, 1) if number or seed % 5 else max_seconds)
            scene.fault = None
        good = jobs.pop(None)
        assert (await scene.outcomes(good, within_seconds=7 * 3600))[200] >= 0.99 * len(good)
        for answer, ids in jobs.items():
            assert set(await scene.outcomes(ids)) <= {answer, *FAULTS, "failed"}
        for status in await scene.queue.statuses(harmful):
            assert (status.state, status.attempts) == ("failed", scene.sent.count(status.id))
            assert (scene.breaks[status.id] if outages else status.attempts) <= 5

    return story, {**fleet, "seed": seed}


@pytest.mark.slow(except_for=["4-0"])
@pytest.mark.parametrize(
    ("seed", "max_seconds"),
    [
        *((seed, 0) for seed in range(3, 6)),
        *((seed, 30) for seed in range(3)),
        *((seed, 3600) for seed in (6, 8, 9, 10, 11, 103)),
    ],
)
@pytest.mark.timeout(600)
def test_good_jobs_survive_random_outages_and_bad_ones_end(play, seed, max_seconds, monkeypatch):
    if max_seconds > 60:  # idle polls would be most of the calls to Redis
        monkeypatch.setattr(forwarder, "POLL_SECONDS", 2.0)
    story, settings = random_outages(seed, max_seconds)
    play(story, **settings)


@pytest.mark.slow(except_for=["500-30-500"])
@pytest.mark.parametrize(
    ("answer", "seconds", "expected"),
    [(422, 1, 422), (307, 1, 307), (500, 5, "queued"), (500, 30, 500), (503, 100, "queued"), ("reset", 30, "failed")],
)
def test_a_lone_job_is_retried_for_as_long_as_its_answer_suggests(play, answer, seconds, expected):
    async def story(scene):
        assert await scene.outcomes(await scene.submit(answer=answer), seconds) == {expected: 1}

    play(story)


def test_each_of_a_series_of_lone_bad_jobs_ends_within_30_seconds(play):
    async def story(scene):
        for _ in range(5):
            assert await scene.outcomes(await scene.submit(answer=500), 30) == {500: 1}

    play(story)


def test_final_errors_are_not_retried(play):
    async def story(scene):
        ids = await scene.submit(10, answer=500)
        assert (await scene.outcomes(ids, 2), scene.sent) == ({500: 10}, ids)

    play(story, has_final_errors=True)


def test_a_paused_backlog_makes_spaced_trials_says_why_and_ends_after_the_stated_time(play, caplog):
    async def story(scene):
        scene.fault = 500
        ids = await scene.submit(100)
        assert await scene.outcomes(ids, 55) == {"queued": 100}
        assert len(scene.sent) < 300
        assert (await scene.queue.inspect()).outage == "the server answered 500"
        assert await scene.outcomes(ids, 40) == {500: 100}
        await sleep(3)
        assert not (await scene.queue.inspect()).outage

    play(story, outage_seconds=60)
    assert "stay queued until a server can run them: the server answered 500" in caplog.text


def test_a_short_recovery_between_two_outages_condemns_no_job(play):
    async def story(scene):
        ids = await scene.submit(100)
        for fault, seconds in ((500, 0.5), (None, 0.4), (404, 10)):
            scene.fault = fault
            await sleep(seconds)
        scene.fault = None
        assert await scene.outcomes(ids, 100) == {200: 100}

    play(story, servers=1, slots=8, seconds=2)


def test_a_failed_job_can_be_requeued(play):
    async def story(scene):
        scene.fault = 400
        ids = await scene.submit()
        await scene.outcomes(ids, 2)
        assert (await scene.queue.status(ids[0])).reason == f"the server answered 400: {ids[0]}"
        scene.fault = None
        assert await scene.queue.requeue(ids) == 1
        assert await scene.outcomes(ids, 5) == {200: 1}

    play(story)


@pytest.mark.slow(except_for=["1"])
@pytest.mark.parametrize("broken", [1, 3])
def test_broken_servers_fail_no_job_while_another_works(play, broken):
    async def story(scene):
        scene.broken = {f"server-{number}": 500 for number in range(broken)}
        assert await scene.outcomes(await scene.submit(60), 300) == {200: 60}

    play(story, servers=4)


@pytest.mark.parametrize("answer", [500, 503])
def test_a_bad_job_goes_behind_the_untried_ones_and_ends_within_a_minute_of_them(play, answer):
    async def story(scene):
        bad = await scene.submit(answer=answer)
        good = await scene.submit(60)
        assert await scene.outcomes(bad, 30 + 60) == {answer: 1}
        assert scene.sent == bad + good + 4 * bad

    play(story)


@pytest.mark.slow(except_for=["2"])
@pytest.mark.parametrize("seed", range(3))
def test_bad_jobs_that_outlast_the_good_ones_are_not_taken_for_an_outage(play, seed):
    async def story(scene):
        bad = await scene.submit(8, answer=500)
        await scene.submit(2)
        assert await scene.outcomes(bad, 40) == {500: 8}

    play(story, seconds=0.1, seed=seed)


def test_a_tenants_bad_batch_does_not_pause_another_tenants_jobs(play):
    async def story(scene):
        await scene.submit(500, tenant="a", window=86_400, answer=500)
        await sleep(10)
        assert await scene.outcomes(await scene.submit(20, tenant="b"), 12) == {200: 20}

    play(story)


@pytest.mark.slow
def test_bad_jobs_at_the_head_do_not_hide_the_good_ones(play):
    async def story(scene):
        bad = await scene.submit(200, answer=500)
        assert await scene.outcomes(await scene.submit(100), 200) == {200: 100}
        assert await scene.outcomes(bad) == {500: 200}

    play(story)


def test_a_job_that_crashes_its_server_fails_alone(play):
    async def story(scene):
        poison = await scene.submit(answer="crash")
        assert await scene.outcomes(await scene.submit(30), 300) == {200: 30}
        assert await scene.outcomes(poison) == {"failed": 1}

    play(story, servers=1, slots=4, seconds=5)


def test_another_models_successes_do_not_condemn_the_jobs_of_a_broken_one(play):
    async def story(scene):
        scene.broken = {"large": 500}
        stuck = await scene.submit(10, model="large")
        assert await scene.outcomes(await scene.submit(40, model="small"), 30) == {200: 40}
        assert await scene.outcomes(stuck) == {"queued": 10}

    play(story)


@pytest.mark.parametrize("policy", ["serve/images", "serve/other"], ids=["from its service", "with its service"])
def test_a_job_waits_for_a_model_that_has_gone_but_not_for_one_that_was_never_listed(play, policy):
    async def story(scene):
        scene.list_models("large")
        scene.list_models("small", policy=policy)
        scene.broken = {"large": 404, "typo": 404}
        waiting = await scene.submit(model="large")
        assert await scene.outcomes(await scene.submit(model="typo"), 1) == {404: 1}
        assert await scene.outcomes(waiting, 60) == {"queued": 1}
        assert "has the model" in (await scene.queue.inspect()).outage
        scene.list_models("large", policy="serve/renamed")
        scene.broken = {}
        assert await scene.outcomes(waiting, 5) == {200: 1}

    play(story)


@pytest.mark.slow
def test_random_errors_fail_at_most_one_job_in_a_thousand(play):
    async def story(scene):
        scene.error_share = 0.1
        ids = await scene.submit(500) + await scene.submit(500)
        assert (await scene.outcomes(ids, 300))[200] >= 999

    play(story, slots=8)


@pytest.mark.slow(except_for=["1"])
@pytest.mark.parametrize("slots", [1, 4])
def test_a_job_hangs_only_two_servers_and_its_victims_succeed(play, slots):
    async def story(scene):
        harmful = await scene.submit(answer="deadlock")
        assert await scene.outcomes(await scene.submit(40), 400) == {200: 40}
        status = await scene.queue.status(harmful[0])
        assert (status.attempts, status.reason) == (2, "the gateway answered 504: the server did not answer in time")

    play(story, servers=3, slots=slots)


def test_a_retry_waits_as_long_as_the_server_asks(play):
    async def story(scene):
        scene.headers = {"Retry-After": "20"}
        await scene.submit(answer=429)
        await sleep(19)
        assert len(scene.sent) == 1
        await sleep(3)
        assert len(scene.sent) == 2

    play(story)


@pytest.mark.parametrize("state", ["queued", "cancelled", "expired"])
def test_a_job_without_a_result_shows_its_runs_and_last_error(play, state):
    async def story(scene):
        (job_id,) = await scene.submit(answer=404, deadline=2.5 if state == "expired" else None)
        await sleep(2.9)
        if state == "cancelled":
            await scene.queue.cancel(job_id)
        job = describe_job(job_id, await scene.queue.status(job_id))
        assert (job["status"], job["attempts"], job["error"]) == (state, 2, None)
        assert job["last_error"] == f"the server answered 404: {job_id}"
        assert bool(await scene.hget(scene.queue.protocol.keys.notes, job_id)) == (state == "queued")

    play(story)


def test_a_retry_does_not_wait_for_the_whole_of_a_long_batch(play):
    async def story(scene):
        scene.fault = 500
        ids = await scene.submit(200, window=86_400)
        await sleep(0.005)
        scene.fault = None
        assert await scene.outcomes(ids, 60) == {200: 200}
        assert 100 < scene.sent.index(ids[0], 1) < 150  # more lines start during its delay

    play(story, servers=1, seconds=0.1)


@pytest.mark.slow(except_for=["1-4"])
@pytest.mark.parametrize(("seed", "slots"), [(0, 1), (1, 4), (2, 16)])
def test_jobs_that_keep_following_one_that_kills_the_engine_succeed(play, seed, slots):
    async def story(scene):
        good = await scene.submit(8)
        harmful = await scene.submit(answer="kill engine")
        good += await scene.submit(30)
        assert await scene.outcomes(good, 200) == {200: 38}
        assert (await scene.outcomes(harmful), scene.sent.count(harmful[0])) == ({500: 1}, 5)

    play(story, servers=1, slots=slots, seconds=2, seed=seed)


@pytest.mark.slow(except_for=["crash-3", "kill engine-3"])
@pytest.mark.parametrize("servers", [1, 3])
@pytest.mark.parametrize("answer", ["hang", *BREAKAGES])
def test_a_few_jobs_that_all_break_servers_are_not_taken_for_an_outage(play, monkeypatch, answer, servers):
    monkeypatch.setattr(forwarder, "POLL_SECONDS", 2.0 if answer in ("hang", "deadlock") else 0.5)

    async def story(scene):
        ids = await scene.submit(6, answer=answer)
        assert "queued" not in await scene.outcomes(ids, 2400)
        # A third error in a row looks like an outage, and is no strike. The random trials decide who gets those.
        excused_runs = 2 if (answer, servers) == ("kill engine", 3) else 0
        assert max(map(scene.sent.count, ids)) <= 5 + excused_runs

    play(story, servers=servers)


@pytest.mark.parametrize("field", ["tenant", "model"])
def test_the_only_job_of_a_tenant_or_model_survives_an_outage_that_others_reveal(play, field):
    async def story(scene):
        scene.fault = 500
        ids = [each for name in "abc" for each in await scene.submit(**{field: name})]
        await sleep(60)
        scene.fault = None
        assert await scene.outcomes(ids, 30) == {200: 3}

    play(story)
