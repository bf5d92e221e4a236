"""Types for the scenarios' flags."""

from argparse import ArgumentTypeError
from collections.abc import Callable
from pathlib import Path


def existing_file(text: str) -> Path:
    """Parse the path of a file that must exist."""
    if not Path(text).is_file():
        raise ArgumentTypeError(f"no such file: {text}")
    return Path(text).resolve()


def positive(kind: type[int | float]) -> Callable[[str], float]:
    """Return a parser for numbers above zero."""

    def number(text: str) -> float:
        if not kind(text) > 0:
            raise ArgumentTypeError(f"expected a number above 0, not {text}")
        return kind(text)

    return number
