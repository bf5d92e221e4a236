"""`trimtab queue` against a real Redis."""

import contextlib
import json
import sys
import tempfile
from pathlib import Path

import pytest
import redis
from support.management_api import MockManagementApi
from support.redis_lab import RedisServer, until

from lab.ports import free_port
from trimtab import RequestQueue
from trimtab._clock import SYSTEM_CLOCK
from trimtab_controller.cli import main

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("sleeps")]

POLICY = """apiVersion: trimtab/v1
kind: LoadPolicy
metadata: {name: images, namespace: models}
spec:
  instances: {selector: {app: images}, endpoint: "http://{key}:8000"}
  signals: {preset: fastapi}
  concurrency: {queue: renders}
"""


@pytest.fixture
def server(tmp_path):
    with RedisServer(tmp_path / "redis") as server:
        yield server


@pytest.fixture
def sleeps(monkeypatch):
    """What happens during each of the command's pauses, in place of waiting."""
    actions = []
    monkeypatch.setattr(SYSTEM_CLOCK, "sleep", lambda _: actions.pop(0)() if actions else None)
    return actions


@pytest.fixture
def run(server, capsys, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))

    def run(*arguments, url=server.url):
        code = main(["queue", *arguments, *([f"--redis-url={url}"] if url else [])])
        return code, *capsys.readouterr()

    return run


@pytest.fixture
def open_queue(server):
    with contextlib.ExitStack() as stack:
        yield lambda policy="models/images", **options: stack.enter_context(
            RequestQueue(policy, server.url, lease_seconds=600, **options)
        )


def bury(queue, name, reason="no such model", payload=b"private"):
    queue.enqueue(payload, id=name)
    queue.fail(queue.take()[0], reason, retry=False)


def interrupt():
    raise KeyboardInterrupt


def names(output):
    return [(queue["policy"], queue["queue"]) for queue in json.loads(output)["queues"]]


def test_shows_backlog_running_jobs_and_an_unknown_throughput(run, open_queue):
    queue = open_queue()
    bury(queue, "bad")
    queue.enqueue_many([b"x"] * 30)
    (job,) = queue.take()
    code, out, _ = run("models/images")
    assert code == 0
    assert out.splitlines()[1].split() == ["models/images", "model_requests", "29", "1", "unknown", "unknown", "1"]
    assert job.id in out


def test_measures_throughput_and_time_left(run, open_queue, sleeps):
    queue = open_queue()
    queue.enqueue_many([b"x"] * 60)
    sleeps.append(lambda: [queue.complete(queue.take()[0]) for _ in range(20)])
    (seen,) = json.loads(run("-o", "json")[1])["queues"]
    assert not seen["throughput_is_estimate"]
    assert seen["seconds_left"] == pytest.approx(40 / seen["throughput_per_second"])


def test_finds_every_queue_of_a_policy_without_policy_files(run, open_queue):
    for queue in (open_queue(), open_queue(name="http_jobs"), open_queue("models/other")):
        queue.enqueue(b"x")
    assert names(run("images", "-o", "json")[1]) == [
        ("models/images", "http_jobs"),
        ("models/images", "model_requests"),
    ]
    assert names(run("--queue=http_jobs", "-o", "json")[1]) == [("models/images", "http_jobs")]
    assert len(names(run("-o", "json")[1])) == 3


def test_policy_files_select_the_queues_even_before_they_are_used(run, open_queue, tmp_path):
    (tmp_path / "images.yaml").write_text(POLICY)
    open_queue("models/other").enqueue(b"x")
    assert names(run(f"--policies={tmp_path / 'images.yaml'}", "-o", "json")[1]) == [("models/images", "renders")]


def test_named_policy_is_found_by_a_user_who_may_not_scan(run, open_queue, server):
    open_queue().enqueue(b"x")
    with server.client() as client:
        client.execute_command("ACL", "SETUSER", "reader", "on", ">pw", "~*", "+@all", "-scan")
    url = server.url.replace("//", "//reader:pw@")
    assert names(run("models/images", "-o", "json", url=url)[1]) == [("models/images", "model_requests")]


def test_finds_the_private_redis_by_default_and_by_its_folder(run, monkeypatch):
    with tempfile.TemporaryDirectory() as home:  # a socket's path must be short
        state = Path(home) / "trimtab"
        with RedisServer(state, "--unixsocket", str(state / "redis.sock")) as private:
            until((state / "redis.sock").exists)
            with RequestQueue("local/jobs", private.url, name="http_jobs") as queue:
                queue.enqueue(b"x")
            assert names(run(f"--state-dir={state}", "-o", "json", url=None)[1]) == [("local/jobs", "http_jobs")]
            monkeypatch.setenv("XDG_STATE_HOME", home)
            assert names(run("-o", "json", url=None)[1]) == [("local/jobs", "http_jobs")]
            assert names(run("-o", "json")[1]) == [], "a configured Redis comes first"


def test_dead_letters_hide_their_payloads_and_cannot_control_the_terminal(run, open_queue):
    bury(open_queue(), "bad", reason="one\ntwo \x1b[2J\x1b[1m")
    _, out, _ = run("--dead-letters")
    assert len(out.splitlines()) == 2
    assert "\x1b" not in out
    assert "private" not in out + run("--dead-letters", "-o", "json")[1]
    assert "private" in run("--dead-letters", "--payloads")[1]


def test_json_lists_every_dead_letter_and_binary_payloads(run, open_queue):
    queue = open_queue()
    for number in range(105):
        bury(queue, f"bad-{number}", payload=b"\xff")
    letters = json.loads(run("--dead-letters", "--payloads", "-o", "json")[1])["dead_letters"]
    assert len({letter["id"] for letter in letters}) == 105
    assert letters[0]["payload_base64"] == "/w=="
    assert run("--dead-letters")[1].endswith("and 5 more; add --all to list them\n")


def test_requeues_and_purges_by_id_or_all(run, open_queue):
    queue = open_queue()
    for name in ("a", "é b", "c", "d"):
        bury(queue, name)
    assert run("--purge", "a") == (0, "purged 1 dead letter\n", "")
    assert run("--requeue", "é b", "gone") == (1, "requeued 1 dead letter\n", "trimtab: gone is not a dead letter\n")
    assert json.loads(run("--requeue", "--all", "-o", "json")[1]) == {"requeued": 2, "not_found": []}
    assert {job.id for job in queue.take(5)} == {"é b", "c", "d"}


def test_purge_changes_nothing_if_several_queues_match(run, open_queue):
    queues = [open_queue(), open_queue("models/other")]
    for queue in queues:
        bury(queue, "bad")
    code, _, error = run("--purge", "--all")
    assert (code, [queue.inspect().dead for queue in queues]) == (2, [1, 1])
    assert "models/other --queue model_requests" in error


@pytest.mark.parametrize("is_terminal", [False, True], ids=["pipe", "terminal"])
def test_watch_shows_progress_with_a_bar_only_on_a_terminal(run, open_queue, sleeps, monkeypatch, is_terminal):
    queue = open_queue()
    queue.enqueue_many([b"x"] * 4)
    monkeypatch.setattr(sys.stdout, "isatty", lambda: is_terminal)
    sleeps += [lambda: queue.complete(queue.take()[0]), interrupt]
    code, out, _ = run("--watch")
    assert code == 130
    assert "0 of 4 ended" in out
    assert "1 of 4 ended" in out
    assert ("\x1b" in out, "#-" in out) == (is_terminal, is_terminal)


@pytest.mark.parametrize(
    ("arguments", "code", "message"),
    [
        (["--purge"], 2, "needs either ids or --all"),
        (["--purge", "a", "--all"], 2, "needs either ids or --all"),
        (["--all"], 2, "--all needs"),
        (["--state-dir=x"], 2, "either --state-dir or --redis-url"),
        (["models/typo"], 1, "no queue of models/typo"),
    ],
    ids=["no ids", "ids and all", "all alone", "two Redis", "unknown policy"],
)
def test_mistakes_are_one_line(run, arguments, code, message):
    actual_code, _, error = run(*arguments)
    assert (actual_code, len(error.splitlines())) == (code, 1)
    assert message in error


def test_unreachable_redis_is_one_line(run):
    code, out, error = run(url=f"redis://127.0.0.1:{free_port()}")
    assert (code, out, len(error.splitlines())) == (1, "", 1)


@pytest.fixture
def run_external(run, server, tmp_path):
    """Runs the command for a policy with a BullMQ queue of three waiting jobs and an active one, and a list of two."""
    external = "concurrency: {output: {kind: bullmq, queue: inference}}\n  backlog: {list: celery}"
    (tmp_path / "external").mkdir()
    (tmp_path / "external/images.yaml").write_text(POLICY.replace("concurrency: {queue: renders}", external))
    with redis.Redis.from_url(server.url, socket_timeout=10) as client:
        client.rpush("bull:inference:wait", "1", "2", "3")
        client.rpush("bull:inference:active", "4")
        client.rpush("celery", "a", "b")
        yield client, lambda *arguments: run(*arguments, f"--policies={tmp_path / 'external'}")


def test_shows_a_bullmq_queue_and_a_plain_list_in_place_of_the_unused_queue(run_external):
    _, run = run_external
    code, out, _ = run("images")
    assert code == 0
    assert [line.split()[1:5] for line in out.partition("\n\n")[0].splitlines()[1:]] == [
        ["inference", "(BullMQ)", "3", "1"],
        ["celery", "(list)", "2", "unknown"],
    ]


@pytest.fixture
def after(monkeypatch, clock):
    """Return a stand-in for the command's sleep, which runs an action and advances the clock."""
    monkeypatch.setattr(SYSTEM_CLOCK, "time", clock.time)
    return lambda seconds, action: lambda: (action(), clock.advance(seconds))


def test_shows_the_rates_and_the_oldest_wait_of_a_backlog(run_external, sleeps, after):
    client, run = run_external
    sleeps.append(after(2, lambda: (client.lpop("celery"), client.rpush("celery", "c", "d", "e"))))
    assert run("--queue=celery")[1].splitlines()[-4:] == [
        "Tasks in models/images celery:",
        "  arrivals 1.5/s",
        "  departures 0.5/s",
        "  oldest wait unknown (at least 2 s)",
    ]


def test_names_the_likely_key_of_an_empty_backlog(run_external):
    client, run = run_external
    client.rename("celery", "rq:queue:celery")
    code, _, err = run("--queue=celery")
    assert (code, 'use `backlog: {rq: "celery"}`' in err) == (0, True)


def test_a_paused_bullmq_queue_keeps_its_backlog(run_external):
    client, run = run_external
    client.hset("bull:inference:meta", "paused", 1)
    (seen,) = json.loads(run("--queue=inference", "-o", "json")[1])["queues"]
    assert (seen["backlog"], seen["paused"], seen["dead_letters"]) == (3, True, None)


def test_an_external_queue_that_cannot_be_read_is_not_empty(run_external):
    client, run = run_external
    client.set("celery", "no list")
    code, out, err = run("-o", "json")
    assert code == 1
    assert [queue["backlog"] for queue in json.loads(out)["queues"]] == [3, None]
    assert "cannot read the Redis list celery" in err


def test_watches_external_queues(run_external, sleeps, after):
    client, run = run_external
    sleeps.extend([after(2, lambda: client.lpop("celery")), interrupt])
    lines = run("--watch", "--queue=celery")[1].splitlines()
    assert [line.removeprefix("models/images celery (list): ") for line in lines] == [
        "backlog 2, running unknown",
        "backlog 1, running unknown, arrivals 0.0/s, departures 0.5/s, oldest wait unknown (at least 2 s)",
    ]


@pytest.fixture
def run_rabbitmq(run, tmp_path):
    """Runs the command for a policy with a RabbitMQ queue of 200 ready messages and 8 unacknowledged ones."""
    backlog = f"backlog: {{celery: celery, broker: rabbitmq, urlFile: {tmp_path / 'url'}}}"
    (tmp_path / "rabbitmq").mkdir()
    (tmp_path / "rabbitmq/images.yaml").write_text(POLICY.replace("concurrency: {queue: renders}", backlog))
    with MockManagementApi() as api:
        (tmp_path / "url").write_text(api.login_url())
        api.put("celery", 200, 8)
        yield api, lambda *arguments: run(*arguments, f"--policies={tmp_path / 'rabbitmq'}")


def test_waits_for_rabbitmq_to_renew_its_figures(run_rabbitmq, monkeypatch, clock):
    api, run = run_rabbitmq
    monkeypatch.setattr(SYSTEM_CLOCK, "time", clock.time)
    monkeypatch.setattr(SYSTEM_CLOCK, "sleep", lambda s: (clock.advance(s), api.put("celery", 200, 8, ack=20)))
    (seen,) = json.loads(run("-o", "json")[1])["queues"]
    assert (seen["broker"], seen["backlog"], seen["running"]) == ("rabbitmq", 200, 8)
    assert (seen["departures_per_second"], seen["seconds_left"]) == (4.0, 50.0)


def test_a_watch_survives_repeated_figures(run_rabbitmq, sleeps, after):
    _, run = run_rabbitmq
    sleeps.extend([after(2, lambda: None), interrupt])
    last_line = run("--watch")[1].splitlines()[-1]
    assert last_line.endswith("backlog 200, running 8, running includes prefetched tasks, oldest wait unknown")


def test_a_broker_that_is_down_is_reported_once_with_a_next_step(run, tmp_path):
    url = f"redis://127.0.0.1:{free_port()}"
    (tmp_path / "down").mkdir()
    backlog = f"backlog: {{celery: celery, url: '{url}'}}"
    (tmp_path / "down/images.yaml").write_text(POLICY.replace("concurrency: {queue: renders}", backlog))
    code, _, err = run(f"--policies={tmp_path / 'down'}")
    (line,) = err.splitlines()
    assert (code, line.count("backlog:"), line.endswith(f"reachable at {url}")) == (1, 1, True)
