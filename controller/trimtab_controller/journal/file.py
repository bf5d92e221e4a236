"""The journal's files: one JSON object per line, in daily parts of bounded size. The oldest parts are deleted."""

import errno
import json
import os
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, date, datetime
from pathlib import Path
from typing import Any

from trimtab_common.errors import ConfigError

KEEP_DAYS = 14
PART_BYTES = 8 * 2**20
"""A part that has reached this size is followed by a new one."""
KEEP_BYTES = 96 * 2**20
"""The total size of all parts, not counting the one being written."""


class Journal:
    """Appends decision records to `FOLDER/YYYY-MM-DD.jsonl`, then to `YYYY-MM-DD.1.jsonl` and so on.

    A full or vanished disk costs records, never a tick: `write` returns the problem instead of raising it.
    Each line is one write. After a partial write, the next record begins a new line, and readers skip the torn one.
    """

    def __init__(self, folder: Path) -> None:
        try:
            folder.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise ConfigError(f"--journal {folder}: {error.strerror}") from error
        self._folder = folder
        self._part: Path | None = None
        self._day = ""

    def write(self, at: float, record: dict[str, Any]) -> str | None:
        """Append a record with the timestamp `at`. Return an error message if it could not be written, and otherwise
        None.
        """
        day = datetime.fromtimestamp(at, UTC).date().isoformat()
        line = json.dumps({"at": at, **record}, ensure_ascii=False, default=str).encode(errors="replace") + b"\n"
        try:
            self._append(day, line)
        except OSError as error:
            self._part = None
            return f"{self._folder}: {error.strerror}"
        return None

    def _append(self, day: str, line: bytes) -> None:
        """Append a line to the day's current part, starting a new part when needed. A partial write is undone."""
        part, day_before = self._part, self._day
        if part is None or day != day_before:
            part = self._open(day)
        elif part.stat().st_size >= PART_BYTES:
            part = self._folder / f"{day}.{_part_sort_key(part)[1] + 1}.jsonl"
        with part.open("ab", buffering=0) as file:
            written = file.write(line)
            if written != len(line):
                # The disk filled up in the middle: take the torn part back.
                os.ftruncate(file.fileno(), file.tell() - (written or 0))
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        if part != self._part:
            self._part, self._day = part, day
            self._drop_oldest()

    def _open(self, day: str) -> Path:
        """Return the day's last part, ending any torn line in it, or the path of its first part."""
        found = [part for part in list_parts(self._folder) if part.name.startswith(day)]
        part = found[-1] if found else self._folder / f"{day}.jsonl"
        if found and not _ends_with_newline(part):
            with part.open("ab") as file:
                file.write(b"\n")
        return part

    def _drop_oldest(self) -> None:
        """Delete the oldest parts beyond the limits on days and total size, always keeping the newest."""
        days, size = set(), 0
        for kept, part in enumerate(reversed(list_parts(self._folder))):
            days.add(_part_sort_key(part)[0])
            size += part.stat().st_size
            if kept and (len(days) > KEEP_DAYS or size > KEEP_BYTES):
                part.unlink(missing_ok=True)


def list_parts(folder: Path) -> list[Path]:
    """Return the journal's files in a folder, oldest first.

    Raises:
        OSError: the folder cannot be read.
    """
    return sorted((path for path in folder.iterdir() if _is_part(path.name)), key=_part_sort_key)


def read_records(part: Path, containing: str = "", start: int = 0) -> Iterator[tuple[int, dict[str, Any]]]:
    """Yield the records of one journal file in order, each with its offset, skipping torn lines.

    Args:
        containing: only lines with this text are parsed.
        start: the offset of the first line to read.

    Raises:
        OSError: the file cannot be read. One that the controller has deleted meanwhile has no records.
    """
    with suppress(FileNotFoundError), part.open("rb") as file:
        needle = containing.encode()
        end = file.seek(start)
        for line in file:
            end += len(line)
            if needle not in line:
                continue
            try:
                record = json.loads(line)
            except ValueError:
                continue
            if isinstance(record, dict) and isinstance(record.get("at"), int | float):
                yield end - len(line), record


def _is_part(name: str) -> bool:
    """Return whether a file name is that of a journal part: `DATE.jsonl` or `DATE.N.jsonl`."""
    day, _, rest = name.partition(".")
    number, _, end = rest.rpartition(".")
    try:
        date.fromisoformat(day)
    except ValueError:
        return False
    return end == "jsonl" and (not number or number.isdigit())


def _part_sort_key(part: Path) -> tuple[str, int]:
    """Return a journal part's date and number, from its file name."""
    day, *number, _ = part.name.split(".")
    return day, int(number[0]) if number else 0


def _ends_with_newline(part: Path) -> bool:
    """Return whether a file is empty or ends with a line break."""
    with part.open("rb") as file:
        if not file.seek(0, os.SEEK_END):
            return True
        file.seek(-1, os.SEEK_END)
        return file.read(1) == b"\n"
