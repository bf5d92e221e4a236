"""Everything that the release 864f028 stored is still read in full.

The files in `864f028/` were written by that release and must never be regenerated. Its controller ran the policy
`models/chat` for 41 ticks on synthetic metrics of three pods, one of which failed for the last 90 seconds.

- `redis.json`: all keys afterwards, with a queue that has a request in every state. One character is one byte.
- `full_state.json`: a state document in which every field is set.
- `journal.jsonl.gz`: the journal of that run.
- `history.jsonl.gz`: `trimtab replay --save` of the three hours up to its end.
"""

import gzip
import json
import shutil
from pathlib import Path

import pytest
from support.socket_timeouts import SocketTimeouts
from support.stored_data import leaves, restore_key, tick_without_metrics, unmigrated_leaves
from support.stored_queues import as_bytes

from lab.clock import VirtualClock
from trimtab import RequestCancelled, RequestDead, RequestExpired, RequestQueue
from trimtab.contract import Keys, parse_ranking
from trimtab.queue.notifier import WorkNotifier
from trimtab_controller.cli import main
from trimtab_controller.clients.state_codec import decode_state, encode_state

FOLDER = Path(__file__).parent / "864f028"
DUMP = json.loads((FOLDER / "redis.json").read_text())
POLICY = "models/chat"
KEYS = Keys(POLICY)
FAILING_POD = "chat-1a52b"
LAST_TICK = "2026-12-26T11:08:00Z"
LIMIT = 15


@pytest.fixture
def clock():
    return VirtualClock(DUMP["recorded_at"])


@pytest.fixture
def redis(virtual_redis, clock, monkeypatch):
    """A client of a Redis that holds the recorded keys, at the time when they were recorded."""
    SocketTimeouts(clock, monkeypatch)
    with virtual_redis.client() as client:
        for key, entry in DUMP["keys"].items():
            restore_key(client, key, entry["type"], as_bytes(entry["value"]))
            if entry["ttl_ms"] is not None:
                client.pexpire(key, entry["ttl_ms"])
        yield client


def stored_document(key):
    return json.loads(as_bytes(DUMP["keys"][key]["value"]))


# The request queue


@pytest.fixture
def queue(redis, virtual_redis, clock, monkeypatch):  # noqa: ARG001 - the keys must be loaded first
    monkeypatch.setattr(WorkNotifier, "listen", lambda _: None)  # its subscriber polls in real time
    with RequestQueue(POLICY, redis=virtual_redis.url, name="chat", _clock=clock) as opened:
        yield opened


def drain(queue):
    """Complete every request that may start now, and return their ids, attempts and payloads in that order."""
    jobs = queue.take(LIMIT)
    for job in jobs:
        queue.complete(job, b"ok")
    return [(job.id, job.attempt, job.payload) for job in jobs]


def test_queue_reports_the_stored_requests_and_limit(queue):
    seen = queue.inspect()
    assert (seen.waiting, seen.delayed, seen.in_flight, seen.dead, seen.limit) == (5, 1, 1, 1, LIMIT)
    assert (seen.counters.arrivals, seen.counters.completions, seen.counters.failures) == (11, 1, 2)


def test_stored_result_is_returned(queue):
    assert queue.wait("done") == b"result"


@pytest.mark.parametrize(
    ("name", "error"), [("dead", RequestDead), ("expired", RequestExpired), ("cancelled", RequestCancelled)]
)
def test_stored_failure_is_raised(queue, name, error):
    with pytest.raises(error):
        queue.wait(name)


def test_stored_dead_letter_can_be_read_and_requeued(queue):
    (letter,) = queue.dead_letters()
    assert (letter.id, letter.attempts, letter.reason, letter.payload) == ("dead", 1, "bad input", b"dead")
    assert queue.requeue(["dead"]) == 1
    assert ("dead", 1, b"dead") in drain(queue)


def test_each_unfinished_request_is_handed_out_in_order_and_at_its_time(queue, clock):
    assert drain(queue) == [
        ("urgent", 1, b"urgent"),
        ("waiting", 1, b"waiting"),
        ("has-deadline", 1, b"has-deadline"),
        ("binary é", 1, bytes(range(256))),
        ("deferred", 1, b"deferred"),
    ]
    clock.advance(120)
    assert drain(queue) == [("retrying", 2, b"retrying")]
    clock.advance(3600)
    assert drain(queue) == [("leased", 2, b"leased")]


# The ranking and the controller's state


def test_stored_ranking_is_parsed_with_all_its_endpoints():
    stored = stored_document(KEYS.ranking)
    ranking = parse_ranking(json.dumps(stored))
    assert (ranking.seq, ranking.limit) == (41, LIMIT)
    assert [(row.endpoint, row.weight, row.state) for row in ranking.endpoints] == [
        (row["endpoint"], row["weight"], row["state"]) for row in stored["endpoints"]
    ]


@pytest.mark.parametrize(
    "document",
    [
        pytest.param(stored_document(KEYS.state), id="after a real run"),
        pytest.param(json.loads((FOLDER / "full_state.json").read_text()), id="every field set"),
    ],
)
def test_every_unmigrated_field_of_the_stored_state_is_read_and_written_back_under_its_name(document):
    memory = decode_state(json.dumps(document), POLICY, DUMP["recorded_at"])
    assert memory is not None, "the whole state was dropped"
    stored = unmigrated_leaves(document)
    rewritten = leaves(json.loads(encode_state(POLICY, memory)))
    assert {path: rewritten.get(path, "dropped") for path in stored} == stored


def weights(ranking):
    return {row["instance"]: row["weight"] for row in ranking["endpoints"]}


def test_a_new_controller_keeps_the_weights_limit_and_learned_capacity(redis, virtual_redis, clock):
    ten_seconds_after_the_last_tick = stored_document(KEYS.ranking)["published_at"] + 10  # the ejection still lasts
    clock.step_wall_clock(ten_seconds_after_the_last_tick - clock.time())
    tick_without_metrics(FOLDER / "policies", virtual_redis.url, clock)

    ranking = json.loads(redis.get(KEYS.ranking))
    assert (ranking["seq"], int(redis.get(KEYS.limit))) == (42, LIMIT)
    assert weights(ranking) == weights(stored_document(KEYS.ranking))
    learned = stored_document(KEYS.state)["memory"]["replicas"]["target"]
    state = json.loads(redis.get(KEYS.state))["memory"]
    assert learned["held"] > 0
    assert state["at"] == clock.time()
    assert state["replicas"]["capacity"]["capacity"] == learned["held"] / learned["length"]


def test_the_stored_last_good_policy_replaces_a_broken_file(redis, virtual_redis, clock, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("policies").mkdir()
    Path("policies/chat.yaml").write_text("spec: [")
    tick_without_metrics("policies", virtual_redis.url, clock)
    assert json.loads(redis.get(KEYS.ranking))["seq"] == 42


# Files


def unpack(name, target):
    with gzip.open(FOLDER / name) as packed, target.open("wb") as file:
        shutil.copyfileobj(packed, file)
    return target


@pytest.fixture
def journal_flags(tmp_path):
    unpack("journal.jsonl.gz", tmp_path / "2026-12-26.jsonl")
    return [f"--journal={tmp_path}", f"--policies={FOLDER / 'policies'}", "-o", "json"]


def test_explain_reads_the_stored_journal(journal_flags, capsys):
    assert main(["explain", "chat", f"--at={LAST_TICK}", *journal_flags]) == 0
    record = json.loads(capsys.readouterr().out)["record"]
    (ejected,) = [row for row in record["endpoints"] if row["state"] == "ejected"]
    assert (ejected["instance"], ejected["weight"]) == (FAILING_POD, 0)
    assert record["inputs"]["instances"][FAILING_POD]["signals"]["errors"]["value"] == pytest.approx(0.496, abs=0.001)


def test_replay_reads_every_record_of_the_stored_journal(journal_flags, capsys):
    assert main(["replay", "chat", *journal_flags]) == 0
    result = json.loads(capsys.readouterr().out)
    assert (result["records"], result["replayed"]) == (3, 3)


def test_replay_reads_every_minute_of_the_saved_history(tmp_path, capsys):
    history = unpack("history.jsonl.gz", tmp_path / "history.jsonl")
    period = ["--since=2026-12-26T08:08:00Z", f"--until={LAST_TICK}"]
    assert main(["replay", f"--from-file={history}", *period, "-o", "json"]) == 0
    (service,) = json.loads(capsys.readouterr().out)["services"]
    assert (service["policy"], service["covered"]) == (POLICY, 1.0)
    assert (service["runs"]["ran"]["replica_hours"], service["runs"]["ran"]["minutes_over_slo"]) == (9.05, 2)
