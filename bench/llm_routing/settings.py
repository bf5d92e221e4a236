"""Read the environment variables that select a part of a benchmark."""

from __future__ import annotations

import os
import sys
from collections.abc import Collection
from pathlib import Path

from bench.llm_routing.workloads import TracePaths


def read_names(variable: str, known: Collection[str]) -> list[str]:
    """Read a selection of names from an environment variable, and exit if one is unknown."""
    names = os.environ.get(variable, ",".join(known)).split(",")
    if unknown := [name for name in names if name not in known]:
        sys.exit(f"{variable}: unknown name {unknown[0]!r}; expected some of {', '.join(known)}")
    return names


def read_numbers(variable: str, default: str) -> list[int]:
    """Read a list of integers from an environment variable."""
    return [int(number) for number in os.environ.get(variable, default).split(",")]


def read_trace_paths() -> TracePaths:
    """Read AGENTS_TRACE and CHATS_TRACE."""
    return TracePaths(agents=_read_trace_path("AGENTS_TRACE"), chats=_read_trace_path("CHATS_TRACE"))


def _read_trace_path(variable: str) -> Path | None:
    """Read the path of a trace from an environment variable, and exit if there is no such file."""
    if not (path := os.environ.get(variable)):
        return None
    if not Path(path).is_file():
        sys.exit(f"{variable}: no such file: {path}")
    return Path(path)
