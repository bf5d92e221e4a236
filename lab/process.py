"""Start child processes, wait for readiness, inject faults, and clean them up.

Each child leads its own process group, so Ctrl-C reaches only the parent, which controls the shutdown order. A watchdog
(`lab.guard`) kills the groups if the parent dies without stopping them, even by SIGKILL.
"""

import atexit
import contextlib
import http.client
import os
import signal
import socket
import ssl
import subprocess
import sys
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import IO, ClassVar, Self
from urllib.parse import urlsplit

from lab import guard
from lab.fork_server import ForkedChild, ForkServers, Launch
from trimtab_common.errors import TrimtabError

POLL_SECONDS = 0.02
READY_WITHIN_SECONDS = 180.0
"""Generous, because startup can take a minute on a busy machine. An early exit is detected at once."""
PROBE_TIMEOUT_SECONDS = 2.0
LOG_LINES_IN_ERROR = 8

type Ready = Callable[[], bool]


class LabError(TrimtabError):
    """A lab component failed to start or to respond. The message may include the end of its log."""


class Process:
    """A child process. As a context manager, it is stopped on exit.

    Args:
        name: the name used in error messages.
        log: the file that holds its stdout and stderr.
    """

    fork_servers: ClassVar[ForkServers | None] = None
    """Starts the commands that it can, which saves their imports. Only tests set it: a benchmark needs real starts."""

    def __init__(self, name: str, popen: subprocess.Popen[bytes] | ForkedChild, log: Path) -> None:
        self.name = name
        self.log = log
        self._popen = popen
        self._lock = threading.Lock()
        self._released = False

    @classmethod
    def start(
        cls,
        name: str,
        command: Sequence[str],
        *,
        log: Path,
        stdout: Path | None = None,
        env: Mapping[str, str] | None = None,
        folder: Path | None = None,
        ready: Ready | None = None,
        ready_within_seconds: float = READY_WITHIN_SECONDS,
    ) -> Process:
        """Start a program and wait until it is ready.

        Stderr is appended to `log`, as is stdout unless `stdout` names another file. `env` replaces the inherited
        environment, and `folder` is the working directory. `ready` is a readiness probe that is polled, such as
        `tcp_ready` or `http_ready`.

        Raises:
            LabError: it cannot be started, ended, or is not ready in time; it is stopped then.
        """
        log.parent.mkdir(parents=True, exist_ok=True)
        launch = Launch(
            command=list(map(str, command)),
            env=dict(os.environ if env is None else env),
            folder=str(Path(folder or ".").absolute()),
            stdout=str((stdout or log).absolute()),
            stderr=str(log.absolute()),
        )
        try:
            with log.open("ab") as err, Path(launch.stdout).open("ab") as out:
                if cls.fork_servers and cls.fork_servers.can_start(launch):
                    process = cls(name, cls.fork_servers.start(launch), log)
                    _guard.add(process.pid)
                else:
                    process = cls(name, _spawn_guarded(launch, out, err), log)
        except OSError as error:
            raise LabError(f"{name}: cannot be started: {error}") from error
        if ready is not None:
            try:
                process.wait_ready(ready, ready_within_seconds)
            except BaseException:
                process.kill()
                raise
        return process

    @property
    def pid(self) -> int:
        """The process ID, which is also the process group ID."""
        return self._popen.pid

    def running(self) -> bool:
        """Return whether the process is alive, even if paused."""
        return self._popen.poll() is None

    def returncode(self) -> int | None:
        """Return the exit status, which is negative for a signal, or None while it runs."""
        return self._popen.poll()

    def wait(self, timeout_seconds: float) -> int | None:
        """Wait for the process to exit and return its status, or None on timeout."""
        with contextlib.suppress(subprocess.TimeoutExpired):
            return self._popen.wait(timeout_seconds)
        return None

    def wait_ready(self, ready: Ready, within_seconds: float) -> None:
        """Wait until `ready()`.

        Raises:
            LabError: it ended, or it is not ready in time.
        """
        deadline = time.monotonic() + within_seconds
        while not ready():
            if not self.running():
                raise LabError(f"{self.name}: ended with status {self.returncode()} before it was ready{self._tail()}")
            if time.monotonic() > deadline:
                raise LabError(f"{self.name}: not ready after {within_seconds:g} s{self._tail()}")
            time.sleep(POLL_SECONDS)

    def last_lines(self, count: int = LOG_LINES_IN_ERROR) -> list[str]:
        """Return the last lines of the process's log."""
        try:
            return self.log.read_text(encoding="utf-8", errors="replace").splitlines()[-count:]
        except OSError:
            return []

    def signal(self, number: int) -> None:
        """Send a signal to the program itself."""
        with contextlib.suppress(ProcessLookupError):
            self._popen.send_signal(number)

    def pause(self) -> None:
        """Freeze the whole group: its sockets stay open and answer nothing."""
        self._signal_group(signal.SIGSTOP)

    def resume(self) -> None:
        """Resume a paused process group."""
        self._signal_group(signal.SIGCONT)

    def kill(self) -> None:
        """Kill -9 the whole group, and wait until the program is gone."""
        with self._lock:
            self._signal_group(signal.SIGKILL)
            self._popen.wait()
            self._release()

    def stop(self, grace_seconds: float = 5.0) -> int:
        """Send SIGTERM to the group, then SIGKILL after `grace_seconds`. Return the exit status. Idempotent."""
        with self._lock:
            if self._popen.poll() is None:
                self._signal_group(signal.SIGTERM)
                self._signal_group(signal.SIGCONT)  # a paused program cannot stop
                with contextlib.suppress(subprocess.TimeoutExpired):
                    self._popen.wait(grace_seconds)
            # Kill any remaining children, and the program itself if it ignored SIGTERM.
            self._signal_group(signal.SIGKILL)
            status = self._popen.wait()
            self._release()
            return status

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def _signal_group(self, number: int) -> None:
        if not self._released:  # after release, the ID may have been reused
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(self._popen.pid, number)

    def _release(self) -> None:
        if not self._released:
            self._released = True
            _guard.remove(self._popen.pid)

    def _tail(self) -> str:
        lines = self.last_lines()
        return "; its last lines:\n  " + "\n  ".join(lines) if lines else f" (nothing in {self.log})"


def _spawn_guarded(launch: Launch, out: IO[bytes], err: IO[bytes]) -> subprocess.Popen[bytes]:
    """Start a program in a session of its own, which the guard knows."""
    # The shell waits for a line on stdin before it execs the program. That line is sent only after the guard knows
    # the process group, so the program cannot be orphaned. If the parent dies first, the shell exits.
    gate = ["/bin/sh", "-c", 'read -r go || exit 1; exec "$@" </dev/null', "sh", *launch.command]
    popen = subprocess.Popen(  # noqa: S603 - the lab's own programs
        gate, stdin=subprocess.PIPE, stdout=out, stderr=err, env=launch.env, cwd=launch.folder, start_new_session=True
    )
    _guard.add(popen.pid)
    assert popen.stdin is not None  # noqa: S101 - for the type checker
    with contextlib.suppress(BrokenPipeError), popen.stdin as go:
        go.write(b"go\n")
    return popen


class Service(ABC):
    """A server of the lab that runs as one process. Also a context manager that stops it."""

    process: Process

    def restart(self) -> None:
        """Start again on the same port, with the data that it keeps on disk, after a `stop` or a `process.kill()`."""
        self.process.stop()
        self.process = self._start()

    def stop(self) -> None:
        """Stop it; its files stay."""
        self.process.stop()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    @abstractmethod
    def _start(self) -> Process:
        """Start its process."""


class _Guard:
    """The parent's end of the watchdog's pipe. No child inherits it, so it closes when the parent dies."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._popen: subprocess.Popen[bytes] | None = None
        self._groups: set[int] = set()

    def add(self, group: int) -> None:
        with self._lock:
            self._groups.add(group)
            self._send(b"+%d\n" % group)

    def remove(self, group: int) -> None:
        with self._lock:
            self._groups.discard(group)
            self._send(b"-%d\n" % group)

    def close(self) -> None:
        """End the guard, which kills what is still listed."""
        with self._lock:
            if self._popen is not None and self._popen.stdin is not None:
                with contextlib.suppress(OSError):
                    self._popen.stdin.close()
                self._popen.wait()
                self._popen = None

    def _send(self, line: bytes) -> None:
        if self._popen is None or self._popen.poll() is not None:
            line = b"".join(b"+%d\n" % group for group in self._groups)
            self._popen = subprocess.Popen(  # noqa: S603 - our own file
                [sys.executable, "-I", "-S", guard.__file__], stdin=subprocess.PIPE, start_new_session=True
            )
        assert self._popen.stdin is not None  # noqa: S101 - for the type checker
        with contextlib.suppress(BrokenPipeError):
            self._popen.stdin.write(line)
            self._popen.stdin.flush()


_guard = _Guard()
atexit.register(_guard.close)


def wait_until(condition: Ready, within_seconds: float, what: str) -> None:
    """Wait until `condition()`.

    Raises:
        LabError: it did not come true in time; the message says `what` was waited for.
    """
    deadline = time.monotonic() + within_seconds
    while not condition():
        if time.monotonic() > deadline:
            raise LabError(f"waited {within_seconds:g} s in vain for {what}")
        time.sleep(POLL_SECONDS)


def tcp_ready(host: str, port: int) -> Ready:
    """Return a readiness probe that succeeds when the port accepts a TCP connection."""

    def ready() -> bool:
        try:
            socket.create_connection((host, port), timeout=PROBE_TIMEOUT_SECONDS).close()
        except OSError:
            return False
        return True

    return ready


def http_ready(url: str, statuses: Collection[int] = (200,)) -> Ready:
    """Return a readiness probe that succeeds when the URL returns one of `statuses`.

    Certificates are not verified, because the probe only checks that the server responds.
    """
    parts = urlsplit(url)

    def ready() -> bool:
        connection = (
            http.client.HTTPSConnection(
                parts.hostname or "",
                parts.port,
                timeout=PROBE_TIMEOUT_SECONDS,
                context=ssl._create_unverified_context(),  # noqa: S323, SLF001 - see above
            )
            if parts.scheme == "https"
            else http.client.HTTPConnection(parts.hostname or "", parts.port, timeout=PROBE_TIMEOUT_SECONDS)
        )
        try:
            connection.request("GET", parts.path or "/")
            return connection.getresponse().status in statuses
        except OSError, http.client.HTTPException:
            return False
        finally:
            connection.close()

    return ready
