"""Sets the wall clock of other programs through a preloaded library. This needs Linux and a C compiler."""

import mmap
import shutil
import subprocess
from pathlib import Path

from lab.process import LabError

SOURCE = Path(__file__).with_name("virtual_clock.c")
C23 = "-std=c2x"
"""Every GCC accepts this name of the standard, also Debian 12's."""
NO_COMPILER = "no C compiler for Redis in virtual time (Debian, Ubuntu: apt-get install gcc libc6-dev)"
REDIS_OPTIONS = ("--jemalloc-bg-thread", "no")
"""That thread sleeps until a wall-clock time, so it would spin whenever the virtual clock is in the past."""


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
        """Set the time, which then stands still."""
        self._epoch_microseconds[0] = round(epoch_seconds * 1e6)


def _compile(folder: Path) -> Path:
    compiler = shutil.which("cc")
    if compiler is None:
        raise LabError(NO_COMPILER)
    library = folder / "virtual_clock.so"
    command = [compiler, C23, "-shared", "-fPIC", "-o", str(library), str(SOURCE)]
    subprocess.run(command, check=True, timeout=60)  # noqa: S603
    return library
