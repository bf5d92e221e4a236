"""A real Redis whose wall clock follows a `VirtualClock`, and stands still otherwise.

`TIME`, key expiry and the timeouts of blocking commands are all in virtual time. A small library, compiled here and
preloaded into the server, reads the time from a memory-mapped file, so this needs Linux and a C compiler.
"""

import mmap
import shutil
import subprocess
from pathlib import Path

import pytest
from support.redis_lab import RedisServer

from lab.clock import START, VirtualClock

SOURCE = Path(__file__).parent / "skewed" / "virtual_clock.c"


class WallClock:
    """The wall clock of the programs that are started with `command_prefix`, and of their children."""

    def __init__(self, folder: Path, epoch_seconds: float) -> None:
        clock_file = folder / "clock"
        clock_file.write_bytes(bytes(8))
        with clock_file.open("r+b") as file:
            self._epoch_microseconds = memoryview(mmap.mmap(file.fileno(), 8)).cast("q")
        self.set(epoch_seconds)
        self.command_prefix = ["env", f"LD_PRELOAD={_compile(folder)}", f"VIRTUAL_CLOCK_FILE={clock_file}"]

    def set(self, epoch_seconds: float) -> None:
        self._epoch_microseconds[0] = round(epoch_seconds * 1e6)


class VirtualRedis(RedisServer):
    """`redis-server` on a virtual wall clock. Use it as a context manager, then `follow` a clock."""

    def __init__(self, folder: Path, *options: str, program: str = "redis-server") -> None:
        # jemalloc's thread sleeps until a wall-clock time, so it would spin whenever the virtual clock is in the past.
        super().__init__(folder, "--jemalloc-bg-thread", "no", *options, program=program)
        self._wall_clock = WallClock(folder, START)
        self._clock: VirtualClock | None = None
        self.command = [*self._wall_clock.command_prefix, *self.command]

    def follow(self, clock: VirtualClock) -> None:
        """Take the time from `clock` from now on, instead of any earlier one."""

        def copy_time() -> None:
            if self._clock is clock:
                self._wall_clock.set(clock.time())

        self._clock = clock
        clock.on_change(copy_time)
        copy_time()

    def reset(self) -> None:
        """Drop all keys, clients and statistics, and restart the server if a test has killed it."""
        if self.process is None:
            self.start()
        with self.client() as client:
            client.client_kill_filter(_type="normal", skipme=True)
            client.client_kill_filter(_type="pubsub")
            client.flushall()
            client.config_resetstat()


def _compile(folder: Path) -> Path:
    compiler = shutil.which("cc")
    if compiler is None:
        pytest.skip("no C compiler for Redis in virtual time (Debian, Ubuntu: apt-get install gcc libc6-dev)")
    library = folder / "virtual_clock.so"
    subprocess.run([compiler, "-shared", "-fPIC", "-o", str(library), str(SOURCE)], check=True)
    return library
