"""Replaces a JSON file on a full disk, by alternating between two files that never shrink."""

from contextlib import suppress
from pathlib import Path


def replace_reserved(path: Path, data: bytes) -> None:
    """Replace a file by a rename. Only data that is longer than all before it needs space. May raise `OSError`."""
    spare = path.with_name(f".{path.name}.spare")
    previous = path.with_name(f".{path.name}.previous")
    _pad(path, len(data))
    _pad(spare, len(data))
    with spare.open("r+b") as file:
        file.write(data.ljust(spare.stat().st_size))
    with suppress(OSError):  # without hard links, the next call allocates another spare
        previous.unlink(missing_ok=True)
        previous.hardlink_to(path)  # or the rename would free its blocks for whatever fills the disk
    spare.replace(path)
    with suppress(OSError):
        previous.replace(spare)


def _pad(path: Path, size_bytes: int) -> None:
    """Extend a file with spaces to at least this size."""
    with path.open("ab") as file:
        file.write(b" " * (size_bytes - file.tell()))
