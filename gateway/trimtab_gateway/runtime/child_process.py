"""Child processes that end with the picker."""

import asyncio
import ctypes
import logging
import signal
import subprocess
import sys
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from functools import partial
from typing import Any, Protocol

from trimtab._outage_log import OutageLog

POLL_SECONDS = 0.05
RESTART_SECONDS = 1.0
"""The least time between two starts, so that a program that keeps crashing does not take a whole core."""
FIRST_BACKOFF_SECONDS = 0.5
MAX_BACKOFF_SECONDS = 15.0
"""A supervised child's pause before a restart doubles between these. A longer one is cheaper, and delays a recovery."""
STABLE_SECONDS = 120.0
"""A run of this length resets the pause. It must exceed the time that Redis takes to find damage in a large file."""
UNKNOWN_EXIT = 256
"""The return code of a process that another one has started. No real one is this high."""
_PR_SET_PDEATHSIG = 1

log = logging.getLogger("gateway")


class Child(Protocol):
    """The part of `subprocess.Popen` that an adopted process has too."""

    returncode: int | None

    def poll(self) -> int | None:
        """Return the return code, or None while the process runs."""

    def send_signal(self, number: int, /) -> None:
        """Signal the process, unless it has ended."""


def start_child(command: list[str], **options: Any) -> subprocess.Popen[bytes]:
    """Start a program from the main thread. It ignores Ctrl-C and SIGHUP, and on Linux dies with a killed picker."""
    die_with_parent: Callable[[], int] | None = None
    if sys.platform == "linux":
        die_with_parent = partial(ctypes.CDLL(None).prctl, _PR_SET_PDEATHSIG, int(signal.SIGKILL))

    def prepare() -> None:
        """Run in the child, so that both hold while the program is still loading."""
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
        if die_with_parent is not None:
            die_with_parent()

    return subprocess.Popen(  # noqa: S603 - the user's own programs
        command,
        start_new_session=True,
        preexec_fn=prepare,  # noqa: PLW1509 - it makes two system calls, and takes no lock
        **options,
    )


def describe_exit(code: int) -> str:
    """Say how a process with this return code ended."""
    if code == UNKNOWN_EXIT:
        return "has ended"
    return f"was ended by signal {-code} ({signal.strsignal(-code)})" if code < 0 else f"exited with status {code}"


class SupervisedChild:
    """A child process that is restarted when it ends.

    Args:
        start: starts the process.
        explain: returns what is known about the last exit, if the process does not log that itself.
        adopted: a process that is already running, in place of the first start.
    """

    def __init__(
        self,
        name: str,
        start: Callable[[], subprocess.Popen[bytes]],
        explain: Callable[[], Awaitable[str]] | None = None,
        adopted: Child | None = None,
    ) -> None:
        self.name = name
        self._start = start
        self._explain = explain
        self._is_stopping = False
        self._outage_log = OutageLog(log, logging.ERROR)
        self.process: Child = adopted or start()

    async def supervise(self) -> None:
        """Keep the process running until `stop`."""
        pause_seconds = FIRST_BACKOFF_SECONDS
        while not self._is_stopping:
            try:
                async with asyncio.timeout(STABLE_SECONDS):
                    await self._wait()
            except TimeoutError:
                self._outage_log.succeeded("%s has kept running since its restart", self.name)
                pause_seconds = FIRST_BACKOFF_SECONDS
                await self._wait()
            await self._log_exit(pause_seconds)
            await asyncio.sleep(pause_seconds)
            self._restart()
            pause_seconds = min(2 * pause_seconds, MAX_BACKOFF_SECONDS)

    async def _log_exit(self, pause_seconds: float) -> None:
        """Log an unexpected end."""
        if not self._is_stopping:
            ending = describe_exit(self.process.returncode or 0)
            details = f". {await self._explain()}" if self._explain else ""
            self._outage_log.attempt_failed("%s %s; restarting it in %g s%s", self.name, ending, pause_seconds, details)

    def _restart(self) -> None:
        """Replace the process that has ended. A failure must not end the picker."""
        if not self._is_stopping:
            self.kill()
            try:
                self.process = self._start()
            except OSError as error:
                self._outage_log.failed("cannot start %s: %s", self.name, error)

    async def stop(self) -> None:
        """Ask the process to end, and wait until it has."""
        self._is_stopping = True
        self.process.send_signal(signal.SIGTERM)
        await self._wait()

    def kill(self) -> None:
        """End the process at once."""
        with ExitStack() as stack:
            if isinstance(self.process, subprocess.Popen):
                stack.enter_context(self.process)  # closes its pipes, and reaps it
            self.process.send_signal(signal.SIGKILL)

    async def _wait(self) -> None:
        """Wait until the process has ended."""
        while self.process.poll() is None:  # noqa: ASYNC110 - the event loop does not watch it
            await asyncio.sleep(POLL_SECONDS)
