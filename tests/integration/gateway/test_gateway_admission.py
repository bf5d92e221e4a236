"""Admission control through real Envoys, pickers and Redis. Servers wait for the test, so no timing is involved."""

import json
import socket
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest
from integration.gateway.model_fleet import NAMESPACE, Fleet, post
from support.eventually import PATIENCE_SECONDS, eventually

from trimtab import RequestQueue
from trimtab.contract import Admission, Keys

POLICY = f"{NAMESPACE}/web"
KEYS = Keys(POLICY)
PATIENT = Admission(max_wait_seconds=10 * PATIENCE_SECONDS, queue="jobs")
LLM = {"llm": True, "prefix_aware": True}
LONG_PROMPT_CHARACTERS = 1_000_000
"""Takes a server that has shown no speed yet many seconds."""


@pytest.fixture
def fleet(tmp_path):
    with Fleet(tmp_path) as fleet:
        fleet.gate.clear()
        yield fleet


@pytest.fixture
def pool(fleet):
    with ThreadPoolExecutor(64) as pool:
        yield pool
        fleet.close()


def send(pool, gateway, tag, headers=(), path="/predict", **body):
    return pool.submit(post, gateway, path, {"X-Tag": str(tag), **dict(headers)}, input=tag, **body)


def counters(fleet):
    return {name: int(value) for name, value in fleet.redis.hgetall(KEYS.admission_counters).items()}


def test_three_gateways_together_keep_the_limit_and_report_their_backlog(fleet, pool):
    fleet.publish("web", [fleet.server("a"), fleet.server("b")], limit=4, admission=PATIENT)
    gateways = [fleet.gateway(POLICY) for _ in range(3)]
    replies = [send(pool, gateways[n % 3], n) for n in range(60)]
    eventually(lambda: (counters(fleet).get("waiting"), fleet.running) == (56, 4))
    assert {"arrived": 60, "admitted": 4, "in_flight": 4}.items() <= counters(fleet).items()
    fleet.gate.set()
    assert [reply.result().status_code for reply in replies] == [200] * 60
    assert fleet.most_running == 4
    eventually(lambda: {"admitted": 60, "waiting": 0, "in_flight": 0}.items() <= counters(fleet).items())


def test_gateways_and_queue_workers_share_the_limit(fleet, pool):
    fleet.publish("web", [fleet.server("a")], limit=4, admission=PATIENT)
    gateway = fleet.gateway(POLICY)
    with RequestQueue(POLICY, fleet.redis_server.url, name="jobs") as queue:
        for number in range(10):
            queue.enqueue(b"%d" % number)
        jobs = queue.take(4)
        replies = [send(pool, gateway, n) for n in range(5)]
        eventually(lambda: fleet.redis.get(KEYS.queue("jobs").gateway_slots) == "2")
        assert fleet.running == 0
        for job in jobs[:2]:
            queue.complete(job)
            assert not queue.take()
        eventually(lambda: fleet.running == 2)
        queue.complete(jobs[2])  # the workers keep their half
        assert queue.take()
        assert fleet.most_running == 2
        fleet.gate.set()
        assert [reply.result().status_code for reply in replies] == [200] * 5
        assert queue.take(wait_seconds=PATIENCE_SECONDS)


@pytest.mark.parametrize("path", ["/v1/chat/completions", "/v1/responses"])
def test_a_stream_waits_behind_a_long_prefill_and_not_for_the_concurrency_limit(fleet, pool, path):
    server = fleet.server("a", ["m"])
    fleet.publish("web", [server], admission=replace(PATIENT, first_token_seconds=0.1), limit=1, **LLM)
    gateway = fleet.gateway(POLICY)
    prompts = [str(n) * LONG_PROMPT_CHARACTERS for n in range(2)]
    replies = [pool.submit(post, gateway, path, model="m", input=prompt, stream=True) for prompt in prompts]
    eventually(lambda: (len(fleet.arrivals), counters(fleet).get("waiting")) == (1, 1))
    server.first_tokens.release(2)
    eventually(lambda: (fleet.running, fleet.metric(gateway, "server_ttft_seconds_count")) == (2, 2))
    fleet.gate.set()
    assert all(reply.result().text.endswith("[DONE]\n\n") for reply in replies)


def test_waiting_requests_are_released_by_priority(fleet, pool):
    fleet.publish("web", [fleet.server("a")], limit=1, admission=PATIENT)
    gateway = fleet.gateway(POLICY)
    replies = [send(pool, gateway, "first")]
    eventually(lambda: fleet.running == 1)
    for waiting, priority in enumerate(["low", "normal", "HIGH", "5"], 1):
        replies.append(send(pool, gateway, priority, {"X-Trimtab-Priority": priority}))
        fleet.await_waiting(waiting, gateway)
    assert send(pool, gateway, 0, {"X-Trimtab-Priority": "urgent"}).result().status_code == 400
    fleet.gate.set()
    assert all(reply.result().ok for reply in replies)
    assert [tag for _, tag in fleet.arrivals] == ["first", "5", "HIGH", "normal", "low"]


@pytest.mark.parametrize(
    ("admission", "flags", "code"),
    [
        pytest.param(Admission(response_seconds=0.2, queue="jobs"), [], "timeout", id="the SLO cannot be met"),
        pytest.param(PATIENT, ["--wait-requests=0"], "queue_full", id="the queue is full"),
    ],
)
def test_an_overloaded_service_answers_429_and_the_others_are_not_affected(fleet, pool, admission, flags, code):
    other = fleet.server("other", ["other"])
    other.status = 201  # at once
    fleet.publish("other", [other], limit=1, admission=PATIENT)
    fleet.publish("web", [fleet.server("a", ["m"])], limit=1, admission=admission)
    gateway = fleet.gateway(f"--namespace={NAMESPACE}", *flags)
    send(pool, gateway, 0, model="m")
    eventually(lambda: fleet.running == 1)
    for attempt in "01":
        reply = send(pool, gateway, 1, {"X-Stainless-Retry-Count": attempt}, model="m").result()
        assert (reply.status_code, reply.json()["error"]["code"]) == (429, code)
        assert 1 <= int(reply.headers["Retry-After"]) <= 60
    assert send(pool, gateway, 2, model="other").result().status_code == 201
    eventually(lambda: {"arrived": 2, "admitted": 1, "refused": 2}.items() <= counters(fleet).items())
    assert fleet.metric(gateway, "refused_total", code) == 2


def test_a_client_that_hangs_up_leaves_the_queue(fleet, pool):
    fleet.publish("web", [fleet.server("a")], limit=1, admission=PATIENT)
    gateway = fleet.gateway(POLICY)
    first = send(pool, gateway, "first")
    eventually(lambda: fleet.running == 1)
    with socket.create_connection(("127.0.0.1", gateway.port), PATIENCE_SECONDS) as client:
        body = json.dumps({"input": "x" * 100_000}).encode()
        client.sendall(b"POST /predict HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))
        fleet.await_waiting(1, gateway)
    fleet.await_waiting(0, gateway)
    fleet.gate.set()
    assert first.result().ok
    assert send(pool, gateway, "last").result().ok
    assert [tag for _, tag in fleet.arrivals] == ["first", "last"]
    assert fleet.metric(gateway, "refused_total", "abandoned") == 1


@pytest.mark.parametrize("fault", ["Redis dies", "Redis hangs", "the controller's keys expire", "a picker dies"])
def test_each_waiting_request_is_answered_exactly_once_after_a_fault(fleet, pool, fault):
    fleet.publish("web", [fleet.server("a", ["m"]), fleet.server("b", ["m"])], limit=4, admission=PATIENT)
    gateways = [fleet.gateway(redis_timeout_seconds=6) for _ in range(2)]
    replies = [send(pool, gateways[n % 2], n, path="/v1/embeddings", model="m") for n in range(30)]
    fleet.await_waiting(26, *gateways)
    eventually(lambda: (counters(fleet).get("waiting"), fleet.running) == (26, 4))
    if fault == "Redis dies":
        fleet.redis_server.process.kill()
    elif fault == "Redis hangs":
        fleet.redis_server.process.pause()
        fleet.callback(fleet.redis_server.process.resume)
    elif fault == "a picker dies":
        gateways[0].picker.kill()
    else:
        fleet.redis.delete(KEYS.ranking, KEYS.limit)
    if "Redis" in fault:
        eventually(lambda: not any(fleet.metric(gateway, "admission_shared") for gateway in gateways))
    fleet.gate.set()
    assert [reply.result().status_code for reply in replies] == [200] * 30
    assert Counter(tag for _, tag in fleet.arrivals) == Counter(map(str, range(30)))
    if fault != "a picker dies":  # without Redis, one gateway may still hold all 4 while the other takes its 2
        assert fleet.most_running <= (6 if "Redis" in fault else 4)
