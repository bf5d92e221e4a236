"""Discovery and reading of policy files."""

import os
import stat
from dataclasses import dataclass
from pathlib import Path

from trimtab_common.errors import Fault, Suspicious
from trimtab_common.policy.skipped import find_skipped
from trimtab_common.policy.yaml import MAX_BYTES

_SUFFIXES = (".yaml", ".yml")
_KUSTOMIZE_FILES = {"kustomization.yaml", "kustomization.yml"}
"""What kustomize reads to put the files beside it into a ConfigMap."""
_CONFIGMAP_DATA_LINK = "..data"
"""In a ConfigMap mount, the symlink to the current version's folder. It is swapped atomically."""


@dataclass(frozen=True, slots=True)
class PolicyFile:
    """A policy file's display name, and its contents or the reason why it could not be read."""

    name: str
    data: bytes
    fault: Fault | None = None

    @property
    def is_skipped(self) -> bool:
        """Return whether the file is not loaded because of its name or location. Its `fault` is then a warning."""
        return isinstance(self.fault, Suspicious)


def read_folder(folder: Path) -> tuple[PolicyFile, ...]:
    """Read the `*.yaml` and `*.yml` files directly in a folder, sorted by name, from one version of a ConfigMap.

    Hidden files, subfolders and kustomization files are skipped, with a warning if they look like policies. Errors are
    returned as files with a `fault`, not raised.
    """
    for _ in range(3):
        version = _configmap_version(folder)
        files = _read_folder(folder, version or folder)
        if _configmap_version(folder) == version:
            break
    return files


def has_policy_files(folder: Path) -> bool:
    """Return whether a folder has files that would be loaded. One that cannot be listed may have some."""
    try:
        with os.scandir(folder) as entries:
            return not all(map(_is_ignored, entries))
    except OSError as error:
        return not isinstance(error, FileNotFoundError | NotADirectoryError)


def read_path(path: Path) -> tuple[PolicyFile, ...]:
    """Read all policy files in a folder, or a single file regardless of its extension."""
    try:
        folder = path.is_dir()
    except OSError:
        folder = False
    return read_folder(path) if folder else (_read_file(path, str(path)),)


def _configmap_version(folder: Path) -> Path | None:
    """Return the folder that a ConfigMap mount's `..data` link points to, or None if this is not such a mount."""
    try:
        return (folder / _CONFIGMAP_DATA_LINK).resolve(strict=True)
    except OSError, RuntimeError:
        return None


def _read_folder(folder: Path, real: Path) -> tuple[PolicyFile, ...]:
    """Read the policy files in `real`, reporting them under the path `folder`, followed by any skipped files."""
    try:
        names = sorted(entry.name for entry in os.scandir(real) if not _is_ignored(entry))
    except FileNotFoundError:
        return (_failed_file(str(folder), "there is no such folder; name another one with --policies=FOLDER"),)
    except NotADirectoryError:
        why = (
            f"this is a file; name its folder, as in --policies={folder.parent}, or check it alone: "
            f"trimtab validate {folder}"
        )
        return (_failed_file(str(folder), why),)
    except OSError as error:
        return (_failed_file(str(folder), _read_error_message(error)),)
    skipped = [_skipped_file(str(folder / path), reason) for path, reason in find_skipped(real, set(names))]
    if not names:
        return (_failed_file(str(folder), "it has no YAML files (*.yaml, *.yml)"), *skipped)
    return (*(_read_file(real / name, str(folder / name)) for name in names), *skipped)


def _skipped_file(name: str, reason: str) -> PolicyFile:
    """Build the entry for a file that is not loaded, with the reason as a warning."""
    return PolicyFile(name, b"", Suspicious(name, 0, "", f"not loaded: {reason}"))


def _is_ignored(entry: os.DirEntry[str]) -> bool:
    """Return whether a directory entry is hidden, a folder, a kustomization file, or not named as YAML."""
    if entry.name.startswith(".") or entry.name in _KUSTOMIZE_FILES or not entry.name.endswith(_SUFFIXES):
        return True
    try:
        return entry.is_dir()
    except OSError:
        return False


def _read_file(path: Path, name: str) -> PolicyFile:
    """Read a regular file up to just over the size limit; return an entry with an error if that fails."""
    try:
        # Check first, because opening a pipe would block.
        if not stat.S_ISREG(path.stat().st_mode):
            return _failed_file(name, "not a regular file")
        with path.open("rb") as file:
            return PolicyFile(name, file.read(MAX_BYTES + 1))
    except (OSError, ValueError) as error:
        return _failed_file(name, _read_error_message(error))


def _failed_file(name: str, message: str) -> PolicyFile:
    """Build the entry for a file or folder that could not be read."""
    return PolicyFile(name, b"", Fault(name, 0, "", message))


def _read_error_message(error: OSError | ValueError) -> str:
    """Format an exception as a `cannot be read: ...` message."""
    text = error.strerror if isinstance(error, OSError) and error.strerror else str(error)
    return f"cannot be read: {text}"
