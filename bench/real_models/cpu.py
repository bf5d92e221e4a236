"""Divide one core's time among servers, and measure what each uses."""

import os
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from threading import Event

from lab.process import Process
from lab.real_servers.throttle import run_in_background

CYCLE_SECONDS = 0.02
"""Each server runs once in this time. A shorter cycle delays requests less, but loses more time to switching."""


@contextmanager
def take_turns(processes: Sequence[Process], weights: Sequence[int]) -> Iterator[None]:
    """Run one process group at a time during the block. An idle server's turn is lost, as an idle GPU's time is."""

    def rotate(end: Event) -> None:
        for process in processes:
            process.pause()
        while not end.is_set():
            for process, weight in zip(processes, weights, strict=True):
                process.resume()
                time.sleep(CYCLE_SECONDS * weight / sum(weights))
                process.pause()
        for process in processes:
            process.resume()

    with run_in_background(rotate):
        yield


def read_cpu_seconds(process: Process) -> float:
    """Return the CPU time of a process group, including that of children that have exited."""
    ticks = 0
    for pid in filter(str.isdigit, (path.name for path in Path("/proc").iterdir())):
        with suppress(OSError):  # it has just exited
            if os.getpgid(int(pid)) == process.pid:
                fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
                ticks += sum(map(int, fields[11:15]))  # utime, stime, cutime and cstime
    return ticks / os.sysconf("SC_CLK_TCK")
