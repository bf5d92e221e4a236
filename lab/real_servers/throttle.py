"""Throttle a real process to simulate a noisy neighbour."""

import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from lab.process import Process


def process_tree(pid: int) -> list[int]:
    """Return the PIDs of a process and all its descendants, in any session."""
    children = [child for path in Path(f"/proc/{pid}/task").glob("*/children") for child in path.read_text().split()]
    return [pid, *(descendant for child in children for descendant in process_tree(int(child)))]


@contextmanager
def run_in_background(work: Callable[[threading.Event], None]) -> Iterator[None]:
    """Run `work` in a thread during the block, then set the event passed to it and wait for it to return."""
    end = threading.Event()
    thread = threading.Thread(target=work, args=(end,))
    thread.start()
    try:
        yield
    finally:
        end.set()
        thread.join()


@contextmanager
def throttle_process(process: Process, factor: float, run_seconds: float) -> Iterator[None]:
    """Slow a process tree down by a factor of `factor`, pausing it after every `run_seconds` of running."""
    pids = process_tree(process.pid)

    def pause_periodically(end: threading.Event) -> None:
        while not end.wait(run_seconds):
            for number, pause in ((signal.SIGSTOP, (factor - 1) * run_seconds), (signal.SIGCONT, 0.0)):
                for pid in pids:
                    with suppress(ProcessLookupError):  # it has been killed meanwhile
                        os.kill(pid, number)
                time.sleep(pause)

    with run_in_background(pause_periodically):
        yield
