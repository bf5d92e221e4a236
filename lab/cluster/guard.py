"""A supervisor for the control plane's processes, so that none outlives the program that started them.

It runs as a standalone script, reads one JSON request per line on stdin, and replies on stdout. When stdin closes,
because the owner exited or was killed, it kills each child's process group and removes the folders named on its command
line. It has its own session, so Ctrl-C does not reach it first. If the supervisor itself is killed, the kernel kills
its children through PR_SET_PDEATHSIG. That signal is tied to the forking *thread*, which is why it is set in this
single-threaded process.
"""

import contextlib
import ctypes
import json
import os
import shutil
import signal
import subprocess
import sys
from typing import Any

_PR_SET_PDEATHSIG = 1


def _die_with_the_guard() -> None:
    with contextlib.suppress(OSError, AttributeError):  # Linux only; other systems rely on stdin closing
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)


def _start(argv: list[str], log: str) -> subprocess.Popen[bytes]:
    with open(log, "ab") as output:  # noqa: PTH123 - pathlib would be this script's slowest import
        return subprocess.Popen(  # noqa: S603 - the owner's own argv, no shell
            argv,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
            preexec_fn=_die_with_the_guard,  # noqa: PLW1509 - one thread, see above
        )


def _handle_request(request: dict[str, Any], children: dict[str, subprocess.Popen[bytes]]) -> dict[str, Any]:
    name = request["name"]
    if request["do"] == "start":
        try:
            children[name] = _start(request["argv"], request["log"])
        except OSError as error:
            return {"error": str(error)}
    child = children[name]
    if request["do"] == "signal" and child.poll() is None:
        os.killpg(child.pid, request["signal"])
        if request["signal"] == signal.SIGKILL:
            child.wait()
    return {"pid": child.pid, "exit": child.poll()}


def _end(*_: object) -> None:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    sys.exit(0)


def main() -> None:
    """Serve requests until stdin ends or SIGTERM comes, then leave nothing."""
    children: dict[str, subprocess.Popen[bytes]] = {}
    try:
        signal.signal(signal.SIGTERM, _end)
        try:
            for line in iter(sys.stdin.readline, ""):
                sys.stdout.write(json.dumps(_handle_request(json.loads(line), children)) + "\n")
                sys.stdout.flush()
        finally:
            # SIGTERM may follow the end of stdin, and must not interrupt the cleanup below.
            signal.signal(signal.SIGTERM, signal.SIG_IGN)
    finally:
        for child in children.values():
            with contextlib.suppress(ProcessLookupError):
                os.killpg(child.pid, signal.SIGKILL)
            child.wait()
        for folder in sys.argv[1:]:
            shutil.rmtree(folder, ignore_errors=True)


if __name__ == "__main__":
    main()
