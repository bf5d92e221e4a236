"""The controller and its commands inside the test process, on a virtual clock."""

import contextlib
import json
import re
import socket
from functools import partial

import requests
from support.eventually import PATIENCE_SECONDS

from lab.no_skew import NO_SKEW
from trimtab_common.logs import configure
from trimtab_controller.app import build
from trimtab_controller.commands.explain import explain
from trimtab_controller.commands.plan import plan
from trimtab_controller.commands.routes import build_routes
from trimtab_controller.commands.status import status
from trimtab_controller.report.http import HttpServer

STOP_SECONDS = 30
"""Virtual time that a controller gets to stop: two default intervals."""


class Log:
    """A stream that keeps each JSON log line with the virtual time at which it was written."""

    def __init__(self, clock, level="info"):
        self.lines = []
        self._level = level
        self._clock = clock

    def attach(self):
        configure("json", self._level, self)

    def write(self, text):
        self.lines.append({**json.loads(text), "written_at": self._clock.monotonic()})

    def flush(self):
        pass

    def isatty(self):
        return False


class Controller:
    """`trimtab run` in this process, without its signal handlers. Its HTTP server starts when first needed."""

    def __init__(self, settings, clock, log, skew=NO_SKEW):
        self._log = log
        self._first_line = len(log.lines)
        self._clock = clock
        self._stack = contextlib.ExitStack()
        self.app = self._stack.enter_context(build(settings, dry_run=False, clock=clock, skew=skew))
        self._http_server = None
        self._stop = clock.event()
        self._stopped = clock.event()
        clock.start_thread(self._run, "controller")
        clock.settle()

    def _run(self):
        try:
            self.app.run_until(self._stop)
        finally:
            self._stopped.set()

    def stop(self):
        """Stop as on SIGTERM, and return the seconds that this took."""
        started = self._clock.monotonic()
        self._stop.set()
        assert self._stopped.wait(STOP_SECONDS), "the controller does not stop"
        self._stack.close()
        return self._clock.monotonic() - started

    def kill(self):
        """Stop without writing anything on the way out, as on SIGKILL."""
        self.app.loop.actor = None
        self.stop()

    def url(self):
        """Return the URL of the controller's HTTP server."""
        if self._http_server is None:
            metrics = self.app.metrics
            commands = build_routes(self.app)
            self._http_server = HttpServer(
                ("127.0.0.1", 0), metrics, self.app.health, metrics.history, commands=commands
            )
            self._http_server.start()
            self._stack.callback(self._http_server.stop)
        return f"http://127.0.0.1:{self._http_server.port}"

    def get(self, path):
        """Return the status and text that the controller's HTTP server gives for `path`."""
        with requests.get(f"{self.url()}{path}", timeout=PATIENCE_SECONDS) as response:
            return response.status_code, response.text

    def lines(self, *events):
        """Return the log lines of these events since the start or the last `clear_log`."""
        return [line for line in self._log.lines[self._first_line :] if not events or line["event"] in events]

    def clear_log(self):
        self._first_line = len(self._log.lines)

    def metric(self, name, **labels):
        return self.app.metrics.registry.get_sample_value(name, labels)

    def last_plan(self, policy):
        """Return the plan of the policy's latest tick, in the form that `trimtab plan -o json` prints."""
        return json.loads(json.dumps(self.app.metrics.history.services[policy].last.plan.as_dict()))


def run_commands_on(clock, monkeypatch):
    """Make `init`, `run --once`, `plan`, `status` and `explain` use `clock` when called through `cli.main`."""

    def explain_now(*args, **options):
        return explain(*args, now=clock.now(), **options)

    monkeypatch.setattr("trimtab_controller.app.build", partial(build, clock=clock, skew=NO_SKEW))
    monkeypatch.setattr("trimtab_controller.commands.init.command.SYSTEM_CLOCK", clock)
    monkeypatch.setattr("trimtab_controller.commands.plan.plan", partial(plan, clock=clock, skew=NO_SKEW))
    monkeypatch.setattr("trimtab_controller.commands.status.status", partial(status, clock=clock, skew=NO_SKEW))
    monkeypatch.setattr("trimtab_controller.commands.explain.explain", explain_now)


def drop_query_timeouts(monkeypatch):
    """Remove the `timeout` parameter from queries, because Prometheus would measure it in real time."""
    sendall = socket.socket.sendall

    def send_without_timeout(sock, data, *flags):
        if isinstance(data, bytes) and data.startswith(b"GET /api/v1/query"):
            data = re.sub(rb"&timeout=\d+ms", b"", data, count=1)
        return sendall(sock, data, *flags)

    monkeypatch.setattr(socket.socket, "sendall", send_without_timeout)
