"""Submit numbered tasks through a real framework, and read what the workers have logged about them."""

import json
import os
import subprocess
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from lab.jsonl import JsonLinesTail

APPS = Path(__file__).parent / "apps"
ENVIRONMENT = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "trimtab/python-servers/tasks"
"""The frameworks' virtual environment, from `hack/python-servers.sh`."""
PYTHON = ENVIRONMENT / "bin/python"


class Tasks:
    """The submitted tasks, numbered from 0.

    Attributes:
        variables: the environment of the producer, which also suits a worker on this machine.
    """

    def __init__(self, producer: subprocess.Popen[bytes], folder: Path, variables: dict[str, str]) -> None:
        self.variables = variables
        self.count = 0
        self._producer = producer
        self._folder = folder
        self._lock = threading.Lock()

    def submit(self, seconds: float | None = None, **options: float | str) -> int:
        """Enqueue a task, and return its number once the broker has it. Without `seconds`, it runs until `finish`."""
        requests, confirmations = self._producer.stdin, self._producer.stdout
        with self._lock:
            number = self.count
            if requests is not None:
                requests.write(json.dumps({"number": number, "seconds": seconds, **options}).encode() + b"\n")
            if confirmations is None or not confirmations.readline():
                raise ChildProcessError("the producer has exited")
            self.count += 1
        return number

    def finish(self, number: int) -> None:
        """Let a task without a duration end."""
        (self._folder / f"finish-{number}").touch()

    def begin_loading(self, pod: str) -> None:
        """Keep a worker that starts after this call from connecting to its broker, until `end_loading`."""
        (self._folder / f"loading-{pod}").touch()

    def end_loading(self, pod: str) -> None:
        """Let a worker connect to its broker."""
        (self._folder / f"loading-{pod}").unlink()

    def running(self) -> dict[int, str]:
        """Return the pod of each task that has started and not ended."""
        pods = {}
        for entry in self._read_log():
            if entry["event"] == "start":
                pods[entry["number"]] = entry["pod"]
            else:
                pods.pop(entry["number"], None)
        return pods

    def unfinished(self) -> set[int]:
        """Return the tasks that have not ended."""
        return set(range(self.count)) - {entry["number"] for entry in self._read_log() if entry["event"] == "end"}

    def repeated(self) -> set[int]:
        """Return the tasks that have started more than once."""
        starts = Counter(entry["number"] for entry in self._read_log() if entry["event"] == "start")
        return {number for number, count in starts.items() if count > 1}

    def _read_log(self) -> list[dict[str, Any]]:
        return JsonLinesTail(self._folder / "tasks.jsonl").read()


@contextmanager
def start_producer(app: str, broker_url: str, folder: Path) -> Iterator[Tasks]:
    """Start the producer of `apps/APP_app.py`. The workers must share `folder` with it."""
    folder.mkdir(exist_ok=True)
    variables = {"BROKER_URL": broker_url, "TASK_FOLDER": str(folder), "PYTHONPATH": str(APPS)}
    argv: list[str | Path] = [PYTHON, "-m", "produce", app]
    pipe = subprocess.PIPE
    with subprocess.Popen(argv, stdin=pipe, stdout=pipe, bufsize=0, env=variables) as producer:  # noqa: S603 - our own
        yield Tasks(producer, folder, variables)
