"""Tells the two meanings of SIGHUP apart: a request to reread the files, and a terminal that has closed."""

import asyncio
import os
import signal
from collections.abc import Callable

from trimtab_gateway.runtime.tasks import BackgroundTasks

TERMINAL_CHECKS = 50
TERMINAL_CHECK_SECONDS = 0.2
"""A shell signals its jobs before it exits, so the terminal may outlast the signal by a few of these intervals."""


def handle_hangups(tasks: BackgroundTasks, reload: Callable[[], None], stop: Callable[[], None]) -> None:
    """Call `reload` on each SIGHUP, and `stop` once if the terminal has closed and `nohup` was not used."""
    ends_with_terminal = _has_terminal() and signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN

    async def handle() -> None:
        """Handle one signal."""
        nonlocal ends_with_terminal
        reload()
        for _ in range(TERMINAL_CHECKS):
            if ends_with_terminal and not _has_terminal():
                ends_with_terminal = False  # the shell and the kernel both signal, and a second stop would cut streams
                stop()
            await asyncio.sleep(TERMINAL_CHECK_SECONDS)

    asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, tasks.start, handle)


def _has_terminal() -> bool:
    """Return whether the process has a controlling terminal."""
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NONBLOCK))
    except OSError:
        return False
    return True
