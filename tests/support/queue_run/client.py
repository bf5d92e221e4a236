"""A producer process of the release first on PYTHONPATH: client.py '{...}'. Records accepted jobs and outcomes."""

import heapq
import json
import logging
import random
import sys
import threading
import time

from jobs import generate
from marks import Marks, end_with_parent

from trimtab import RequestQueue
from trimtab.errors import QueueError, QueueFull, QueueUnavailable, WaitTimedOut
from trimtab.queue.protocol import Request

given = json.loads(sys.argv[1])
mark = Marks(given["marks"])
end_with_parent()
chance = random.Random(given["seed"])
logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
log = logging.getLogger("client")
PATIENCE_SECONDS, WAITERS = 120.0, 5


def ends(queue, request):
    """How a request ended, as its producer hears it."""
    try:
        return queue.wait(request, timeout_seconds=PATIENCE_SECONDS).decode()
    except WaitTimedOut:
        return "!WaitTimedOut"
    except QueueError as error:
        return f"!{type(error).__name__}"


def wait_for(queue, ids, stop):
    """Wait for one after the other, always the newest that nobody waits for."""
    while not stop.is_set():
        try:
            request = ids.pop()
        except IndexError:
            time.sleep(0.05)
            continue
        mark("heard", request, ends(queue, request))


def persistent(call):
    """Try until it is accepted: each time the same ids."""
    while True:
        try:
            return call()
        except QueueFull as error:
            time.sleep(min(error.retry_after_seconds, 0.2))
        except QueueUnavailable as error:
            log.info("%s", error)


def call_off(queue, due):
    while due and due[0][0] <= time.time():
        _, request = heapq.heappop(due)
        began = time.time()
        mark("cancelled", request, began, persistent(lambda: queue.cancel(request)))  # noqa: B023 - called at once


def produce(queue, ids):
    due, made = [], 0
    while made < given["jobs"]:
        many = min(chance.choice([1, 1, 1, 10, 50]), given["jobs"] - made)
        works = [generate(chance, f"{given['name']}-{made + i}", given["slow"]) for i in range(many)]
        made += many
        requests = [
            Request(
                work.payload(),
                work.name,
                priority=chance.choice([0, 0, 0, 1, -1]),
                deadline=work.deadline,
                cost=chance.choice([1, 1, 1, 1, 2, 5]),
                due=chance.choice([None] * 7 + [0.5, "5s", 3600]),
            )
            for work in works
        ]
        persistent(lambda: queue.enqueue_many(requests))  # noqa: B023 - called at once
        for work in works:
            mark("accepted", work.name, work.payload().decode())
            if work.cancel_after is not None:
                heapq.heappush(due, (time.time() + work.cancel_after, work.name))
        # Who has said that it can wait does not wait for it.
        ids += [request.id for request in requests if not request.due][-1:]
        call_off(queue, due)
        time.sleep(given["pause_seconds"])
    while due:
        time.sleep(max(0.0, due[0][0] - time.time()))
        call_off(queue, due)


with RequestQueue(given["policy"], **given["options"]) as queue:
    ids, stop = [], threading.Event()
    waiters = [threading.Thread(target=wait_for, args=(queue, ids, stop)) for _ in range(WAITERS)]
    for waiter in waiters:
        waiter.start()
    try:
        produce(queue, ids)
    finally:
        stop.set()
        for waiter in waiters:
            waiter.join()
mark("left")
