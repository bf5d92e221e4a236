"""Start this checkout's long-running commands by forking a process that has already imported them.

The imports are most of the CPU time of a short test. Each command has its own server, which this module is when it is
run. The caller adopts the forked process, so it can wait for it as for any other child.
"""

import contextlib
import ctypes
import gc
import json
import os
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from importlib import import_module
from pathlib import Path
from typing import IO, NamedTuple, cast

PROGRAM = (sys.executable, "-m", "controller")
MODULES = {
    "gateway": "trimtab_gateway.commands.gateway.command",
    "run": "trimtab_controller.app",
    "serve": "trimtab_gateway.commands.serve.command",
}
"""The module that each command imports when it starts."""
INTERPRETER_VARIABLES = ("PYTHON", "LD_", "LC_", "LANG", "TZ")
"""The prefixes of the variables that take effect only when an interpreter starts."""
PR_SET_CHILD_SUBREAPER = 36
POLL_SECONDS = 0.01


class Launch(NamedTuple):
    """A command with its environment, its working directory, and the files to which its output is appended."""

    command: Sequence[str]
    env: Mapping[str, str]
    folder: str
    stdout: str
    stderr: str


class ForkedChild:
    """An adopted process, with the methods of `subprocess.Popen` that the lab uses."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self._returncode: int | None = None
        self._lock = threading.Lock()

    def poll(self) -> int | None:
        """Return the exit status, or None while it runs."""
        with self._lock:
            if self._returncode is None:
                ended, status = os.waitpid(self.pid, os.WNOHANG)
                self._returncode = os.waitstatus_to_exitcode(status) if ended else None
            return self._returncode

    def wait(self, timeout: float | None = None) -> int:
        """Return the exit status once there is one. Raise `subprocess.TimeoutExpired` after `timeout` seconds."""
        started_at = time.monotonic()
        while (returncode := self.poll()) is None:
            if timeout is not None and time.monotonic() - started_at > timeout:
                raise subprocess.TimeoutExpired(str(self.pid), timeout)
            time.sleep(POLL_SECONDS)
        return returncode

    def send_signal(self, number: int) -> None:
        """Send a signal, unless the process has ended."""
        if self.poll() is None:
            os.kill(self.pid, number)


class ForkServers:
    """The fork servers of one process, each started on first use. They end with `close`, or with that process."""

    def __init__(self) -> None:
        self._env = dict(os.environ)
        self._servers: dict[str, subprocess.Popen[str]] = {}
        self._lock = threading.Lock()

    def can_start(self, launch: Launch) -> bool:
        """Return whether a fork behaves like a real start of this command."""
        *program, name = launch.command[: len(PROGRAM) + 1]
        is_known = tuple(program) == PROGRAM and name in MODULES
        return is_known and _interpreter_settings(launch.env) == _interpreter_settings(self._env)

    def start(self, launch: Launch) -> ForkedChild:
        """Start a command in a session of its own."""
        with self._lock, _adopt_orphans():
            server = self._server_for(launch.command[len(PROGRAM)])
            print(json.dumps(launch), file=server.stdin, flush=True)
            pid = cast("IO[str]", server.stdout).readline()
        if not pid:
            raise OSError("the fork server has ended; its error is on standard error")
        return ForkedChild(int(pid))

    def close(self) -> None:
        """End the servers. The processes that they have started go on."""
        for server in self._servers.values():
            server.communicate()

    def _server_for(self, name: str) -> subprocess.Popen[str]:
        if name not in self._servers:
            self._servers[name] = subprocess.Popen(  # noqa: S603 - this module
                [sys.executable, "-m", __name__, name],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
                cwd=Path(__file__).parents[1],
                env=self._env,
            )
        return self._servers[name]


def _interpreter_settings(env: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in env.items() if name.startswith(INTERPRETER_VARIABLES)}


@contextlib.contextmanager
def _adopt_orphans() -> Iterator[None]:
    """Become the parent of orphaned descendants during the block only, so that other orphans are still reaped."""
    prctl = ctypes.CDLL(None).prctl
    prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    try:
        yield
    finally:
        prctl(PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)


def _fork_orphan() -> int:
    """Fork a session leader that is not this process's child. Return 0 in it, and its ID here."""
    reader, writer = os.pipe()
    with os.fdopen(reader) as answer, os.fdopen(writer, "w") as report:
        if middle := os.fork():
            os.waitpid(middle, 0)
            return int(answer.readline())
        if os.fork():
            os._exit(0)
        os.setsid()
        print(os.getpid(), file=report)
    return 0


def _enter(launch: Launch) -> None:
    """Give this process the files, the environment and the arguments of a command."""
    append = os.O_WRONLY | os.O_APPEND | os.O_CREAT
    for number, (path, flags) in enumerate(
        ((os.devnull, os.O_RDONLY), (launch.stdout, append), (launch.stderr, append))
    ):
        descriptor = os.open(path, flags, 0o666)
        os.dup2(descriptor, number)
        os.close(descriptor)
    os.environ.clear()
    os.environ.update(launch.env)
    os.chdir(launch.folder)
    sys.argv[1:] = launch.command[len(PROGRAM) :]


def _serve(name: str) -> int:
    """Fork for each line of standard input. Return the exit code of the command in a fork, and 0 in the server."""
    gc.disable()
    program = import_module("controller.__main__")
    import_module(MODULES[name])
    gc.freeze()  # a collection in a fork would copy every page
    gc.enable()
    for line in sys.stdin:
        pid = _fork_orphan()
        if not pid:
            _enter(Launch(*json.loads(line)))
            return int(program.run_program())
        print(pid, flush=True)  # noqa: T201 - the answer to the caller
    return 0


if __name__ == "__main__":
    sys.exit(_serve(sys.argv[1]))
