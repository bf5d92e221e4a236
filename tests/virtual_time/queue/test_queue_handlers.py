"""A misbehaving handler affects only its own request: the slot is released and the worker keeps full capacity."""

import asyncio
import contextlib
import gc
import logging
import pickle
import sys
import threading
from concurrent.futures import Future
from queue import SimpleQueue

import pytest
from support.queue_forms import Worker

from lab.clock import START
from trimtab import RequestCancelled
from trimtab.errors import QueueError, RequestDead
from trimtab.queue import Job, Reject, Retry, async_worker, worker

OPTIONS = {"default_limit": 2, "max_attempts": 2, "backoff_seconds": 0, "outage_seconds": 0}


class PanicException(BaseException):
    """As a library in Rust raises it."""


class Unspeakable(Exception):
    def __str__(self):
        raise PanicException("and this too")


def raises(error):
    def handle(_):
        raise error

    return handle


def leaves_a_cycle(_):
    error = ValueError("kept")
    error.itself = error
    raise error


def calls_itself(job):
    return calls_itself(job)


def swallows_its_job(job):
    job.payload = None
    del job
    raise PanicException


ODD = {
    "panic": raises(PanicException("index out of bounds")),
    "sys.exit": lambda _: sys.exit(3),
    "KeyboardInterrupt": raises(KeyboardInterrupt()),
    "GeneratorExit": raises(GeneratorExit()),
    "CancelledError": raises(asyncio.CancelledError()),
    "StopIteration": raises(StopIteration(1)),
    "StopAsyncIteration": raises(StopAsyncIteration()),
    "TimeoutError": raises(TimeoutError()),
    "RecursionError": calls_itself,
    "MemoryError": raises(MemoryError()),
    "an error without a text": raises(Unspeakable()),
    "an error with half a character": raises(ValueError("\ud800")),
    "a group": raises(BaseExceptionGroup("several", [SystemExit(1), ValueError("x")])),
    "a text of many lines": raises(ValueError("one\ntwo\r\nthree")),
    "a cycle": leaves_a_cycle,
    "a Retry after a text": raises(Retry("busy", after_seconds="0")),
    "a Retry after nonsense": raises(Retry("busy", after_seconds=float("nan"))),
    "a Reject of no text": raises(Reject(None)),
    "a text as result": lambda _: "text",
    "a number as result": lambda _: 5,
    "a mutable result": lambda _: bytearray(b"x"),
    "no job any more": swallows_its_job,
}


asyncio_only = pytest.mark.parametrize("form", ["asyncio"])


async def cancels_itself(_):
    asyncio.current_task().cancel()
    await asyncio.sleep(60)


async def cancels_itself_and_returns(_):
    asyncio.current_task().cancel()
    return 5


ODD_COROUTINES = {"its own cancel": cancels_itself, "its own cancel, too late": cancels_itself_and_returns}


def test_odd_handlers_harm_only_their_own_requests(make, form, caplog):
    caplog.set_level(logging.INFO)
    queue, threads = make(**OPTIONS), set()
    handlers = ODD | ODD_COROUTINES if form == "asyncio" else ODD

    def handle(job):
        threads.add(threading.current_thread())
        name = job.payload.decode()
        return handlers[name](job) if name in handlers else b"good"

    names = {name: queue.enqueue(name.encode()) for name in handlers}
    good = queue.enqueue_many([b"good"] * 5)
    with Worker(queue, handle, concurrency=3) as running:
        for name, request in names.items():
            with pytest.raises(RequestDead) as dead:
                queue.wait(request)
            assert dead.value.reason, name
        assert [queue.wait(request) for request in good] == [b"good"] * 5
        assert all(thread.is_alive() for thread in threads)
        assert not running.finished.done()
    seen = queue.inspect()
    assert (seen.in_flight, seen.counters.dead, seen.counters.lost) == (0, len(names), 0)
    for request in names.values():
        assert any(request in record.getMessage() and "\n" not in record.getMessage() for record in caplog.records)


class HangingHandler:
    """Hang on the payload `hangs` until the context ends, and echo any other. Ignores asyncio cancellation."""

    def __init__(self, form):
        self.handle = self._handle_async if form == "asyncio" else self._handle
        self.hanging = SimpleQueue()
        """Receives each job as it starts to hang."""
        self._released = Future()

    def _handle(self, job):
        if job.payload == b"hangs":
            self.hanging.put(job)
            self._released.result()
        return job.payload

    async def _handle_async(self, job):
        if job.payload == b"hangs":
            self.hanging.put(job)
            while not self._released.done():
                with contextlib.suppress(asyncio.CancelledError):
                    await asyncio.shield(asyncio.wrap_future(self._released))
        return job.payload

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._released.set_result(None)


def test_hung_handler_frees_its_slot_without_affecting_other_jobs(make, form, clock):
    queue = make(default_limit=3, max_attempts=2, backoff_seconds=0)
    hangs = queue.enqueue(b"hangs")
    beside = queue.enqueue_many([b"beside"] * 9)
    batch = {"batch": 3} if form == "threads" else {}
    handler = HangingHandler(form)
    with Worker(queue, handler.handle, timeout_seconds=30, **batch), handler:
        for attempt in (1, 2):
            job = handler.hanging.get()
            clock.advance(29.5)
            assert (job.attempt, job.lost) == (attempt, False)
            clock.advance(0.5)
            assert job.lost
        with pytest.raises(RequestDead, match="timed out after 30 s"):
            queue.wait(hangs)
        after = queue.enqueue_many([b"after"] * 20)
        assert [queue.wait(name) for name in (*beside, *after)] == [b"beside"] * 9 + [b"after"] * 20
        seen = queue.inspect()
        assert (seen.in_flight, seen.counters.lost, seen.counters.completions) == (0, 0, 29)


def test_too_many_hanging_handlers_end_the_worker_with_an_error(make, form, clock, monkeypatch):
    for module in (worker, async_worker):
        monkeypatch.setattr(module, "MAX_HANGING", 2)
    queue = make(max_attempts=1)
    queue.enqueue_many([b"hangs"] * 5)
    handler = HangingHandler(form)
    with Worker(queue, handler.handle, timeout_seconds=30) as running, handler:
        for _ in range(3):
            handler.hanging.get()
            clock.advance(30)
        with pytest.raises(QueueError, match="3 handlers still hang"):
            running.finished.result()


@asyncio_only
def test_an_asyncio_handler_is_cancelled_at_its_timeout(make, clock):
    queue, started, cancelled = make(max_attempts=1), threading.Event(), threading.Event()

    async def handle(_):
        started.set()
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.set()

    name = queue.enqueue(b"x")
    with Worker(queue, handle, timeout_seconds=30):
        started.wait()
        clock.advance(30)
        cancelled.wait()
    with pytest.raises(RequestDead, match="timed out after 30 s"):
        queue.wait(name)


@asyncio_only
def test_timeout_frees_the_slot_of_a_handler_that_blocks_its_event_loop(make, clock):
    queue, other = make(default_limit=1, backoff_seconds=60), make(default_limit=1)
    other.enqueue_many([b"hangs", b"next"])
    handler = HangingHandler("threads")  # no await: nothing else runs in this loop
    with Worker(queue, handler.handle, timeout_seconds=30), handler:
        handler.hanging.get()
        clock.advance(29.5)
        assert other.take() == []
        clock.advance(0.5)
        (job,) = other.take()
        assert job.payload == b"next"


def drops_it(queue):
    queue.take()


def fails_in_a_loop(queue):
    for job in queue.take():
        with contextlib.suppress(ValueError):
            leaves_a_cycle(job)  # with its frame, and so the job: only the garbage collector ends this
    del job


@pytest.mark.parametrize("forget", [drops_it, fails_in_a_loop])
def test_unreferenced_job_fails_within_one_lease(make, clock, forget, caplog):
    queue = make(default_limit=1, lease_seconds=30, max_attempts=2, backoff_seconds=0)
    name = queue.enqueue(b"forgotten")
    for _ in range(2):
        forget(queue)
        gc.collect()
        clock.advance(19.5)
        assert queue.inspect().in_flight == 1
        clock.advance(0.5)  # the second renewal that finds no reference to it
        assert queue.inspect().in_flight == 0
    with pytest.raises(RequestDead, match="the worker forgot it"):
        queue.wait(name)
    assert queue.inspect().counters.lost == 0
    assert sum("forgot it" in record.getMessage() for record in caplog.records) == 2


def answer(payload):
    if payload == b"bad":
        raise ValueError("no answer")
    return payload


def one_after_the_other(queue, done):
    while not done:
        for job in queue.take(wait_seconds=1):
            with contextlib.suppress(ValueError):
                done.append(answer(job.payload))
                queue.complete(job)


def through_a_function(queue, done):
    def get():
        return queue.take(wait_seconds=1)

    while not done:
        if jobs := get():
            job = jobs[0]
            with contextlib.suppress(ValueError):
                done.append(answer(job.payload))
                queue.complete(job)


def in_asyncio(blocking_queue, done):
    async def loop(queue):
        while not done:
            for job in await queue.take(wait_seconds=1):
                with contextlib.suppress(ValueError):
                    done.append(answer(job.payload))
                    await queue.complete(job)

    blocking_queue.loop_thread.run(loop(blocking_queue.async_queue))


@pytest.mark.parametrize(
    ("form", "loop", "seconds"),
    [
        ("threads", one_after_the_other, 20),
        ("threads", through_a_function, 21),  # during its first wait, the list still holds the job
        ("asyncio", in_asyncio, 20),
    ],
)
def test_job_leaked_in_a_loop_variable_does_not_block_the_queue(make, loop, seconds):
    queue = make(default_limit=1, lease_seconds=30, max_attempts=1)
    bad, good = queue.enqueue_many([b"bad", b"good"])
    loop(queue, [])
    assert queue.wait(good) == b""
    with pytest.raises(RequestDead, match="the worker forgot it"):
        queue.wait(bad)
    assert queue.dead_letters()[0].died_at == START + seconds, "two thirds of a lease"


def kept_in_a_table(queue, wait):
    (job,) = queue.take()
    table = {job.id: job}
    del job
    wait()
    return table.popitem()[1]


def worked_on_by_another_thread(queue, wait):
    jobs, over, ended = queue.take(), threading.Event(), []

    def work(job):
        over.wait()
        ended.append(job)

    thread = threading.Thread(target=work, args=(jobs.pop(),))
    thread.start()
    wait()
    over.set()
    thread.join()
    return ended[0]


@pytest.mark.parametrize("has", [kept_in_a_table, worked_on_by_another_thread])
def test_job_referenced_elsewhere_is_not_treated_as_leaked(make, has):
    queue = make(default_limit=2, lease_seconds=3)
    name = queue.enqueue(b"x")
    queue.complete(has(queue, lambda: queue.take(wait_seconds=10)), b"done")
    assert queue.wait(name) == b"done"


def test_custom_worker_loop_can_set_a_job_timeout(make, clock):
    queue = make(default_limit=1, max_attempts=1)
    name = queue.enqueue(b"x")
    (job,) = queue.take()
    queue.time_out(job, 0.25)
    clock.advance(0.125)
    assert not job.lost
    clock.advance(60)
    assert job.lost
    with pytest.raises(RequestDead, match=r"timed out after 0\.25 s"):
        queue.wait(name)
    assert queue.dead_letters()[0].died_at == START + 0.25


@pytest.mark.parametrize("keep", [lambda job: job.lease, pickle.dumps], ids=["its lease", "a copy for another process"])
def test_lease_token_alone_can_settle_a_request(make, clock, keep):
    queue = make()
    name = queue.enqueue(b"x")
    kept = keep(queue.take()[0])
    clock.advance(30)  # three leases
    queue.step([], 0)
    queue.complete(pickle.loads(kept) if kept.startswith(b"\x80") else Job(kept, b""), b"done elsewhere")
    assert queue.wait(name) == b"done elsewhere"


@asyncio_only
@pytest.mark.usefixtures("notifications")
def test_an_asyncio_handler_is_cancelled_with_its_request(make):
    queue, started, ended = make(default_limit=1), threading.Event(), threading.Event()

    async def handle(job):
        if job.payload == b"good":
            return b"good"
        try:
            started.set()
            await asyncio.sleep(600)
        finally:
            ended.set()

    name = queue.enqueue(b"page")
    with Worker(queue, handle):
        started.wait()
        assert queue.cancel(name)
        ended.wait()
        with pytest.raises(RequestCancelled):
            queue.wait(name)
        assert queue.wait(queue.enqueue(b"good")) == b"good"


def test_a_stopped_worker_finishes_its_job_and_returns_the_rest(make, form):
    queue = make(default_limit=10)
    names = queue.enqueue_many([b"1", b"2", b"3"])

    def handler(job):
        running.request_stop()
        return job.payload

    batch = {"batch": 3} if form == "threads" else {}
    running = Worker(queue, handler, blocks=True, **batch)
    with running:
        running.finished.result()
    assert queue.wait(names[0]) == b"1"
    seen = queue.inspect()
    assert (seen.waiting, seen.in_flight, seen.counters.released) == (2, 0, 2 if batch else 0)
    assert [job.attempt for job in queue.take(2)] == [1, 1]


def test_what_a_handler_raises_decides_what_becomes_of_its_request(make, form):
    queue = make(max_attempts=2, backoff_seconds=0)
    tries = []

    def handler(job):
        tries.append(job.payload)
        if job.payload == b"reject":
            raise Reject("no model of that name")
        if job.payload == b"retry" and job.attempt == 1:
            raise Retry("warming up", after_seconds=0)
        if job.payload == b"bug":
            raise KeyError("oops")
        return "not bytes" if job.payload == b"text" else None

    queue.enqueue_many([b"reject", b"retry", b"bug", b"text"])
    last = queue.enqueue(b"end", priority=-100)
    batch = {"batch": 2} if form == "threads" else {}
    with Worker(queue, handler, **batch):
        queue.wait(last)
    assert {letter.payload: letter.reason for letter in queue.dead_letters()} == {
        b"reject": "no model of that name",
        b"bug": "KeyError: 'oops'",
        b"text": "TypeError: a result must be bytes or None, not str; to_json() makes some",
    }
    assert sorted(tries) == [b"bug", b"bug", b"end", b"reject", b"retry", b"retry", b"text", b"text"]


def test_handlers_run_concurrently_and_the_worker_stops_cleanly(make):
    queue, together = make(default_limit=4), threading.Barrier(4)

    def handler(job):
        together.wait()
        return job.payload

    payloads = [b"%d" % number for number in range(8)]
    with Worker(queue, handler, concurrency=8, blocks=True):
        assert [queue.wait(name) for name in queue.enqueue_many(payloads)] == payloads
    seen = queue.inspect()
    assert (seen.in_flight, seen.counters.lost) == (0, 0)
