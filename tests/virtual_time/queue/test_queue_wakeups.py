"""Waking idle workers. The clock is stopped, so polling cannot hide a lost wake-up message."""

import contextlib
from collections import Counter

import pytest
from support.queue_forms import Worker

from trimtab.queue import Request
from trimtab.queue.notifier import BLOCK_SECONDS, WorkNotifier


@pytest.fixture
def commands(server):
    """An iterator over the names of the commands that clients send from now on. It blocks until the next one."""
    with server.client(socket_timeout=None) as client, client.monitor() as monitor:
        yield (seen["command"].split()[0].upper() for seen in monitor.listen() if seen["client_type"] != "lua")


def wait_for(commands, **counts):
    """Block until Redis has received each command at least the given number of times."""
    seen = Counter()
    while not seen >= Counter(counts):
        seen[next(commands)] += 1


@pytest.mark.parametrize("due", [None, 3600], ids=["immediate", "deferrable"])
def test_idle_workers_are_woken_by_an_enqueue(make, commands, due):
    queue, handled = make(), []
    with Worker(queue, lambda job: handled.append(job.id), concurrency=3):
        wait_for(commands, BRPOP=1)
        names = queue.enqueue_many([Request(b"x", due=due)] * 20)
        for name in names:
            queue.wait(name)
    assert sorted(handled) == sorted(names)


@pytest.mark.usefixtures("notifications")
def test_an_idle_worker_is_woken_by_a_raised_limit(make, redis, commands):
    queue = make(default_limit=0)
    name = queue.enqueue(b"held back")
    with Worker(queue, lambda job: job.payload):
        wait_for(commands, BRPOP=1, SUBSCRIBE=1)
        redis.set(queue.protocol.limit, 1)
        redis.publish(queue.protocol.changed, "7")  # as the controller does
        assert queue.wait(name) == b"held back"


def test_an_idle_process_sends_two_commands_every_three_seconds_however_many_wait(make, commands):
    queue = make()
    with contextlib.ExitStack() as stack:
        queue.take()  # loads the script
        for _ in range(10):
            stack.enter_context(Worker(queue, None))
        wait_for(commands, EVALSHA=12, BRPOP=1)  # the migration, that call, and one for each worker
        for _ in range(3):
            for _ in range(10):
                assert queue.take(wait_seconds=BLOCK_SECONDS / 10 + 0.001) == []
            assert [next(commands), next(commands)] == ["EXISTS", "BRPOP"]


@pytest.mark.parametrize("form", ["threads"])
def test_notifier_thread_ends_when_closed_just_before_it_blocks(make, server, monkeypatch):
    waker = WorkNotifier(make().protocol, server.url, cancelled=lambda _: None, alone=lambda: False)
    is_stopped = waker._stop.is_set

    def close_after_the_check():
        was_stopped = is_stopped()
        waker.close()
        return was_stopped

    monkeypatch.setattr(waker._stop, "is_set", close_after_the_check)
    monkeypatch.setattr(waker._changed, "wait", lambda: pytest.fail("blocked after close"))
    waker._wait()
