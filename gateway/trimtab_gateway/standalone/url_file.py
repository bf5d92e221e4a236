"""A file that lists servers, and may change while the gateway runs."""

from dataclasses import dataclass, replace
from pathlib import Path

from trimtab_common.decoding import decode_text
from trimtab_gateway.standalone.names import Entry, parse_entry, split_entries
from trimtab_gateway.standalone.urls import MAX_SERVERS

MAX_BYTES = 1 << 20
"""Far more than the largest list. A larger file is something else."""


@dataclass(frozen=True, slots=True)
class UrlList:
    """The valid URLs of a file, and what is wrong with the rest or with the file."""

    entries: tuple[Entry, ...] = ()
    problem: str = ""

    @property
    def urls(self) -> tuple[str, ...]:
        """The URLs, without the names of their services."""
        return tuple(entry.url for entry in self.entries)


class UrlFile:
    """A text file with URLs or `NAME=URL,URL`, in which `#` begins a comment.

    Args:
        own_url: the gateway's URL, which is no server's.
    """

    def __init__(self, path: Path, own_url: str) -> None:
        self._path = path
        self._own_url = own_url
        self._last_read = self.current = self._read(UrlList())

    def refresh(self) -> UrlList:
        """Read the file again. A change applies once two reads agree, so that a half-written list never does."""
        latest = self._read(self.current)
        if latest == self._last_read:
            self.current = latest
        self._last_read = latest
        return self.current

    def _read(self, last: UrlList) -> UrlList:
        """Return the file's list, or the last one if it cannot be read."""
        try:
            return self._parse(self._read_text())
        except (OSError, ValueError) as error:
            cause = error.strerror if isinstance(error, OSError) else str(error)
            return replace(last, problem=f"cannot read {self._path}: {cause}; its last servers stay until it can")

    def _read_text(self) -> str:
        """Return the file's text."""
        if self._path.exists() and not self._path.is_file():
            raise ValueError("it is not a regular file")
        with self._path.open("rb") as file:
            data = file.read(MAX_BYTES + 1)
        if len(data) > MAX_BYTES:
            raise ValueError(f"it is larger than {MAX_BYTES >> 20} MiB")
        return decode_text(data, "replace")

    def _parse(self, text: str) -> UrlList:
        """Return the URLs in a text. An invalid one is left out, so that it cannot take the others down."""
        entries = [
            (number, entry)
            for number, line in enumerate(text.splitlines(), start=1)
            for entry in split_entries(line.partition("#")[0])
        ]
        if len({entry.url for _, entry in entries}) > MAX_SERVERS:
            raise ValueError(f"it lists more than {MAX_SERVERS} servers")
        valid = []
        problems = []
        for number, entry in entries:
            try:
                valid.append(parse_entry(entry, self._own_url))
            except ValueError as error:
                problems.append(f"{self._path}:{number}: {entry.describe()!r} is left out: {error}")
        more = f" (and {len(problems) - 1} more)" if len(problems) > 1 else ""
        return UrlList(tuple(dict.fromkeys(valid)), problems[0] + more if problems else "")
