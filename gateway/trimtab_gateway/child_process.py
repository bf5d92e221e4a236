"""Child processes that end with the picker."""

from __future__ import annotations

import asyncio
import ctypes
import logging
import signal
import subprocess
import sys
from collections.abc import Callable
from functools import partial
from typing import Any

POLL_SECONDS = 0.05
RESTART_SECONDS = 1.0
"""The least time between two starts, so that a program that keeps crashing does not take a whole core."""
_PR_SET_PDEATHSIG = 1

log = logging.getLogger("gateway")


def start_child(command: list[str], **options: Any) -> subprocess.Popen[bytes]:
    """Start a program from the main thread. Ctrl-C does not reach it, and on Linux it dies with a killed picker."""
    die_with_parent = None
    if sys.platform == "linux":
        die_with_parent = partial(ctypes.CDLL(None).prctl, _PR_SET_PDEATHSIG, int(signal.SIGKILL))
    return subprocess.Popen(  # noqa: S603 - the user's own programs
        command,
        start_new_session=True,
        preexec_fn=die_with_parent,  # noqa: PLW1509 - it makes one system call, and takes no lock
        **options,
    )


def describe_exit(code: int) -> str:
    """Say how a process with this return code ended."""
    return f"was ended by signal {-code} ({signal.strsignal(-code)})" if code < 0 else f"exited with status {code}"


class SupervisedChild:
    """A child process that is restarted when it ends.

    Args:
        start: starts the process.
    """

    def __init__(self, name: str, start: Callable[[], subprocess.Popen[bytes]]) -> None:
        self.name = name
        self._start = start
        self._is_stopping = False
        self.process = start()

    async def supervise(self) -> None:
        """Keep the process running until `stop`."""
        while True:
            await asyncio.gather(self._wait(), asyncio.sleep(RESTART_SECONDS))
            if self._is_stopping:
                return
            log.error("%s %s; restarting it", self.name, describe_exit(self.process.returncode))
            self.kill()
            self.process = self._start()

    async def stop(self) -> None:
        """Ask the process to end, and wait until it has."""
        self._is_stopping = True
        self.process.terminate()
        await self._wait()

    def kill(self) -> None:
        """End the process at once."""
        with self.process:
            self.process.kill()

    async def _wait(self) -> None:
        """Wait until the process has ended."""
        while self.process.poll() is None:  # noqa: ASYNC110 - the event loop does not watch it
            await asyncio.sleep(POLL_SECONDS)
