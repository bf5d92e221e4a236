"""Prints `trimtab status`, wherever it comes from."""

import json
import sys
from collections.abc import Callable
from typing import Any, NamedTuple

from trimtab._clock import Clock
from trimtab_common.terminal import print_safe


class Status(NamedTuple):
    """The state as JSON, and the text of each of its policies and GPU pools."""

    document: dict[str, Any]
    paragraphs: list[str]


def print_status(read: Callable[[], Status], *, as_json: bool, watch_seconds: float | None, clock: Clock) -> int:
    """Print what `read` returns, repeatedly if `watch_seconds` is set. Return 1 if it has a problem, else 0."""
    while True:
        document, paragraphs = read()
        if watch_seconds is not None and sys.stdout.isatty():
            sys.stdout.write("\x1b[H\x1b[2J")
        print_safe(json.dumps(document, indent=2) if as_json else "\n\n".join(paragraphs))
        sys.stdout.flush()
        for problem in (*document["warnings"], *document["problems"]):
            print_safe(f"trimtab: {problem}", sys.stderr)
        if watch_seconds is None:
            return 1 if document["problems"] else 0
        clock.sleep(watch_seconds)
