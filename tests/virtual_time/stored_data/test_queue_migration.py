"""The migration of a queue in format 2 survives other clients, a killed client, a full Redis and missing rights."""

import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.eventually import PATIENCE_SECONDS
from support.queue_forms import FORMS, open_queue
from support.stored_queues import KEYS, POLICY, restore_queue

from trimtab import QueueUnavailable
from trimtab.queue import async_transport, transport
from trimtab.queue.migration import unmigrated_backlog
from trimtab.queue.notifier import WorkNotifier

NEVER_SECONDS = 1_000_000
BACKLOG = [f"more-{n}" for n in range(500)]
"""Needs three batches."""
STORED_REQUESTS = 7
"""Those of the dump that can start."""


class Killed(BaseException):
    """Ends a client between two calls. A script is atomic, so a kill at any other time has the same effect."""


@pytest.fixture
def redis(virtual_redis, clock):
    """A client of a Redis that holds a stored queue with a long backlog."""
    with virtual_redis.client() as client:
        recorded_at = restore_queue(client, "format 2")
        clock.step_wall_clock(recorded_at + 1 - clock.time())
        positions = {name: int(recorded_at * 1e6) + n for n, name in enumerate(BACKLOG)}
        client.zadd(unmigrated_backlog(KEYS), {f"1:0:1:0:0:{at}:0:{name}": at for name, at in positions.items()})
        client.hset(KEYS.requests, mapping={name: name for name in BACKLOG})
        yield client


@pytest.fixture(params=FORMS)
def connect(request, redis, virtual_redis, clock, monkeypatch):  # noqa: ARG001 - the keys must be loaded first
    monkeypatch.setattr(WorkNotifier, "listen", lambda _: None)  # its subscriber polls in real time
    for module in (transport, async_transport):
        monkeypatch.setattr(module, "CALL_SECONDS", NEVER_SECONDS)
    with contextlib.ExitStack() as stack:

        def open_client(user="default"):
            url = f"{virtual_redis.url.replace('//', f'//{user}:any@')}?socket_timeout={NEVER_SECONDS}"
            return stack.enter_context(open_queue(request.param, POLICY, redis=url, _clock=clock))

        yield open_client


@pytest.fixture
def reader(redis, connect):
    """A client whose Redis user may not write."""
    redis.execute_command("ACL", "SETUSER", "reader", "on", "nopass", "allkeys", "+@all", "-@write")
    yield connect("reader")
    redis.execute_command("ACL", "DELUSER", "reader")


def assert_each_request_starts_once_in_order(queue):
    started = []
    while jobs := queue.take(32):
        assert all(job.payload == job.id.encode() for job in jobs if job.id in BACKLOG)
        started += [job.id for job in jobs]
        queue.complete_many((job, b"ok") for job in jobs)
    assert [name for name in started if name in BACKLOG] == BACKLOG
    assert len(started) == len(set(started)) == len(BACKLOG) + STORED_REQUESTS
    assert queue.inspect().slots_in_use == 3  # `running-0`
    assert queue.wait("done-0") == b"answer to question 0"


def after_each_batch(queue, action):
    """Call `action` whenever this client has got a reply from the migration's script."""
    record_reply = queue._migration.record_reply

    def record(lua, reply):
        action(reply)
        record_reply(lua, reply)

    queue._migration.record_reply = record


def test_two_clients_can_migrate_at_once(connect):
    first, second = connect(), connect()
    both_have_started = threading.Barrier(2, timeout=PATIENCE_SECONDS)
    pending = {first, second}

    def meet_once(queue):
        if queue in pending:
            pending.remove(queue)
            both_have_started.wait()

    for queue in (first, second):
        after_each_batch(queue, lambda _, queue=queue: meet_once(queue))
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(lambda queue: queue.resume(), (first, second)))
    assert not pending
    assert_each_request_starts_once_in_order(second)


@pytest.mark.parametrize("batches", range(1, 7))
def test_the_next_client_finishes_the_migration_of_a_killed_one(connect, batches):
    killed, replies = connect(), []
    before = killed.inspect()

    def die(reply):
        replies.append(reply)
        if len(replies) == batches:
            raise Killed

    after_each_batch(killed, die)
    with pytest.raises(Killed):
        killed.resume()
    assert replies == [1] * batches
    successor = connect()
    seen = successor.inspect()
    assert (seen.waiting, seen.delayed, seen.slots_in_use) == (before.waiting, before.delayed, before.slots_in_use)
    assert_each_request_starts_once_in_order(successor)


def test_a_client_migrates_later_if_redis_refuses_it_at_first(connect, redis):
    queue = connect("late")
    with pytest.raises(QueueUnavailable):
        queue.resume()
    redis.execute_command("ACL", "SETUSER", "late", "on", "nopass", "allkeys", "allchannels", "+@all")
    try:
        assert_each_request_starts_once_in_order(queue)
    finally:
        redis.execute_command("ACL", "DELUSER", "late")


def test_a_full_redis_can_be_migrated(connect, redis):
    redis.config_set("maxmemory", 1)
    try:
        assert_each_request_starts_once_in_order(connect())
    finally:
        redis.config_set("maxmemory", 0)


def test_no_later_call_pays_for_the_migration(connect):
    connect().resume()
    queue, replies = connect(), []
    after_each_batch(queue, replies.append)
    assert_each_request_starts_once_in_order(queue)
    assert replies == [0]


def test_malformed_entries_do_not_stop_the_migration(connect, redis):
    for name in ("waiting", "delayed", "leases"):
        redis.zadd(f"{KEYS.prefix}:{name}", {"x": 1, "1:2:3": 2})
    assert_each_request_starts_once_in_order(connect())


def test_a_read_only_user_can_inspect_a_queue_that_is_not_migrated(reader):
    assert reader.inspect().waiting == len(BACKLOG) + 5
    assert [letter.id for letter in reader.dead_letters()] == ["dead-0"]
    with pytest.raises(QueueUnavailable):  # rather than report that it is unknown
        reader.status("done-0")


def test_a_read_only_user_can_look_up_requests_in_a_queue_with_a_stored_placeholder_lease(reader, connect, redis):
    connect().resume()
    placeholder = "0:trimtab:1:0:1:0:1:0:1:0:0:places that workers of a later release hold"
    redis.zadd(f"{KEYS.prefix}:leases", {placeholder: 1})
    assert reader.status("done-0").state == "succeeded"
    assert reader.wait("done-0") == b"answer to question 0"
    assert reader.inspect().in_flight == 2


def test_the_unused_bytes_of_the_stored_layout_are_written_back_unchanged(connect, redis):
    queue = connect()
    queue.resume()
    places, totals = redis.hget(KEYS.places, "places"), redis.hget(KEYS.counters, "totals")
    theirs = bytes(range(64))
    redis.hset(KEYS.places, "places", places[:8] + theirs + places[72:])
    assert_each_request_starts_once_in_order(queue)
    assert redis.hget(KEYS.places, "places")[8:72] == theirs
    changed = redis.hget(KEYS.counters, "totals")
    assert (len(changed), changed[24:32], changed[96:104]) == (112, totals[24:32], totals[96:104])
