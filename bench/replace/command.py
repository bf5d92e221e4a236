"""Replace `serve --jobs` under load, while a request and a job of 20 s are open.

Of the requests, a third open a new connection, a third use keep-alive, and a third submit a job over keep-alive, with
a body that is stored as a file. No client retries, or checks whether its connection has been closed.
"""

import argparse
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from threading import Event
from uuid import uuid4

import requests

from lab.mocks.mock_server import Call, MockServer, Reply
from lab.ports import free_port
from lab.process import wait_until
from lab.serve import Serve
from lab.simulations.report import Report

LONG_SECONDS = 20
TIMEOUT_SECONDS = 60
CLIENTS_PER_KIND = 4
MAX_FAILED_SHARE = 0.01
"""Linux may reset a connection that is being established just as a listener closes."""
HEADERS = {"new connection": {"Connection": "close"}, "keep-alive": {}, "job": {"Prefer": "respond-async"}}


def echo(call: Call) -> Reply:
    """Return a request's body, after `LONG_SECONDS` if it starts with `long`."""
    if call.method == "GET":
        return Reply(status=HTTPStatus.NOT_FOUND)
    time.sleep(LONG_SECONDS if call.body.startswith(b"long") else 0.02)
    return Reply(call.body, content_type="application/octet-stream")


class Traffic:
    """Sends requests to a port, and records their outcomes."""

    def __init__(self, port: int) -> None:
        self._port = port
        self.stop = Event()
        self.outcomes: list[tuple[str, str]] = []
        self.jobs: dict[str, bytes] = {}

    def send_long(self, kind: str) -> None:
        with closing(self._connect()) as connection:
            self._send(connection, kind, b"long")

    def send_steadily(self, kind: str, delay_seconds: float, interval_seconds: float) -> None:
        due_at = time.monotonic() + delay_seconds
        with closing(self._connect()) as connection:
            while not self.stop.wait(due_at - time.monotonic()):
                self._send(connection, kind, uuid4().hex.encode() * 1100)
                due_at += interval_seconds

    def count_lost_jobs(self) -> int:
        lost = 0
        for location, body in self.jobs.items():
            url = f"http://127.0.0.1:{self._port}{location}/result"
            lost += requests.get(url, headers={"Prefer": "wait=30"}, timeout=TIMEOUT_SECONDS).content != body
        return lost

    def _connect(self) -> HTTPConnection:
        return HTTPConnection("127.0.0.1", self._port, timeout=TIMEOUT_SECONDS)

    def _send(self, connection: HTTPConnection, kind: str, body: bytes) -> None:
        try:
            connection.request("POST", "/predict", body, HEADERS[kind])
            response = connection.getresponse()
            outcome = "ok" if response.read() == body else f"status {response.status}"
            if response.status == HTTPStatus.ACCEPTED:
                self.jobs[response.headers["Location"]] = body
                outcome = "ok"
        except (OSError, HTTPException) as error:
            connection.close()
            outcome = type(error).__name__
        self.outcomes.append((kind, outcome))


def run(stack: ExitStack, rps: float, replacements: int) -> Traffic:
    """Send traffic until all replaced gateways have ended. The last one runs until the stack is closed."""
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="trimtab-bench-")))
    server = stack.enter_context(MockServer(echo))
    port = free_port()
    flags = (server.address, "--replace", "--slots=32", "--jobs", f"--state-dir={folder}")
    gateways = [Serve(folder / f"{number}.log", *flags, port=port) for number in range(replacements + 1)]
    stack.enter_context(gateways[0])
    traffic = Traffic(port)
    kinds = [*HEADERS] * CLIENTS_PER_KIND
    with ThreadPoolExecutor(len(kinds) + 2 * replacements) as threads:
        for number, kind in enumerate(kinds):
            threads.submit(traffic.send_steadily, kind, number / rps, len(kinds) / rps)
        try:
            for successor in gateways[1:]:
                threads.submit(traffic.send_long, "keep-alive")
                threads.submit(traffic.send_long, "job")
                time.sleep(2)
                stack.enter_context(successor)
            replaced = [gateway.process for gateway in gateways[:-1]]
            wait_until(lambda: all(each.returncode() == 0 for each in replaced), TIMEOUT_SECONDS, "the old gateways")
            time.sleep(2)
        finally:
            traffic.stop.set()
    return traffic


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser("python -m bench replace", description=__doc__)
    parser.add_argument("--rps", type=float, default=20, help="default: %(default)s")
    parser.add_argument("--replacements", type=int, default=10, help="default: %(default)s")
    options = parser.parse_args(argv)
    report = Report(f"{options.replacements} replacements at {options.rps:g} req/s")
    with ExitStack() as stack:
        traffic = run(stack, options.rps, options.replacements)
        lost = traffic.count_lost_jobs()
    for (kind, outcome), count in sorted(Counter(traffic.outcomes).items()):
        report.row(kind=kind, outcome=outcome, requests=count)
    failed = sum(outcome != "ok" for _, outcome in traffic.outcomes)
    report.goal(f"failed, of {len(traffic.outcomes)} requests", failed, "= 0", failed == 0)
    share = failed / len(traffic.outcomes)
    report.check("share of failed requests", share, f"<= {MAX_FAILED_SHARE}", share <= MAX_FAILED_SHARE)
    report.check(f"lost, of {len(traffic.jobs)} accepted jobs", lost, "= 0", lost == 0)
    return report.finish()
