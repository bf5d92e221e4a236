"""The report format of all benchmarks: a table and a list of checks."""

from __future__ import annotations

import os
import platform
import time
from typing import Any

Cell = str | int | float | None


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

    `row()` takes any columns, which appear in first-seen order. `check()` records a name, the measured value, the
    target as text (`>= 2.0`) and whether it was met. `finish()` prints both, and returns the exit code.
    """

    def __init__(self, bench: str) -> None:
        self.bench = bench
        self.machine = describe_machine()
        self.rows: list[dict[str, Cell]] = []
        self.checks: list[dict[str, Any]] = []

    def row(self, **cells: Cell) -> None:
        """Add a table row, with a column for each keyword."""
        self.rows.append(cells)

    def check(self, name: str, value: Cell, target: str, ok: bool) -> None:
        """Record a measured value, its target, and whether the target was met."""
        self.checks.append({"name": name, "value": value, "target": target, "ok": bool(ok)})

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
        """Print the report. Return 1 if a check failed, otherwise 0."""
        print(f"\n{self.bench}: {self.machine['cores']} cores, load {self.machine['load'][0]}\n")
        if self.rows:
            print(self.table())
        for check in self.checks:
            mark = "ok  " if check["ok"] else "MISS"
            print(f"{mark} {check['name']}: {text(check['value'])} (target {check['target']})")
        return 0 if all(check["ok"] for check in self.checks) else 1
