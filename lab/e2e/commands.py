"""Run programs, wait for conditions and report progress."""

import shlex
import subprocess
import sys
import time
from collections.abc import Callable, Mapping
from pathlib import Path

from lab.e2e.paths import LOGS

POLL_SECONDS = 0.1
ERROR_LINES = 20


class E2eError(Exception):
    """A step could not be completed."""


def run(
    *argv: str | Path,
    stdin: str = "",
    cwd: Path | None = None,
    env: Mapping[str, str] | None = None,
    timeout_seconds: float = 180.0,
) -> str:
    """Run a program, append the command and its output to `commands.log`, and return its standard output.

    Raises:
        E2eError: it failed or timed out.
    """
    command = shlex.join(map(str, argv))
    _log(f"$ {command}\n")
    try:
        result = subprocess.run(  # noqa: S603 - our own commands, no shell
            argv, input=stdin, cwd=cwd, env=env, timeout=timeout_seconds, capture_output=True, text=True, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise E2eError(str(error)) from error
    output = result.stdout + result.stderr
    _log(output, with_time=False)
    if result.returncode:
        last_lines = "\n".join(output.splitlines()[-ERROR_LINES:])
        raise E2eError(f"`{command}` exited with {result.returncode}:\n{last_lines}")
    return result.stdout


def poll(condition: Callable[[], object], timeout_seconds: float, interval_seconds: float = POLL_SECONDS) -> bool:
    """Return whether the condition becomes true within the timeout."""
    deadline = time.monotonic() + timeout_seconds
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(interval_seconds)
    return True


def wait_for(
    what: str, condition: Callable[[], object], timeout_seconds: float, interval_seconds: float = POLL_SECONDS
) -> None:
    """Wait until the condition is true, or raise E2eError."""
    if not poll(condition, timeout_seconds, interval_seconds):
        raise E2eError(f"timed out after {timeout_seconds:g} s waiting for {what}")


def report(message: str) -> None:
    """Write a progress line to standard error and to `commands.log`."""
    sys.stderr.write(f"{format_time(time.time())} {message}\n")
    _log(f"# {message}\n")


def format_time(unix_seconds: float) -> str:
    """Format a time of day in UTC, as in the pods' logs."""
    return time.strftime("%H:%M:%S", time.gmtime(unix_seconds))


def _log(text: str, with_time: bool = True) -> None:
    prefix = f"{format_time(time.time())} " if with_time else ""
    with (LOGS / "commands.log").open("a") as log:
        log.write(prefix + text)
