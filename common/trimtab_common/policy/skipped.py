"""Find files in the policy folder that look like policies but are not loaded, so that none is ignored silently."""

import os
import re
import stat
from collections import deque
from collections.abc import Collection, Iterator
from functools import lru_cache
from pathlib import Path

from trimtab_common.decoding import decode_text

_POLICY_MARKER = re.compile(
    r"""(?:kind["']?\s*:\s*["']?(?:LoadPolicy|GpuPool)|apiVersion["']?\s*:\s*["']?trimtab/)""", re.IGNORECASE
)
_SNIFFED_BYTES = 65_536
MAX_SUBFOLDER_ENTRIES = 2000
"""The folder is scanned on every tick, so the search of its subfolders is bounded."""


def find_skipped(folder: Path, loaded: Collection[str]) -> Iterator[tuple[Path, str]]:
    """Yield the relative path of each policy that is not among the loaded file names, and the reason."""
    subfolders: deque[Path] = deque()
    for name in _list_names(folder):
        if name in loaded:
            continue
        if os.path.isdir(folder / name):  # noqa: PTH112 - unlike Path.is_dir, it never raises
            if not name.startswith("."):
                subfolders.append(Path(name))
        elif reason := _reason_for_file(folder / name):
            yield Path(name), reason
    yield from _search_subfolders(folder, subfolders)


def _search_subfolders(folder: Path, pending: deque[Path]) -> Iterator[tuple[Path, str]]:
    """Search subfolders breadth-first, up to a limit, and yield each policy file with the reason it is not loaded."""
    remaining = MAX_SUBFOLDER_ENTRIES
    while pending:
        subfolder = pending.popleft()
        for name in _list_names(folder / subfolder):
            remaining -= 1
            if remaining < 0:
                yield subfolder, "subfolders are not read, and they hold too many files to check for policies"
                return
            path = folder / subfolder / name
            if name.startswith("."):
                continue
            if _holds_policy(path):
                yield subfolder / name, "subfolders are not read; move the file up into the policy folder"
            elif os.path.isdir(path) and not os.path.islink(path):  # noqa: PTH112, PTH114 - they never raise
                pending.append(subfolder / name)


def _list_names(folder: Path) -> list[str]:
    """Return the sorted entry names of a folder; empty if it cannot be read."""
    try:
        return sorted(entry.name for entry in os.scandir(folder))
    except OSError:
        return []


def _reason_for_file(path: Path) -> str | None:
    """Return why a file that looks like a policy is not loaded, or None if it does not look like one."""
    name = path.name
    is_yaml = name.lower().endswith((".yaml", ".yml"))
    if name.startswith("."):
        return "hidden files are not read; rename it" if is_yaml and _holds_policy(path) else None
    if name.lower().startswith("kustomization."):
        return "this name is reserved for kustomize; rename it" if _holds_policy(path) else None
    if is_yaml:
        return "the extension must be in lower case; rename it to *.yaml"
    if not name.lower().endswith(".md") and _holds_policy(path):  # a README may quote a policy
        return "only *.yaml and *.yml files are read; rename it, or move it out of the policy folder"
    return None


def _holds_policy(path: Path) -> bool:
    """Return whether a path is a readable regular file that appears to contain a policy."""
    try:
        status = path.stat()
        return stat.S_ISREG(status.st_mode) and _sniff(path, (status.st_mtime_ns, status.st_size))
    except OSError:
        return False


@lru_cache(maxsize=2 * MAX_SUBFOLDER_ENTRIES)
def _sniff(path: Path, _version: tuple[int, int]) -> bool:
    """Return whether the start of a file has a policy's `kind` or `apiVersion`. `_version` only keys the cache."""
    with path.open("rb") as file:
        head = file.read(_SNIFFED_BYTES)
    return _POLICY_MARKER.search(decode_text(head, "replace")) is not None
