"""Runs Envoy as a child process: starts it, restarts it after a crash, closes its port, and ends it."""

import asyncio
import logging
import re
import subprocess
from collections import deque
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from threading import Thread
from typing import NamedTuple
from urllib.parse import quote

from trimtab._outage_log import OutageLog
from trimtab_gateway.envoy.shutdown import DRAIN_SECONDS
from trimtab_gateway.envoy_config.feature import Output
from trimtab_gateway.runtime.child_process import RESTART_SECONDS, describe_exit, start_child
from trimtab_gateway.standalone.send_queues import SendQueues

POLL_SECONDS = 0.02
START_SECONDS = 30.0
"""Time for Envoy to become ready, which is long only if its program is read from a slow network file system."""
ADMIN_SECONDS = 2.0
"""Timeout of a call to the admin socket, other than during a drain."""
MAX_MESSAGE_CHARACTERS = 400
"""Envoy repeats its whole configuration in some errors."""
LOG_FLUSH_MS = 500
"""The longest delay of a line in the access log. Envoy's default is 10 s."""
OUTPUT_CHECK_SECONDS = 5.0
"""Interval for checking that the access log is written and the spans are exported."""
EXIT_SECONDS = 2.0
"""Time for Envoy to flush its access log before it is killed."""
KEEP_ALIVE_SECONDS = 10.0
"""How long a replaced Envoy keeps idle connections. Closing one fails a request that is sent at that moment, whereas
a response moves its client safely. A longer time covers slower clients, and keeps the old process for longer."""
CONNECTION_POLL_SECONDS = 0.5
_CONNECTION_STATS = r"listener\.[^/]*_[0-9]{1,5}\.downstream_(pre_)?cx_active"
_DOWNSTREAM_STATS = r"http\.gateway\.downstream_(rq_active|cx_tx_bytes_buffered|cx_[rt]x_bytes_total)"

log = logging.getLogger("gateway")


class EnvoyError(Exception):
    """Envoy cannot be started. The message says why."""


class DownstreamStats(NamedTuple):
    """Envoy's traffic with its clients and the jobs process.

    Attributes:
        requests: those in flight, including WebSockets.
        total_bytes: received and sent since its start.
    """

    requests: int
    unsent_bytes: int
    total_bytes: int

    @property
    def is_open(self) -> bool:
        """Whether a request is running, or a response is still being sent."""
        return bool(self.requests or self.unsent_bytes)


class Envoy:
    """One Envoy, which must be used from the main thread's event loop."""

    def __init__(
        self,
        program: str,
        config_file: Path,
        admin_socket: str,
        workers: int = 1,
        *,
        has_access_log: bool = False,
        port: int = 0,
    ) -> None:
        self._send_queues = SendQueues(port)
        self._has_access_log = has_access_log
        self._program = program
        self._workers = workers
        self._config_file = config_file
        self._admin_socket = admin_socket
        self._process: subprocess.Popen[bytes] | None = None
        self._exited = asyncio.Event()
        self._last_lines: deque[str] = deque(maxlen=1)
        self._is_ready = False

    async def supervise(self, restore_files: Callable[[], None]) -> None:
        """Keep Envoy running after `start`, until cancelled. May raise `EnvoyError`."""
        outage_log = OutageLog(log, logging.ERROR)
        while True:
            await asyncio.gather(self._exited.wait(), asyncio.sleep(RESTART_SECONDS))
            outage_log.failed("Envoy %s, which cut its connections; restarting it", self._describe_exit())
            with suppress(OSError):  # Envoy names the file that it lacks
                restore_files()
            await self.start()
            while outage_log.is_open and not self._exited.is_set():  # a crash loop ends only after a stable period
                outage_log.succeeded("Envoy is running again")
                await asyncio.sleep(POLL_SECONDS)

    async def stop_accepting(self) -> None:
        """Close the clients' port, and have each connection end after its next response."""
        for target in ("/drain_listeners?inboundonly", "/healthcheck/fail"):
            with suppress(OSError):  # Envoy has ended, or the time is over
                await self._wait_for_admin("POST", target)

    async def wait_for_clients_to_leave(self) -> None:
        """Return when no client is connected, or after `KEEP_ALIVE_SECONDS`."""
        with suppress(OSError):  # Envoy has ended, or the time is over
            async with asyncio.timeout(KEEP_ALIVE_SECONDS):
                while True:
                    await asyncio.sleep(CONNECTION_POLL_SECONDS)
                    if not _sum_values(await self._wait_for_admin("GET", _stats_target(_CONNECTION_STATS))):
                        return

    async def read_downstream_stats(self) -> DownstreamStats:
        """Return the current traffic, however slowly Envoy answers. Raise `OSError` if it has ended."""
        stats = await self._wait_for_admin("GET", _stats_target(_DOWNSTREAM_STATS))
        requests = _sum_values(stats, "_active")
        unsent_bytes = _sum_values(stats, "_buffered")
        if self._process and not (requests or unsent_bytes):  # an open stream's heartbeats would count too
            unsent_bytes = self._send_queues.poll(self._process.pid, asyncio.get_running_loop().time())
        return DownstreamStats(requests, unsent_bytes, _sum_values(stats, "_total"))

    async def reopen_logs(self) -> None:
        """Have Envoy reopen its access log, which may have been renamed."""
        try:
            await self._call_admin("POST", "/reopen_logs")
        except OSError as error:
            log.warning("Envoy has not reopened its access log: %s", error.strerror or "it does not answer")

    async def watch_output(self, output: Output) -> None:
        """Log the outages of an output, until cancelled."""
        last_failures = last_successes = 0
        outage_log = OutageLog(log)
        while True:
            await asyncio.sleep(OUTPUT_CHECK_SECONDS)
            with suppress(OSError):  # `supervise` reports an Envoy that has ended
                failures = await self._sum_stats(output.failure_stats)
                successes = await self._sum_stats(output.success_stats)
                if failures > last_failures:
                    outage_log.failed(output.warning)
                elif successes > last_successes:
                    outage_log.succeeded(output.recovery)
                last_failures = failures
                last_successes = successes

    def kill(self) -> None:
        """End Envoy without waiting for responses, once it has flushed any access log."""
        if self._process is not None:
            if self._has_access_log:
                self._process.terminate()
                with suppress(subprocess.TimeoutExpired):
                    self._process.wait(EXIT_SECONDS)
            self._process.kill()
            self._process.wait()

    async def start(self) -> None:
        """Start the process, and wait until it accepts requests. May raise `EnvoyError`."""
        command = [self._program, "--config-path", str(self._config_file), "--concurrency", str(self._workers)]
        command += ["--disable-hot-restart", "--drain-strategy", "immediate", "--log-level", "error"]
        command += ["--log-format", "%v", "--file-flush-interval-msec", str(LOG_FLUSH_MS)]
        self._is_ready = False
        self._exited.clear()
        self._last_lines.clear()
        try:
            self._process = process = start_child(
                command,
                stdin=subprocess.DEVNULL,
                stdout=None if self._has_access_log else subprocess.DEVNULL,
                stderr=subprocess.PIPE,
            )
        except OSError as error:
            raise EnvoyError(f"cannot run {self._program}: {error.strerror}") from error
        Thread(target=self._follow, args=(process, asyncio.get_running_loop()), name="envoy", daemon=True).start()
        try:
            async with asyncio.timeout(START_SECONDS):
                await self._wait_until_ready()
        except TimeoutError:
            raise EnvoyError(f"{self._program} was not ready within {START_SECONDS:g} s") from None

    async def _wait_until_ready(self) -> None:
        """Return once Envoy listens. Raise `EnvoyError` if it exits."""
        while not self._is_ready:
            await asyncio.sleep(POLL_SECONDS)
            if self._exited.is_set():
                last_line = "".join(f": {line}" for line in self._last_lines)
                raise EnvoyError(f"{self._program} {self._describe_exit()} at its start{last_line}")
            with suppress(OSError):
                self._is_ready = "LIVE" in await self._call_admin("GET", "/ready")

    def _follow(self, process: subprocess.Popen[bytes], loop: asyncio.AbstractEventLoop) -> None:
        """Log Envoy's errors until it exits, in a thread. Those of a failed start are left to `EnvoyError`."""
        assert process.stderr is not None  # noqa: S101 - it is a pipe
        export_log = OutageLog(log)
        with process.stderr:
            for raw in process.stderr:
                if line := raw.decode(errors="replace").strip()[-MAX_MESSAGE_CHARACTERS:]:
                    self._last_lines.append(line)
                    if self._is_ready and line.startswith("OTLP"):  # one for each batch of spans
                        export_log.failed("Envoy: %s", line)
                    else:
                        log.log(logging.WARNING if self._is_ready else logging.DEBUG, "Envoy: %s", line)
        process.wait()
        with suppress(RuntimeError):  # the gateway has stopped
            loop.call_soon_threadsafe(self._exited.set)

    def _describe_exit(self) -> str:
        """Say how the last process ended."""
        return describe_exit((self._process and self._process.returncode) or 0)

    async def _sum_stats(self, pattern: str) -> int:
        """Return the sum of the counters and gauges whose names match a regular expression. May raise `OSError`."""
        return _sum_values(await self._call_admin("GET", _stats_target(pattern)))

    async def _wait_for_admin(self, method: str, target: str) -> str:
        """Call the admin interface for as long as a drain may take. Raise `OSError` if Envoy has ended."""
        async with asyncio.timeout(DRAIN_SECONDS):
            while True:
                try:
                    return await self._call_admin(method, target, DRAIN_SECONDS)
                except ConnectionRefusedError, FileNotFoundError:
                    raise
                except OSError:  # such as a full backlog, or too many open files
                    await asyncio.sleep(POLL_SECONDS)

    async def _call_admin(self, method: str, target: str, timeout_seconds: float = ADMIN_SECONDS) -> str:
        """Return the body of the admin interface's answer, with any chunk sizes. May raise `OSError`."""
        async with asyncio.timeout(timeout_seconds):
            reader, writer = await asyncio.open_unix_connection(self._admin_socket)
            with closing(writer):
                headers = "Host: admin\r\nConnection: close\r\nContent-Length: 0\r\n"
                writer.write(f"{method} {target} HTTP/1.1\r\n{headers}\r\n".encode())
                reply = await reader.read()
        if not reply:
            raise ConnectionResetError
        return reply.partition(b"\r\n\r\n")[2].decode(errors="replace")


def _stats_target(pattern: str) -> str:
    """Return the admin path of the statistics whose names match a regular expression."""
    return "/stats?filter=" + quote(f"^{pattern}$")


def _sum_values(stats: str, suffix: str = "") -> int:
    """Return the sum of the listed statistics whose names have this suffix."""
    return sum(map(int, re.findall(rf"{suffix}: (\d+)", stats)))
