"""A child process that can pass from one gateway to the next, and still dies with a killed one.

`PR_SET_PDEATHSIG` would tie it to its parent for good. Instead, it inherits the read end of a pipe, on which Linux
sends it SIGKILL once the write end, its lifeline, is closed in all processes.
"""

import fcntl
import os
import select
import signal
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from trimtab_gateway.runtime.child_process import UNKNOWN_EXIT


def start_shared_child(
    command: list[str], pass_fds: Sequence[int], **options: Any
) -> tuple[subprocess.Popen[bytes], int]:
    """Start a program that Ctrl-C does not reach, and return it with its lifeline."""
    reader, lifeline = os.pipe()
    try:
        process = subprocess.Popen(command, start_new_session=True, pass_fds=[*pass_fds, reader], **options)  # noqa: S603 - the user's own program
        if sys.platform == "linux":
            fcntl.fcntl(lifeline, fcntl.F_SETOWN, process.pid)  # for `AdoptedChild`
            fcntl.fcntl(reader, fcntl.F_SETOWN, process.pid)
            fcntl.fcntl(reader, fcntl.F_SETSIG, signal.SIGKILL)
            fcntl.fcntl(reader, fcntl.F_SETFL, os.O_ASYNC)
        return process, os.dup(lifeline)
    finally:
        os.close(lifeline)
        os.close(reader)


class AdoptedChild:
    """Controls another gateway's child through its lifeline, which must stay open until the child has ended."""

    def __init__(self, lifeline: int) -> None:
        self._lifeline = lifeline
        self.returncode: int | None = None

    def poll(self) -> int | None:
        """Return None while the process runs. Only its parent learns its exit status."""
        poller = select.poll()
        poller.register(self._lifeline, select.POLLERR)
        if poller.poll(0):
            self.returncode = UNKNOWN_EXIT
        return self.returncode

    def send_signal(self, number: int, /) -> None:
        """Signal the process, unless it has ended or is in another PID namespace."""
        if self.poll() is None and (pid := fcntl.fcntl(self._lifeline, fcntl.F_GETOWN)):
            with suppress(ProcessLookupError):
                os.kill(pid, number)
