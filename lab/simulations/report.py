"""The report format of all benchmarks: a table and a list of checks."""

import os
import platform
import time
from typing import Any

type Cell = str | int | float | None
BUSY_LOAD_PER_CORE = 0.5
"""Above this load average at the start, other programs may explain a poor timing."""
MIN_SCENES = 20
"""An average of fewer random scenes often misses its limit by chance."""


def describe_machine() -> dict[str, Any]:
    """Describe the machine, including its load average, which indicates how reliable the results are."""
    return {
        "cores": os.cpu_count(),
        "load": [round(value, 2) for value in os.getloadavg()],
        "platform": platform.platform(),
        "python": platform.python_version(),
        "at": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
    }


def text(value: Cell) -> str:
    """Format a table cell, rounding floats and showing None as a dash."""
    if isinstance(value, float):
        return f"{value:,.0f}" if abs(value) >= 1000 else f"{value:.3g}"
    return "-" if value is None else str(value)


class Report:
    """The rows and checks of one benchmark.

    `row()` takes any columns, which appear in first-seen order. A check has a name, the measured value, the target as
    text (`>= 2.0`) and whether it was met. Create the report before the work starts, since it reads the machine's load.
    """

    def __init__(self, bench: str) -> None:
        self.bench = bench
        self._cores = os.cpu_count() or 1
        self._load = os.getloadavg()[0]
        self.rows: list[dict[str, Cell]] = []
        self._verdicts: list[str] = []
        self._has_regression = False

    def row(self, **cells: Cell) -> None:
        """Add a table row, with a column for each keyword."""
        self.rows.append(cells)

    def check(self, name: str, value: Cell, target: str, ok: bool) -> None:
        """Record a limit that the product is known to keep, so that a miss is a regression."""
        self._has_regression |= not ok
        self._record("ok" if ok else "REGRESSION", name, value, target)

    def check_timing(self, name: str, value: Cell, target: str, ok: bool) -> None:
        """Record a limit that depends on real time. A miss is a regression only on an idle machine."""
        if not ok and self._load > BUSY_LOAD_PER_CORE * self._cores:
            self._record("busy machine", name, value, target)
        else:
            self.check(name, value, target, ok)

    def check_average(self, name: str, value: Cell, target: str, ok: bool, *, scenes: float) -> None:
        """Record a limit for an average of random scenes. A miss is a regression only if there are enough."""
        if not ok and scenes < MIN_SCENES:
            self._record("few scenes", name, value, target)
        else:
            self.check(name, value, target, ok)

    def goal(self, name: str, value: Cell, target: str, ok: bool) -> None:
        """Record an ambition, which does not affect the exit code."""
        self._record("ok" if ok else "unmet goal", name, value, target)

    def _record(self, verdict: str, name: str, value: Cell, target: str) -> None:
        self._verdicts.append(f"{verdict:13}{name}: {text(value)} (target {target})")

    def table(self) -> str:
        """Format the rows as an aligned text table."""
        columns = list(dict.fromkeys(name for row in self.rows for name in row))
        lines = [columns, *([text(row.get(name)) for name in columns] for row in self.rows)]
        widths = [max(len(line[index]) for line in lines) for index in range(len(columns))]
        return "\n".join(
            "  ".join(
                cell.ljust(width) if index == 0 else cell.rjust(width)
                for index, (cell, width) in enumerate(zip(line, widths, strict=True))
            ).rstrip()
            for line in lines
        )

    def finish(self) -> int:
        """Print the report. Return 1 if it has a regression, otherwise 0."""
        print(f"\n{self.bench}: {self._cores} cores, load {self._load:.2f}\n")
        if self.rows:
            print(self.table())
        for verdict in self._verdicts:
            print(verdict)
        return int(self._has_regression)
