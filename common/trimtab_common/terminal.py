"""Safe terminal output of untrusted text, with unprintable characters escaped as in JSON."""

import json
import re
import sys
from typing import TextIO

_ALLOWED_CONTROLS = re.compile(r"(\n|\x1b\[[01]m)")
"""The control sequences that are passed through: line breaks, and bold on and off."""


def printable(text: str) -> str:
    """Escape control characters, terminal escapes and lone surrogates, except line breaks and bold markers."""
    return "".join(
        part if _ALLOWED_CONTROLS.fullmatch(part) or part.isprintable() else _escape_unprintable(part)
        for part in _ALLOWED_CONTROLS.split(text)
    )


def print_safe(text: str, stream: TextIO | None = None) -> None:
    """Print text with unprintable characters escaped, to standard output unless `stream` is given."""
    (stream or sys.stdout).write(f"{printable(text)}\n")


def _escape_unprintable(text: str) -> str:
    """Replace each unprintable character with its JSON escape."""
    return "".join(letter if letter.isprintable() else json.dumps(letter)[1:-1] for letter in text)
