"""Policy files as bytes: which ones there are, and what they hold."""

from __future__ import annotations

import os
import stat
from dataclasses import dataclass
from pathlib import Path

from trimtab_controller.errors import Fault, Suspicious
from trimtab_controller.policy.skipped import find_skipped
from trimtab_controller.policy.yaml import MAX_BYTES

_SUFFIXES = (".yaml", ".yml")
_NOT_OURS = {"kustomization.yaml", "kustomization.yml"}
"""What kustomize reads to put the files beside it into a ConfigMap."""
_MOUNT = "..data"
"""In a ConfigMap mount, the link to the folder that holds the files of one version; it is swapped as a whole."""


@dataclass(frozen=True, slots=True)
class PolicyFile:
    """One file: its name as the user knows it, and its bytes or why they could not be read."""

    name: str
    data: bytes
    fault: Fault | None = None

    @property
    def is_skipped(self) -> bool:
        """Return whether the file is not loaded because of its name or location. Its `fault` is then a warning."""
        return isinstance(self.fault, Suspicious)


def read_folder(folder: Path) -> tuple[PolicyFile, ...]:
    """Every `*.yaml` and `*.yml` straight in the folder, by name. Hidden files, folders and kustomize's own
    file are not loaded; those that look like policies are returned with a warning.

    All files come from one version of a ConfigMap mount. A problem is a file with a fault; nothing is raised.
    """
    for _ in range(3):
        version = _version(folder)
        files = _read_folder(folder, version or folder)
        if _version(folder) == version:
            break
    return files


def read_path(path: Path) -> tuple[PolicyFile, ...]:
    """The files of a folder, or the one file whatever its name."""
    try:
        folder = path.is_dir()
    except OSError:
        folder = False
    return read_folder(path) if folder else (_read(path, str(path)),)


def _version(folder: Path) -> Path | None:
    try:
        return (folder / _MOUNT).resolve(strict=True)
    except (OSError, RuntimeError):
        return None


def _read_folder(folder: Path, real: Path) -> tuple[PolicyFile, ...]:
    try:
        names = sorted(entry.name for entry in os.scandir(real) if not _passed_over(entry))
    except FileNotFoundError:
        return (_failed(str(folder), "there is no such folder; name another one with --policies=FOLDER"),)
    except NotADirectoryError:
        why = f"this is a file; name its folder, as in --policies={folder.parent}, or check it alone: trimtab validate {folder}"
        return (_failed(str(folder), why),)
    except OSError as error:
        return (_failed(str(folder), _reason(error)),)
    skipped = [_skipped(str(folder / path), reason) for path, reason in find_skipped(real, set(names))]
    if not names:
        return (_failed(str(folder), "it has no policy files (*.yaml, *.yml)"), *skipped)
    return (*(_read(real / name, str(folder / name)) for name in names), *skipped)


def _skipped(name: str, reason: str) -> PolicyFile:
    return PolicyFile(name, b"", Suspicious(name, 0, "", f"not loaded: {reason}"))


def _passed_over(entry: os.DirEntry[str]) -> bool:
    if entry.name.startswith(".") or entry.name in _NOT_OURS or not entry.name.endswith(_SUFFIXES):
        return True
    try:
        return entry.is_dir()
    except OSError:
        return False


def _read(path: Path, name: str) -> PolicyFile:
    try:
        # Asked before opening: opening a pipe would wait for its writer.
        if not stat.S_ISREG(path.stat().st_mode):
            return _failed(name, "not a regular file")
        with path.open("rb") as file:
            return PolicyFile(name, file.read(MAX_BYTES + 1))
    except (OSError, ValueError) as error:
        return _failed(name, _reason(error))


def _failed(name: str, message: str) -> PolicyFile:
    return PolicyFile(name, b"", Fault(name, 0, "", message))


def _reason(error: OSError | ValueError) -> str:
    text = error.strerror if isinstance(error, OSError) and error.strerror else str(error)
    return f"cannot be read: {text}"
