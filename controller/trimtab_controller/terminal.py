"""Text from other systems on its way to a terminal: what is no character to be seen is written as JSON writes it."""

from __future__ import annotations

import json
import re
import sys
from typing import TextIO

_OURS = re.compile(r"(\n|\x1b\[[01]m)")
"""Line breaks, and what makes headings bold."""


def printable(text: str) -> str:
    """The text with control characters, terminal escapes and half characters made visible."""
    return "".join(part if _OURS.fullmatch(part) or part.isprintable() else _shown(part) for part in _OURS.split(text))


def say(text: str, stream: TextIO | None = None) -> None:
    """One or more lines for people or machines, on standard output unless `stream` is given."""
    (stream or sys.stdout).write(f"{printable(text)}\n")


def _shown(text: str) -> str:
    return "".join(letter if letter.isprintable() else json.dumps(letter)[1:-1] for letter in text)
