"""Applications that call the FastAPI models: a steady load, and a queue worker."""

import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from math import inf
from typing import Self

import requests

from lab.e2e.commands import wait_for
from lab.e2e.verdict import OK
from trimtab import Balancer, RequestQueue, TrimtabError

TIMEOUT_SECONDS = 60.0
"""Long enough for a request to wait out the overload before a scale-up."""
MAX_IN_FLIGHT = 1000
WORKER_THREADS = 12
"""More than any limit under test, so that only the limit holds the worker back."""
JOB_SECONDS = 2.0
"""Long enough for the worker to start every job that it may before the first one ends."""


def predict(balancer: Balancer) -> str:
    """Send one request to a server of the ranking, without retries. Return `OK` or the name of the failure."""
    try:
        with balancer.pick() as endpoint:
            requests.post(f"{endpoint}/predict", timeout=TIMEOUT_SECONDS).raise_for_status()
    except (requests.RequestException, TrimtabError) as error:
        return type(error).__name__
    return OK


def post(url: str) -> str:
    """Send one request on a new connection, without retries. Return `OK`, the status code or the failure's name."""
    try:
        response = requests.post(url, timeout=TIMEOUT_SECONDS)
    except requests.RequestException as error:
        return type(error).__name__
    return OK if response.ok else str(response.status_code)


@dataclass(frozen=True, slots=True)
class Request:
    """A request as its client saw it. `sent_at` is a time of the monotonic clock."""

    sent_at: float
    latency_seconds: float
    outcome: str


class PredictionLoad:
    """Evenly spaced, open-loop requests for the duration of a `with` block. `rps` may be changed at any time."""

    def __init__(self, send: Callable[[], str], rps: float) -> None:
        self.rps = rps
        self._send = send
        self._requests: list[tuple[float, Future[Request]]] = []
        self._stopped = threading.Event()
        self._generator = threading.Thread(target=self._generate, daemon=True)

    def __enter__(self) -> Self:
        self._generator.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        self._generator.join()

    def outcomes(self) -> list[str]:
        """Wait for the requests that have been sent so far, and return their outcomes."""
        return [request.result().outcome for _, request in self._requests.copy()]

    def sent_between(self, start: float, end: float) -> list[Request]:
        """Return the requests that were sent in a period, without waiting for those that still run."""
        return [
            request.result() if request.done() else Request(sent_at, inf, "unanswered")
            for sent_at, request in self._requests.copy()
            if start <= sent_at < end
        ]

    def ended_since(self, start: float) -> list[Request]:
        """Return the requests that have been answered or have failed since a time."""
        ended = (request.result() for _, request in self._requests.copy() if request.done())
        return [request for request in ended if request.sent_at + request.latency_seconds >= start]

    def _generate(self) -> None:
        next_at = time.monotonic()
        with ThreadPoolExecutor(MAX_IN_FLIGHT) as pool:
            while not self._stopped.wait(next_at - time.monotonic()):
                sent_at = time.monotonic()
                self._requests.append((sent_at, pool.submit(self._measure, sent_at)))
                next_at += 1 / self.rps

    def _measure(self, sent_at: float) -> Request:
        outcome = self._send()
        return Request(sent_at, time.monotonic() - sent_at, outcome)


class Worker:
    """A queue worker that sends each job to the model, and records how many it ran at once."""

    def __init__(self, queue: RequestQueue, balancer: Balancer) -> None:
        self.peak_in_flight = 0
        self.outcomes: list[str] = []
        self._queue = queue
        self._balancer = balancer
        self._in_flight = 0
        self._lock = threading.Lock()

    def run_backlog(self) -> None:
        """Enqueue a job for each thread, and work until all are done."""
        for _ in range(WORKER_THREADS):
            self._queue.enqueue(b"input")
        stop = threading.Event()
        with ThreadPoolExecutor(1) as pool:
            work = pool.submit(self._queue.work, self._handle, threads=WORKER_THREADS, stop=stop, signals=False)
            try:
                wait_for("the queued jobs", lambda: len(self.outcomes) >= WORKER_THREADS, TIMEOUT_SECONDS)
            finally:
                stop.set()
                work.result()

    def _handle(self, _job: object) -> bytes:
        with self._lock:
            self._in_flight += 1
            self.peak_in_flight = max(self.peak_in_flight, self._in_flight)
        outcome = predict(self._balancer)
        time.sleep(JOB_SECONDS)
        with self._lock:
            self._in_flight -= 1
            self.outcomes.append(outcome)
        return outcome.encode()
