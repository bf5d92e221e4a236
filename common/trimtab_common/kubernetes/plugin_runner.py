"""A script that runs a credential plugin and kills it at a time limit.

Usage: `plugin_runner.py SECONDS COMMAND [ARGUMENT...]`.

The Kubernetes client waits for a plugin without a timeout and does not expose its process. The script imports only the
standard library, so that it starts quickly.
"""

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Sequence


def run(command: Sequence[str], timeout_seconds: float) -> int:
    """Run the command, forward its output, and return its exit code. Kill it and its children at the timeout."""
    # Only the foreground process group may prompt on a terminal, so an interactive plugin stays in ours.
    is_interactive = sys.stderr.isatty()
    try:
        process = subprocess.Popen(  # noqa: S603 - the command comes from the user's kubeconfig
            command,
            stdout=subprocess.PIPE,
            stderr=None if is_interactive else subprocess.PIPE,
            start_new_session=not is_interactive,
        )
    except OSError as error:
        sys.stderr.write(f"{error}\n")
        return 1
    with process:
        try:
            output, errors = process.communicate(timeout=timeout_seconds)
        except subprocess.TimeoutExpired, KeyboardInterrupt:
            with contextlib.suppress(OSError):  # it leads no process group, or has just ended
                os.killpg(process.pid, signal.SIGKILL)
            process.kill()
            sys.stderr.write(f"credential plugin {command[0]} did not finish within {timeout_seconds:g} s\n")
            return 1
    sys.stdout.buffer.write(output)
    sys.stderr.buffer.write(errors or b"")
    return process.returncode


if __name__ == "__main__":
    sys.exit(run(sys.argv[2:], float(sys.argv[1])))
