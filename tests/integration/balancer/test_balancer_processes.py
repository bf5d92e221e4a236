"""Workers forked without Python's fork hooks, as in uWSGI, follow the ranking and report their status correctly."""

import multiprocessing
import subprocess
import sys
from concurrent.futures import ProcessPoolExecutor
from types import SimpleNamespace

import pytest
import redis
from balancer_lab import POLICY, eventually

from trimtab import Balancer
from trimtab.balancer import State, base, uwsgi

pytestmark = pytest.mark.integration

A, B = "http://10.0.0.1:8000", "http://10.0.0.2:8000"

PROGRAM = """
import ctypes, os, sys, threading, time, types
from trimtab import Balancer

worker = 0
sys.modules["uwsgi"] = types.SimpleNamespace(
    worker_id=lambda: worker, mule_id=lambda: 0, i_am_the_spooler=lambda: None, opt={}
)
balancer = Balancer("models/model-service", sys.argv[1], wait_seconds=180, poll_seconds=0.01)
held = balancer.pick()
print(held.endpoint, threading.active_count(), flush=True)
sys.stdin.readline()
time.sleep(0.05)  # what was read is old now
children = []
for worker in (1, 2):
    if not (child := ctypes.PyDLL(None).fork()):
        first = balancer.pick()
        in_flight = sum(balancer.status().in_flight.values())
        until = time.monotonic() + 180
        while balancer.status().clients < 2:
            assert time.monotonic() < until, balancer.status()
            time.sleep(0.01)
        print(first.endpoint, in_flight, balancer.status().state, flush=True)
        sys.stdin.readline()
        os._exit(0)
    children.append(child)
for child in children:
    os.waitpid(child, 0)
"""


def test_uwsgis_workers_know_the_newest_ranking_from_their_first_request(lab):
    lab.publish(1, {A: 1.0})
    command = [sys.executable, "-c", PROGRAM, lab.url]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as program:
        try:
            assert program.stdout.readline().split() == [A, "1"], "no thread runs while the program is loaded"
            lab.publish(2, {B: 1.0})
            program.stdin.write("\n")
            program.stdin.flush()
            assert [program.stdout.readline().split() for _ in range(2)] == [[B, "1", "fresh"]] * 2
        finally:
            program.stdin.close()  # and so the copies end


@pytest.mark.parametrize(
    ("options", "named"), [({}, True), ({"enable-threads": b"true"}, False), ({"threads": b"4"}, False)]
)
def test_uwsgi_without_threads_gets_advice_to_enable_them(monkeypatch, options, named):
    """2.0.18 lets them run during requests only."""
    monkeypatch.setitem(sys.modules, "uwsgi", SimpleNamespace(opt=options))
    assert ("enable-threads = true" in uwsgi.threading_advice()) is named


def known_there(balancer):
    """In another process."""
    with balancer:
        return balancer.best(), balancer.status().state


@pytest.mark.parametrize("method", ["spawn", "forkserver"])
def test_a_balancer_may_be_handed_to_another_process(lab, method):
    lab.publish(1, {A: 1.0})
    balancer = Balancer(POLICY, lab.url, wait_seconds=180)
    with ProcessPoolExecutor(1, mp_context=multiprocessing.get_context(method)) as pool:
        assert pool.submit(known_there, balancer).result() == (A, "fresh")
    balancer.close()


@pytest.mark.realtime
def test_status_is_not_fresh_while_the_ranking_is_not_being_read(lab, monkeypatch, caplog):
    lab.publish(1, {A: 1.0})
    balancer = Balancer(POLICY, redis.Redis(port=lab.port))  # which waits for an answer for ever
    assert balancer.status().state is State.FRESH
    monkeypatch.setattr(base, "UNREAD_SECONDS", 1.5)
    lab.hang()
    eventually(lambda: balancer.status().state is State.LAST_GOOD)
    assert "socket_timeout" in balancer.status().fault
    assert [record.message.count("socket_timeout") for record in caplog.records] == [1]
    lab.go_on()
    eventually(lambda: balancer.status().state is State.FRESH)
    balancer.close()
    assert (balancer.status().state, balancer.pick().endpoint) == (State.LAST_GOOD, A)
    assert "closed" in balancer.status().fault
