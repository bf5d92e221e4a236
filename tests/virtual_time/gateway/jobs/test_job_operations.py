"""Only a job's tenant and an administrator can list or change it."""

import asyncio
import json
import random
from dataclasses import replace
from hashlib import sha256

import pytest
from support.job_desk import ADMIN, BLUE, RED, open_desk

from trimtab._clock import SYSTEM_CLOCK
from trimtab.queue import Request
from trimtab.queue.protocol import failed_result
from trimtab_common.jobs.summary import STATES
from trimtab_controller.cli import main
from trimtab_gateway.jobs.formats import StoredResponse
from trimtab_gateway.jobs.monitor import JobMonitor
from trimtab_gateway.jobs.storage.index_upkeep import STEP_SECONDS, IndexUpkeep

OLD_JOB = f"job_{1:032x}"


@pytest.fixture
def play(virtual_redis):
    """Run a coroutine function with a `JobDesk`, and return its result."""

    async def run(scene, options):
        async with open_desk(virtual_redis.url, **options) as desk:
            return await scene(desk)

    return lambda scene, **options: asyncio.run(run(scene, options))


@pytest.fixture
def command(virtual_redis, capsys, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(SYSTEM_CLOCK, "sleep", lambda _: None)
    return lambda line: (main(["queue", *line.split(), f"--redis-url={virtual_redis.url}"]), capsys.readouterr().out)


async def fill(desk):
    """Give the tenant `red` jobs in several states, and return their ids."""
    ids = {"succeeded": await desk.submit()}
    await desk.end()
    ids["failed"] = await desk.submit()
    await desk.end(500)
    ids["queued"] = await desk.submit(model="b")
    (ids["line"],) = await desk.add_lines(1)
    await desk.record_endings()
    return ids


async def keep_up(upkeep, clock):
    for _ in range(3):
        clock.advance(STEP_SECONDS)
        while await upkeep.step():
            pass


CALLS = [
    *("GET ", "GET ?tenant=red", "GET ?status=failed", "GET ?service=b", "GET ?batch=batch_1"),
    *("GET /{queued}", "GET /{queued}?tenant=red", "GET /{line}", "GET /{succeeded}/result?tenant=red"),
    *("DELETE /{queued}", "DELETE /{succeeded}?tenant=red", "DELETE /{line}", "DELETE ?status=succeeded"),
    *("POST /{failed}/retry", "POST /{queued}/cancel", "POST /retry?all=true", "POST /retry?tenant=red"),
    *("POST /cancel?all=true", "POST /cancel?batch=batch_1", "POST /cancel?batch=batch_1&tenant=red"),
]
CALLS_FOR_ANOTHER_TENANT = ("GET ?tenant=red", "GET /{queued}?tenant=red", "POST /cancel?batch=batch_1&tenant=red")
FAST_CASES = [
    *(f"{caller}-{call}" for caller in ("owner", "other tenant") for call in CALLS),
    *(
        f"{caller}-{call}"
        for caller in ("admin", "claims to be admin", "no keys on a shared Redis")
        for call in CALLS_FOR_ANOTHER_TENANT
    ),
]


@pytest.mark.slow(except_for=FAST_CASES)
@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize(
    ("caller", "is_allowed"),
    [(RED, True), (ADMIN, True), (BLUE, False), (ADMIN | BLUE, False), ({}, False)],
    ids=["owner", "admin", "other tenant", "claims to be admin", "no keys on a shared Redis"],
)
def test_only_the_owner_and_an_admin_see_or_change_a_job(play, virtual_redis, caller, is_allowed, call):
    async def scene(desk):
        ids = await fill(desk)
        before = await desk.states()
        if caller:
            answer = await desk.call(call.format(**ids), caller)
        else:
            async with open_desk(virtual_redis.url, has_api_keys=False) as without_keys:
                answer = await without_keys.call(call.format(**ids), caller)
        return *answer, await desk.states() != before

    status, document, has_changed = play(scene)
    assert has_changed == (is_allowed and not call.startswith("GET"))
    assert status == (404 if "{" in call and not is_allowed else 200)
    assert not document.get("skipped")
    if "data" in document:
        assert bool(document["data"]) == is_allowed


def test_removing_the_keys_of_a_private_redis_hides_no_job(play, tmp_path):
    ids = play(fill)
    states = play(lambda desk: desk.states(caller={}), has_api_keys=False, state_dir=str(tmp_path))
    assert set(states) == set(ids.values())


@pytest.mark.parametrize(("caller", "status"), [(ADMIN, 200), (RED, 404)], ids=str)
def test_jobs_from_before_the_keys_belong_to_the_operators(play, caller, status):
    job = play(lambda desk: desk.submit({}), has_api_keys=False)
    assert play(lambda desk: desk.call(f"GET /{job}", caller))[0] == status


@pytest.mark.parametrize(
    ("options", "errors"),
    [({}, ["CUDA error"]), ({"is_standalone": False}, ["status 500"]), ({"has_api_keys": False}, [])],
    ids=["serve", "Kubernetes", "no keys on a shared Redis"],
)
def test_a_tenants_error_reaches_the_dashboard_only_where_keys_protect_it(play, options, errors):
    play(fill)
    reading = play(lambda desk: JobMonitor(desk.options, desk.storage).read(["serve/a"]), **options)
    assert [job["error"] for job in reading["failures"]] == errors
    assert reading["queues"][0]["jobs"] == dict.fromkeys(STATES, 0) | {"queued": 1, "succeeded": 1, "failed": 1}


def test_the_dashboards_failures_and_counts_are_selected_before_they_are_cut(play, clock):
    @play
    async def _(desk):
        own = {await desk.submit(BLUE) for _ in range(2)}
        await desk.end(500, count=2)
        await desk.submit(BLUE, model="b")
        await desk.step(1, model="b")
        clock.advance(5)
        for _ in range(12):
            await desk.submit(model="b")
        await desk.end(500, count=12, model="b")
        await desk.submit(BLUE)
        await desk.submit()
        await desk.record_endings()
        await desk.call("POST /pause?service=a&reason=red+floods")
        monitor = JobMonitor(desk.options, desk.storage)
        whole = await monitor.read(["serve/a", "serve/b"])
        assert {job["id"] for job in whole["failures"] if job["service"] == "serve/a"} == own
        blue = await monitor.read(["serve/a", "serve/b"], "blue")
        assert {job["id"] for job in blue["failures"]} == own
        counts = [{state: count for state, count in queue["jobs"].items() if count} for queue in blue["queues"]]
        assert counts == [{"queued": 1, "failed": 2}, {"running": 1}]
        assert [each["queues"][0]["pause_reason"] for each in (whole, blue)] == ["red floods", "by an operator"]


def test_recent_failures_are_listed_by_their_end(play, clock):
    @play
    async def _(desk):
        async def listed():
            return [job["id"] for job in (await JobMonitor(desk.options, desk.storage).read(["serve/a"]))["failures"]]

        slow = await desk.submit()
        (running,) = await desk.step(1)
        quick = [await desk.submit() for _ in range(12)]
        await desk.end(500, count=12)
        await desk.record_endings()
        clock.advance(5)
        await desk.step(0, [failed_result(running, "CUDA error", StoredResponse(500, {}, b"").pack())])
        await desk.record_endings()
        first, *others = await listed()
        assert (first, len(set(others) & set(quick))) == (slow, 9)
        await desk.call(f"POST /{slow}/retry")
        assert len(set(await listed()) & set(quick)) == 10


@pytest.mark.parametrize(
    ("options", "flags"), [({"state_dir": "/var/my jobs"}, "--state-dir '/var/my jobs'"), ({}, "--redis-url URL")]
)
def test_the_dashboards_command_for_failures_names_the_gateways_redis(play, options, flags):
    reading = play(lambda desk: JobMonitor(replace(desk.options, **options), desk.storage).read([]))
    assert reading["failures_command"] == f"trimtab queue --failed {flags}"


@pytest.mark.parametrize(("home", "is_shown"), [("serve/a", True), ("serve/b", False)])
def test_the_dashboard_shows_the_home_queue_only_once_it_has_had_a_job(play, home, is_shown):
    play(lambda desk: desk.submit(model="a"))
    reading = play(lambda desk: JobMonitor(desk.options, desk.storage).read([]), home=home)
    assert (home in [queue["policy"] for queue in reading["queues"]]) == is_shown


def test_only_an_operator_pauses_a_queue_and_no_other_is_affected(play):
    @play
    async def _(desk):
        await desk.submit()
        for call in ("POST /pause", "POST /resume", "GET /queues"):
            assert (await desk.call(call, BLUE))[0] == 403
        await desk.call("POST /pause?service=a&reason=new+drivers")
        _, document = await desk.call("GET /queues")
        assert [queue["pause_reason"] for queue in document["queues"]] == ["new drivers", ""]
        await desk.end()
        assert not await desk.states("status=succeeded")
        await desk.call("POST /resume?service=serve/jobs")
        await desk.end()
        assert await desk.states("status=succeeded")


@pytest.mark.parametrize(
    "call",
    [
        *("DELETE ", "DELETE ?all=false", "DELETE ?tenant=", "DELETE ?status=queued&tennant=blue"),
        *("DELETE ?status=queued,failed", "DELETE ?status=", "POST /cancel?tenant=red&tenant=blue"),
        *("POST /cancel?service=typo", "POST /cancel?all=true&limit=1", "POST /retry?status=succeeded"),
        *("GET ?limit=0", "GET ?limit=²", "GET ?after=é", "GET ?status=done", "POST /pause?tenant=red"),
    ],
)
def test_a_mistaken_selection_is_refused_and_changes_nothing(play, call):
    @play
    async def _(desk):
        await fill(desk)
        before = await desk.states()
        assert (await desk.call(call))[0] == 400
        assert (await desk.call("POST /cancel?all=true", json={"tenant": "blue"}))[0] == 400
        assert await desk.states() == before


@pytest.mark.parametrize(
    "call",
    ["GET ", "GET /queues", "POST /pause", "POST /resume", "POST /cancel?all=1", "POST /retry?all=1", "DELETE ?all=1"],
)
def test_without_keys_a_proxied_caller_is_told_which_option_opens_the_route(play, call):
    status, document = play(lambda desk: desk.call(call, {"X-Forwarded-For": "192.0.2.7"}), has_api_keys=False)
    assert status == 403
    assert "--jobs-operators" in document["error"]["message"]


@pytest.mark.parametrize("had_keys", [True, False])
def test_tenants_jobs_without_keys_cause_a_warning_and_stay_hidden_from_strangers(play, tmp_path, caplog, had_keys):
    job = play(lambda desk: desk.submit(), has_api_keys=had_keys)
    options = {"has_api_keys": False, "state_dir": str(tmp_path)}
    play(lambda desk: JobMonitor(desk.options, desk.storage).read([]), **options)
    assert ("are served without API keys" in caplog.text) == had_keys
    assert play(lambda desk: desk.call(f"GET /{job}", {"Via": "proxy"}), **options)[0] == (404 if had_keys else 200)


def test_the_id_for_an_idempotency_key_outlasts_a_restart_and_differs_between_installations(play):
    job = play(lambda desk: desk.submit(key="order-1"))
    assert play(lambda desk: desk.submit(key="order-1")) == job
    play(lambda desk: desk.storage.redis.flushall())
    assert play(lambda desk: desk.submit(key="order-1")) != job


@pytest.mark.parametrize("is_standalone", [True, False], ids=["serve", "Kubernetes"])
def test_a_key_finds_the_job_that_an_earlier_release_stored_under_its_hash(play, is_standalone):
    stored = Request(b"another request", f"job_{sha256(b'k').hexdigest()[:32]}@red")
    play(lambda desk: desk.index.enqueue([stored], "red"))
    assert play(lambda desk: desk.submit(key="k"), is_standalone=is_standalone) == "idempotency_key_reused"


def test_an_expired_job_starts_again_with_its_key(play, clock):
    @play
    async def _(desk):
        job = await desk.submit(RED | {"X-Trimtab-Deadline": "1s"}, key="k")
        clock.advance(2)
        await desk.step()
        await desk.record_endings()
        assert await desk.states() == {job: "expired"}
        assert await desk.submit(key="k") == job
        assert await desk.states() == {job: "queued"}


def test_an_idempotency_key_holds_across_queues_and_within_one_tenant(play):
    @play
    async def _(desk):
        job = await desk.submit(key="k")
        assert await desk.submit(model="b", key="k") == "idempotency_key_reused"
        await desk.call(f"DELETE /{job}", RED)
        assert await desk.submit(model="b", key="k") == job
        assert await desk.states() == await desk.states("service=b") == {job: "queued"}
        assert await desk.submit(BLUE, key="k") == job
        assert (await desk.call(f"DELETE /{job}"))[1]["error"]["code"] == "ambiguous_job"
        assert (await desk.call(f"GET /{job}?tenant=blue"))[1]["result_url"].endswith("?tenant=blue")


@pytest.mark.parametrize(
    ("given", "expected"),
    [('inline; filename="a;b.html"', 'attachment; filename="a;b.html"'), ("filename=a", "attachment;filename=a")],
    ids=["inline", "no type"],
)
def test_a_failed_jobs_result_is_an_attachment_with_the_servers_headers(play, given, expected):
    @play
    async def _(desk):
        job = await desk.submit()
        await desk.end(500, headers={"content-disposition": given, "X-Seed": "4", "Access-Control-Allow-Origin": "*"})
        async with desk.client.get(f"/trimtab/jobs/{job}/result", headers=RED) as response:
            assert (response.status, response.headers["X-Seed"]) == (500, "4")
            assert response.headers.getall("Content-Disposition") == [expected]
            assert "Access-Control-Allow-Origin" not in response.headers


@pytest.mark.slow(except_for=["0"])
@pytest.mark.parametrize("seed", range(6))
def test_each_list_agrees_with_the_jobs_whether_or_not_their_ends_are_recorded(play, clock, seed):
    draw = random.Random(seed)

    async def scene(desk):
        ids = []
        for _ in range(30):
            clock.advance(0.001)
            ids.insert(0, await desk.submit(draw.choice([RED, BLUE]), draw.choice("ab")))
            await draw.choice(
                [
                    lambda: desk.end(draw.choice([200, 500]), 2, draw.choice("ab")),
                    lambda: desk.call(draw.choice([f"DELETE /{draw.choice(ids)}", "POST /retry?tenant=red"])),
                    desk.record_endings,
                ]
            )()
        await desk.end(500, model="b")
        await desk.step(2)
        jobs = [job for status, job in [await desk.call(f"GET /{each}") for each in ids] if status == 200]
        listed = (await desk.call("GET "))[1]["data"]
        assert listed == jobs
        for state in STATES:
            for name, value in (("status", state), ("tenant", "red"), ("service", "serve/b")):
                expected = [job["id"] for job in listed if job["status"] == state and job[name] == value]
                assert list(await desk.states(f"status={state}&{name}={value}&limit=2")) == expected

    play(scene, is_standalone=seed % 2 == 0)


def test_a_page_costs_redis_the_same_with_many_more_jobs(play):
    queries = ["", "tenant=red", "tenant=nobody", "batch=batch_1", "service=b", *(f"status={each}" for each in STATES)]

    async def count_work(desk, query):
        await desk.states("status=expired&batch=batch_1")  # opens the connections
        await desk.storage.redis.config_resetstat()
        await desk.call(f"GET ?limit=10&{query}")
        sent_bytes = (await desk.storage.redis.info("stats"))["total_net_output_bytes"]
        commands = await desk.storage.redis.info("commandstats")
        return sum(each["calls"] for each in commands.values()), sent_bytes

    @play
    async def _(desk):
        await desk.add_lines(60)
        await desk.end(500, count=20)
        await desk.record_endings()
        few = [await count_work(desk, query) for query in queries]
        await desk.add_lines(5000, "batch_2", "tan")
        for query, (commands, sent_bytes) in zip(queries, few, strict=True):
            more_commands, more_bytes = await count_work(desk, query)
            assert more_commands <= commands, query
            assert more_bytes <= 1.2 * sent_bytes, query  # ids and positions have more digits


def test_listing_cancelling_and_erasing_work_while_redis_is_full(play):
    @play
    async def _(desk):
        await fill(desk)
        await desk.storage.redis.config_set("maxmemory", 1)
        try:
            assert await desk.submit() == "queue_full"
            assert (await desk.call("DELETE ?service=b"))[1] == {"cancelled": 1, "skipped": 0}
            assert (await desk.call("DELETE ?status=Succeeded, failed,canceled"))[1] == {"deleted": 3, "skipped": 0}
            assert await desk.states() == {"batch_1.0": "queued"}
        finally:
            await desk.storage.redis.config_set("maxmemory", 0)


def test_a_line_is_final_and_stays_listed_until_its_batch_is_forgotten(play, clock):
    @play
    async def _(desk):
        ids = await desk.add_lines(600)
        await desk.end(500)
        assert (await desk.call("POST /retry?batch=batch_1"))[1] == {"retried": 0, "skipped": 1}
        assert (await desk.call("POST /cancel?batch=batch_1"))[1] == {"cancelled": 599, "skipped": 0}
        await desk.record_endings()
        await desk.queue.delete_many(ids)
        await keep_up(IndexUpkeep(desk.storage, "serve/a", clock), clock)
        assert (await desk.call(f"GET /{ids[0]}"))[1]["error"] == "CUDA error"
        assert (await desk.call(f"GET /{ids[0]}/result"))[1]["error"]["code"] == "batch_line"
        await desk.index.forget_batch("batch_1")
        assert not await desk.states()
        assert await desk.index.count_outcomes() == {"succeeded": 0, "failed": 1, "cancelled": 599, "expired": 0}


def test_entries_expire_with_their_jobs(play, clock):
    @play
    async def _(desk):
        await desk.submit()
        await desk.add_lines(450)
        await desk.end(count=500)
        assert not await desk.index.find_stale(["batch_1.0"]), "its batch is about to record it"
        await desk.record_endings()
        clock.advance(2 * 86_400)
        assert not await desk.states()
        await keep_up(IndexUpkeep(desk.storage, "serve/a", clock), clock)
        keys = await desk.storage.redis.keys("*:index:*")
        assert {key.rpartition(b":")[2] for key in keys} == {b"owners", b"progress"}


def test_the_index_finds_jobs_that_were_enqueued_or_requeued_without_it(play, clock):
    @play
    async def _(desk):
        upkeep = IndexUpkeep(desk.storage, "serve/a", clock)
        await desk.submit(BLUE)
        await desk.end()
        await keep_up(upkeep, clock)
        await desk.storage.redis.hset(desk.storage.key("batch", "batch_1"), "owner", '"red"')
        await desk.queue.enqueue_many([Request(b"{}", f"{OLD_JOB}@red"), Request(b"{}", "batch_1.1")])
        await desk.end(500, reason=None)
        await keep_up(upkeep, clock)
        assert await desk.states(caller=RED) == {OLD_JOB: "failed", "batch_1.1": "queued"}
        for status, state in ((500, "failed"), (200, "succeeded")):
            await desk.queue.requeue(["batch_1.1"])
            await desk.end(status)
            await desk.storage.acknowledge("serve/a", ["batch_1.1"])
            await keep_up(upkeep, clock)
            assert await desk.states(f"batch=batch_1&status={state}")


def test_an_interrupted_backfill_is_completed_once(play, clock, monkeypatch):
    @play
    async def _(desk):
        async def refresh_and_die(*arguments):
            monkeypatch.undo()
            await desk.index.refresh(*arguments)
            raise InterruptedError

        for start in (0, 300):
            await desk.queue.enqueue_many(Request(b"{}", f"job_{start + number:032x}") for number in range(300))
        monkeypatch.setattr(desk.index, "refresh", refresh_and_die)
        with pytest.raises(InterruptedError):
            await IndexUpkeep(desk.storage, "serve/a", clock).step()
        await IndexUpkeep(desk.storage, "serve/a", clock).step()
        assert len(await desk.states()) == 600
        await desk.storage.redis.config_resetstat()
        await desk.submit()
        await keep_up(IndexUpkeep(desk.storage, "serve/a", clock), clock)
        assert "cmdstat_hkeys" not in await desk.storage.redis.info("commandstats")


@pytest.mark.slow(
    except_for=[
        "--pause --tenant blue-2-{}",
        "--retry /trimtab/jobs/{failed} {succeeded}-1-{'failed': 'queued'}",
        "--status done-2-{}",
        "--cancel --batch batch_1-0-{'line': 'cancelled'}",
        "--pause serve/a-2-{}",
        "--cancel-2-{}",
        "--cancel --tenant red --limit 1-2-{}",
        "--cancel --tenant=-2-{}",
    ]
)
@pytest.mark.parametrize(
    ("line", "code", "changes"),
    [
        ("serve/jobs --retry --all", 0, {"failed": "queued"}),
        ("serve/jobs --queue http_jobs --requeue {failed}@red", 0, {"failed": "queued"}),
        ("jobs --requeue {failed}", 0, {"failed": "queued"}),
        ("--retry /trimtab/jobs/{failed} {succeeded}", 1, {"failed": "queued"}),
        ("b --cancel --tenant red", 0, {"queued": "cancelled"}),
        ("--cancel --batch batch_1", 0, {"line": "cancelled"}),
        ("--delete --failed", 0, {"failed": None}),
        ("--cancel {queued} --tenant blue", 1, {}),
        ("--cancel", 2, {}),
        ("--cancel --tenant=", 2, {}),
        ("--cancel --tenant red --limit 1", 2, {}),
        ("--requeue --all --tenant blue", 2, {}),
        ("--pause --tenant blue", 2, {}),
        ("--pause serve/a", 2, {}),
        ("--status done", 2, {}),
    ],
    ids=str,
)
def test_the_command_changes_only_the_selected_jobs(play, command, line, code, changes):
    ids = play(fill)
    before = play(lambda desk: desk.states())
    assert command(line.format(**ids))[0] == code
    after = {job["id"]: job["status"] for job in json.loads(command("--list -o json")[1])["jobs"]}
    assert {name: after.get(each) for name, each in ids.items() if after.get(each) != before[each]} == changes


def test_the_command_covers_all_queues_of_serve_and_keeps_errors_as_text(play, command):
    @play
    async def _(desk):
        for model in "ab":
            await desk.submit(model=model)
            await desk.end(500, model=model, reason="one\ntwo \x1b[2J")
        await desk.record_endings()

    _, text = command("serve/jobs --failed")
    assert (len(text.splitlines()), "\x1b" in text) == (3, False)
    cursor = command("--limit 1")[1].split()[-1]
    assert len(command(f"--after {cursor}")[1].splitlines()) == 2
    command("serve/jobs --pause drivers")
    assert command("")[1].count("paused: drivers\n  0 queued, 0 running, 0 succeeded, 1 failed") == 2
    command("--resume")
    assert "paused" not in command("")[1]
    assert command("serve/jobs --requeue --all") == (0, "requeued 2 dead letters\n")


def test_the_command_says_that_running_jobs_may_still_wait_for_a_slot(play, command):
    play(lambda desk: desk.submit())
    assert "next in line for a slot" not in command("")[1]
    play(lambda desk: desk.step(1))
    assert "next in line for a slot" in command("")[1]


def test_a_queued_job_names_its_dropped_headers(play):
    job = play(lambda desk: desk.submit(RED | {"X-Auth-Token": "secret"}))
    assert play(lambda desk: desk.call(f"GET /{job}", RED))[1]["dropped_headers"] == ["x-auth-token"]
