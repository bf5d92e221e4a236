"""Run `trimtab serve` on a free loopback port."""

import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Self

from lab.ports import free_port
from lab.process import Process

TRIMTAB = (sys.executable, "-m", "controller")
READY_LINE = "Trimtab is serving at"


class Serve:
    """A context manager that runs `trimtab serve` with these arguments, and waits until it has printed its URL."""

    def __init__(
        self, log: Path, *arguments: str, trimtab: Sequence[str] = TRIMTAB, port: int = 0, host: str = "127.0.0.1"
    ) -> None:
        self._log = log
        self.port = port or free_port()
        self.url = f"http://{host}:{self.port}"
        self._command = [*trimtab, "serve", *arguments, f"--listen={host}:{self.port}"]

    def __enter__(self) -> Self:
        self.process = Process.start("serve", self._command, log=self._log, ready=lambda: READY_LINE in self.output())
        return self

    def __exit__(self, *_: object) -> None:
        self.process.stop()

    def output(self) -> str:
        """Return what it has printed and logged."""
        return self._log.read_text(encoding="utf-8")

    def envoy_pid(self) -> int | None:
        """Return the process ID of its Envoy, or None while there is none."""
        return self.child_pid("--config-path")

    def child_pid(self, text: str) -> int | None:
        """Return the process ID of the child whose command contains this text, or None while there is none."""
        pid = self.process.pid
        for child in Path(f"/proc/{pid}/task/{pid}/children").read_text(encoding="ascii").split():
            with suppress(OSError):  # it has just ended
                if text.encode() in Path(f"/proc/{child}/cmdline").read_bytes():
                    return int(child)
        return None
