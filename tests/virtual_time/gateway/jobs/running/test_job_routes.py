"""Jobs that fail on one route do not stop those on another, and an outage of all routes fails no job."""

from asyncio import sleep

import pytest

from trimtab_gateway.jobs.running import forwarder


@pytest.mark.parametrize("answer", [404, 405, 415])
def test_a_rejection_is_final_while_the_same_server_serves_other_jobs(play, answer):
    async def story(scene):
        bad = await scene.submit(60, path="/typo", answer=answer)
        assert await scene.outcomes(bad, 3) == {"queued": 60}
        assert await scene.outcomes(await scene.submit(2), 20) == {200: 2}
        assert await scene.outcomes(bad) == {answer: 60}

    play(story, servers=1)


@pytest.mark.parametrize(("answer", "prefix"), [(401, b""), (404, b"<html>")], ids=["a 401", "a proxy's page"])
def test_other_errors_on_one_route_pause_only_that_route(play, answer, prefix):
    async def story(scene):
        scene.body_prefix = prefix
        stuck = await scene.submit(100, path="/other", answer=answer)
        assert await scene.outcomes(await scene.submit(4), 6) == {200: 4}
        assert await scene.outcomes(stuck, 5) == {"queued": 100}

    play(story, servers=1)


def test_the_trials_of_a_route_that_hangs_leave_the_slots_to_other_routes(play, monkeypatch):
    monkeypatch.setattr(forwarder, "POLL_SECONDS", 2.0)

    async def story(scene):
        await scene.submit(20, path="/other", answer="hang")
        assert await scene.outcomes(await scene.submit(10), 3 * 60 + 20) == {200: 10}

    play(story, servers=1)


@pytest.mark.parametrize(("servers", "runs"), [(1, 1), (2, 2)])
def test_a_route_that_the_openapi_document_lacks_ends_its_jobs(play, servers, runs):
    async def story(scene):
        scene.documented_paths = ["/generate"]
        ids = await scene.submit(20, path="/typo", answer=404)
        assert (await scene.outcomes(ids, 4), len(scene.sent)) == ({404: 20}, 20 * runs)

    play(story, servers=servers)


def test_a_job_succeeds_on_the_only_server_that_has_its_route(play):
    async def story(scene):
        scene.documented_paths = ["/generate"]
        scene.broken = {("server-0", "/new"): 404}
        assert await scene.outcomes(await scene.submit(10, path="/new"), 20) == {200: 10}

    play(story)


def test_outages_with_404_between_successes_fail_no_job_of_any_route(play):
    async def story(scene):
        ids = [each for path in 15 * ["/a", "/b"] for each in await scene.submit(path=path)]
        for fault, seconds in ((None, 3), (404, 5), (None, 3), (404, 20)):
            scene.fault = fault
            await sleep(seconds)
        scene.fault = None
        assert await scene.outcomes(ids, 60) == {200: 30}

    play(story, servers=1, slots=2)


def test_jobs_of_several_routes_start_in_the_order_of_their_arrival(play):
    async def story(scene):
        await scene.queue.pause()
        ids = [each for path in 6 * ["/a", "/b"] for each in await scene.submit(path=path)]
        await scene.queue.resume()
        await scene.outcomes(ids, 10)
        assert scene.sent == ids

    play(story, slots=4)


def lane_names(backlog):
    return [lane.name for lane in backlog.lanes]


async def submit_to_many_routes(scene, rounds):
    paths = [f"/voices/{first}{second}/speak" for first in "abcde" for second in "abcd"]
    return [each for path in rounds * paths for each in await scene.submit(path=path)]


def test_all_routes_share_one_lane_also_while_no_server_is_up(play):
    async def story(scene):
        scene.down = set(scene.running)
        ids = await submit_to_many_routes(scene, 3)
        await sleep(20)
        assert lane_names(await scene.queue.lanes.read()) == ["//"]
        scene.down = set()
        assert await scene.outcomes(ids, 60) == {200: 60}

    play(story)


def test_only_a_paused_route_leaves_the_shared_lane_and_the_others_keep_their_order(play):
    async def story(scene):
        await scene.queue.pause()
        for _ in range(3):
            await scene.submit(400, path="/other", answer=401)
        good = await submit_to_many_routes(scene, 2)
        await scene.queue.resume()
        assert await scene.outcomes(good[:10], 15) == {200: 10}
        assert len((await scene.queue.lanes.read()).lanes) <= 2
        assert await scene.outcomes(good, 45) == {200: 40}
        assert [each for each in scene.sent if each in good] == good

    play(story, servers=1)


def test_after_an_outage_the_routes_return_to_one_lane(play):
    async def story(scene):
        scene.fault = 500
        ids = await submit_to_many_routes(scene, 15)
        await sleep(20)
        assert len((await scene.queue.lanes.read()).lanes) > 10
        scene.fault = None
        await sleep(60)
        assert lane_names(await scene.queue.lanes.read()) == ["//"]
        assert await scene.outcomes(ids, 200) == {200: 300}

    play(story)
