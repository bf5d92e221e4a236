"""Following a real Redis: changes, degradation, hangs, restarts, sharing and forks."""

import gc
import inspect
import math
import os
import signal
import socket
import subprocess
import sys
import threading
from collections import Counter
from functools import partial

import pytest
from balancer_lab import POLICY, eventually
from support.eventually import PATIENCE_SECONDS

from trimtab import Balancer, NoEndpoints
from trimtab.balancer import State, base
from trimtab.balancer.selector import Selector

pytestmark = [
    pytest.mark.integration,
    pytest.mark.filterwarnings("ignore:.*multi-threaded.*fork:DeprecationWarning"),
]

A, B = "http://10.0.0.1:8000", "http://10.0.0.2:8000"
threads_only = pytest.mark.parametrize("form", ["threads"])


def picks(balancer, count=400):
    counts = Counter()
    for _ in range(count):
        with balancer.pick() as endpoint:
            counts[endpoint] += 1
    return counts


def seq(balancer):
    return balancer.status().seq


def test_the_published_ranking_is_there_when_the_constructor_returns(lab, follow):
    lab.publish(7, {A: 0.75, B: 0.25, "http://out": 0.0})
    balancer = follow()
    assert (balancer.best(), balancer.status().state, seq(balancer)) == (A, State.FRESH, 7)
    counts = picks(balancer, 4000)
    assert set(counts) == {A, B}
    assert counts[A] / 4000 == pytest.approx(0.75, abs=0.03)


def test_ranking_change_arrives_by_pubsub(lab, follow):
    lab.publish(1, {A: 1.0})
    balancer = follow(poll_seconds=3600)
    # The ranking is read again once the subscription stands, so an announcement after that cannot be missed.
    eventually(lambda: lab.client.pubsub_numsub(lab.keys.changed)[0][1] == 1)
    lab.publish(2, {B: 1.0})
    eventually(lambda: seq(balancer) == 2)
    assert set(picks(balancer)) == {B}


def test_unannounced_ranking_change_is_found_by_polling(lab, follow):
    lab.publish(1, {A: 1.0})
    balancer = follow(poll_seconds=0.1)
    lab.publish(2, {B: 1.0}, announce=False)
    eventually(lambda: seq(balancer) == 2)


def test_an_older_publish_is_refused(lab, follow):
    lab.publish(5, {A: 1.0})
    balancer = follow(poll_seconds=0.1)
    lab.publish(4, {B: 1.0}, ago=15)
    eventually(lambda: "older" in balancer.status().fault)
    assert (seq(balancer), set(picks(balancer))) == (5, {A})
    lab.publish(6, {B: 1.0})
    eventually(lambda: seq(balancer) == 6)


def test_last_good_ranking_applies_when_the_key_is_deleted(lab, follow, clock, monkeypatch):
    monkeypatch.setattr(base, "Selector", partial(Selector, clock=clock.monotonic))
    monkeypatch.setattr(base, "UNREAD_SECONDS", math.inf)
    lab.publish(1, {A: 0.9, B: 0.1}, valid_for=600)
    balancer = follow(last_good_seconds=3600)
    lab.client.delete(lab.keys.ranking)
    assert balancer.status().state is State.FRESH
    clock.advance(601)
    assert balancer.status().state is State.LAST_GOOD
    assert picks(balancer)[A] > 300
    clock.advance(3000)
    assert balancer.status().state is State.UNIFORM
    assert 100 < picks(balancer)[A] < 300
    eventually(lambda: lab.client.pubsub_numsub(lab.keys.changed)[0][1] == 1)
    lab.publish(2, {B: 1.0})
    eventually(lambda: balancer.status().state is State.FRESH)


def test_pick_raises_no_endpoints_without_a_ranking(follow, lab):
    balancer = follow(wait_seconds=0)
    eventually(lambda: balancer.status().fault)
    with pytest.raises(NoEndpoints, match="no endpoint is known"):
        balancer.pick()
    with pytest.raises(NoEndpoints):
        balancer.best()
    assert balancer.status().state is State.NONE
    assert "no ranking is published" in balancer.status().fault
    lab.publish(1, {A: 1.0})
    assert eventually(lambda: balancer.status().endpoints) == (A,)


def test_the_constructor_waits_for_the_first_ranking(follow, lab):
    def publish_once_subscribed():
        eventually(lambda: lab.client.pubsub_numsub(lab.keys.changed)[0][1] == 1)
        lab.publish(1, {A: 1.0})

    publisher = threading.Thread(target=publish_once_subscribed)
    publisher.start()
    assert follow().best() == A
    publisher.join()


def test_balancer_connects_when_redis_starts_later(lab, follow):
    lab.stop()
    balancer = follow(fallback=[B])
    assert (balancer.best(), balancer.status().state) == (B, State.FALLBACK)
    assert "ConnectionError" in balancer.status().fault
    lab.start()
    lab.publish(1, {A: 1.0})
    eventually(lambda: balancer.best() == A)
    eventually(lambda: balancer.status().fault == "")


def test_balancer_recovers_after_redis_restarts_empty(lab, follow):
    lab.publish(1, {A: 1.0})
    balancer = follow(poll_seconds=0.2)
    lab.stop()
    eventually(lambda: balancer.status().fault)
    assert set(picks(balancer)) == {A}
    lab.start()
    eventually(lambda: "no ranking is published" in balancer.status().fault)
    assert set(picks(balancer)) == {A}
    lab.publish(2, {B: 1.0})
    eventually(lambda: seq(balancer) == 2)


@pytest.mark.realtime
def test_no_pick_waits_for_a_hung_redis(lab, follow):
    lab.publish(1, {A: 0.5, B: 0.5})
    balancer = follow(poll_seconds=0.1)
    lab.hang()
    # The follower is in the middle of a call that is not answered, and says so when it has given it up.
    before = sum(picks(balancer, 20_000).values())
    eventually(lambda: "Timeout" in balancer.status().fault)
    after = sum(picks(balancer, 20_000).values())
    assert lab.hung(), "all picks were made while Redis hung"
    assert (before, after) == (20_000, 20_000)
    assert balancer.status().in_flight == {}
    lab.go_on()
    lab.publish(2, {B: 1.0})
    eventually(lambda: seq(balancer) == 2 and not balancer.status().fault)


@pytest.mark.realtime
def test_unresponsive_redis_does_not_block_the_balancer(follow):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"redis://127.0.0.1:{silent.getsockname()[1]}"
        balancer = follow(url, fallback=[A], wait_seconds=0.05)
        connection, _ = silent.accept()
        with connection:
            assert set(picks(balancer, 5000)) == {A}
            connection.settimeout(5)
            assert connection.recv(1024), "it did ask"
            eventually(lambda: "Timeout" in balancer.status().fault)
            assert set(picks(balancer, 5000)) == {A}


def test_in_flight_counts_are_shared_and_withdrawn(lab, follow):
    lab.publish(1, {A: 0.5, B: 0.5})
    one, two = follow(), follow()
    eventually(lambda: one.status().clients == two.status().clients == 2)
    tickets = [ticket for ticket in (one.pick() for _ in range(60)) if ticket.endpoint == A]
    eventually(lambda: one.status().in_flight == {A: len(tickets)})
    eventually(lambda: two._selector._known[A].shared == len(tickets))
    assert one._selector._known[A].shared == 0, "nobody counts its own twice"
    assert picks(two)[B] > 300
    one.close()
    eventually(lambda: two._selector._known[A].shared == 0)
    assert eventually(lambda: two.status().clients == 1)


HOLD = """
import sys, time
from trimtab import Balancer
balancer = Balancer({policy!r}, {url!r}, wait_seconds=10)
held = [balancer.pick() for _ in range(40)]
while balancer.status().clients < 2: time.sleep(0.05)
print("held", flush=True)
time.sleep(600)
"""


@pytest.mark.realtime
def test_counts_of_a_killed_client_expire(lab, follow):
    lab.publish(1, {A: 1.0})
    balancer = follow()
    source = HOLD.format(policy=POLICY, url=lab.url)
    with subprocess.Popen([sys.executable, "-c", source], stdout=subprocess.PIPE) as child:
        try:
            assert child.stdout.readline() == b"held\n"
            eventually(lambda: balancer._selector._known[A].shared >= 40)
        finally:
            child.kill()
    rows = lab.client.hgetall(lab.keys.inflight)
    ends = [int(row.partition(" ")[0]) for client, row in rows.items() if client != "total"]
    seconds, microseconds = lab.client.time()
    assert max(ends) <= 1000 * seconds + microseconds / 1000 + 3000, "3 s that a row lives"
    eventually(lambda: balancer.pick().release() or balancer._selector._known[A].shared == 0)
    assert len(lab.rows()) == 1


def test_inflight_key_disappears_when_all_clients_are_gone(lab, follow):
    lab.publish(1, {A: 1.0})
    follow()
    eventually(lab.rows)
    assert 0 < lab.client.pttl(lab.keys.inflight) <= 30_000


def test_malformed_inflight_rows_are_deleted(lab, follow):
    lab.publish(1, {A: 1.0})
    nonsense = {"x": "nothing", "y": "99999999999999999 {}", "z": "5 {}", "w": "1 {", "total": "99999999999999 {"}
    lab.client.hset(lab.keys.inflight, mapping=nonsense)
    balancer = follow()
    eventually(lambda: balancer.status().clients == 1)
    assert len(lab.rows()) == 1
    assert balancer.status().fault == ""


def test_balancer_works_with_a_read_only_redis_user(lab, follow):
    lab.publish(1, {A: 1.0})
    lab.client.execute_command("ACL", "SETUSER", "reader", "on", ">secret", "resetchannels", "~trimtab:*", "+get")
    balancer = follow(f"redis://reader:secret@127.0.0.1:{lab.port}", poll_seconds=0.1)
    assert balancer.best() == A
    lab.publish(2, {B: 1.0})
    eventually(lambda: seq(balancer) == 2)
    assert balancer.status().fault == ""


def test_authentication_error_does_not_reveal_the_password(lab, follow):
    lab.client.config_set("requirepass", "right")
    balancer = follow(f"redis://:hunter2@127.0.0.1:{lab.port}", wait_seconds=0.1)
    fault = eventually(lambda: balancer.status().fault)
    assert "hunter2" not in fault
    assert "\n" not in fault


@pytest.mark.parametrize("decode", [True, False])
def test_balancer_accepts_the_callers_redis_client(lab, follow, own_client, loop_thread, decode):
    lab.publish(1, {A: 1.0})
    client = own_client("Redis", port=lab.port, decode_responses=decode)
    balancer = follow(client)
    assert balancer.best() == A
    eventually(lambda: balancer.status().clients == 1)
    lab.publish(2, {B: 1.0})
    eventually(lambda: seq(balancer) == 2)
    balancer.close()
    reply = client.ping()
    assert loop_thread.run(reply) if inspect.isawaitable(reply) else reply, "it is not ours to close"


@threads_only
def test_forked_child_syncs_the_ranking_itself(lab, follow):
    lab.publish(1, {A: 1.0})
    balancer = follow()
    eventually(lambda: len(lab.rows()) == 1)
    held = [balancer.pick() for _ in range(3)]
    read, write = os.pipe()
    child = os.fork()
    if child == 0:
        try:
            signal.alarm(int(PATIENCE_SECONDS))
            assert balancer.status().in_flight == {}
            with balancer.pick() as endpoint:
                assert endpoint == A
                os.write(write, b"1")
                eventually(lambda: seq(balancer) == 2)
                eventually(lambda: balancer.status().clients == 2)
                os.write(write, b"2")
            balancer.close()
            os.write(write, b"3")
        finally:
            os._exit(0)
    os.close(write)
    with os.fdopen(read, "rb", buffering=0) as pipe:
        assert pipe.read(1) == b"1"
        lab.publish(2, {A: 0.5, B: 0.5})
        assert pipe.read(1) == b"2", "the child saw the change, and itself beside its parent"
        assert pipe.read(1) == b"3"
    os.waitpid(child, 0)
    assert sum(balancer.status().in_flight.values()) == len(held)
    eventually(lambda: seq(balancer) == 2)
    eventually(lambda: len(lab.rows()) == 1)


def test_unreferenced_balancer_stops_its_thread(lab):
    lab.publish(1, {A: 1.0})
    balancer = Balancer(POLICY, lab.url)
    stopped = balancer._follower.stopped
    del balancer
    gc.collect()
    assert stopped.wait(PATIENCE_SECONDS)
    eventually(lambda: not lab.rows())


@threads_only
def test_close_ends_the_thread_and_picks_go_on(lab, follow):
    lab.publish(1, {A: 1.0})
    balancer = follow()
    stopped = balancer._follower.stopped
    balancer.close(timeout_seconds=PATIENCE_SECONDS)
    assert stopped.is_set()
    assert balancer.pick().endpoint == A
    balancer.close()


def test_closed_balancer_resumes_syncing_when_entered_again(lab, follow):
    lab.publish(1, {A: 1.0})
    with follow() as balancer:
        assert balancer.best() == A
    lab.publish(2, {B: 1.0})
    with balancer:
        eventually(lambda: balancer.best() == B)


def test_closing_removes_the_clients_row_and_keeps_the_ranking(lab, follow):
    lab.publish(1, {A: 1.0})
    with follow() as balancer, balancer.pick() as endpoint:
        assert endpoint == A == balancer.best()
        assert balancer.status().in_flight == {A: 1}
        eventually(lab.rows)
    eventually(lambda: not lab.rows())
    assert balancer.pick().endpoint == A
