"""Formatting of text tables and their cells."""

from collections.abc import Sequence


def table(header: Sequence[str], rows: Sequence[Sequence[object]], indent: str = "") -> str:
    """Format rows under a header as aligned columns, showing None as a dash, without a trailing newline."""
    cells = [list(header), *[["-" if cell is None else str(cell) for cell in row] for row in rows]]
    widths = [max(len(row[column]) for row in cells) for column in range(len(header))]
    lines = ("  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip() for row in cells)
    return "\n".join(indent + line for line in lines)


def format_value(value: object) -> str:
    """Format a value for display: floats to four significant digits, and None as `none`."""
    return "none" if value is None else f"{value:.4g}" if isinstance(value, float) else str(value)


def format_number(value: float | None, unit: str = "") -> str | None:
    """Format a number to three significant digits, followed by its unit; None stays None."""
    return None if value is None else f"{value:.3g}{unit}"
