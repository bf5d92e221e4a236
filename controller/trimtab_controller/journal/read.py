"""Search the journal, one record at a time: parsed as a whole, it would not fit into the controller's container."""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import islice
from pathlib import Path
from typing import Any

from trimtab_common.errors import TrimtabError
from trimtab_controller.journal.file import list_parts, read_records

type Record = dict[str, Any]


def records_after(folder: Path, policy: str, at: float) -> Iterator[Record]:
    """Yield a policy's journal records after the timestamp `at`, oldest first, even if the clock was set back.

    Raises:
        TrimtabError: the journal cannot be read.
    """
    with _translate_errors(folder):
        positions = [
            (record["at"], part, offset)
            for part in list_parts(folder)
            for offset, record in read_records(part, json.dumps(policy))
            if record.get("policy") == policy and record["at"] > at
        ]
        for _, part, offset in sorted(positions, key=lambda position: position[0]):
            yield from (record for _, record in islice(read_records(part, start=offset), 1))


def recorded_policies(folder: Path) -> set[str]:
    """Return the keys of all policies that have records in the journal.

    Raises:
        TrimtabError: the journal cannot be read.
    """
    with _translate_errors(folder):
        return {str(record.get("policy")) for part in list_parts(folder) for _, record in read_records(part)}


@contextmanager
def _translate_errors(folder: Path) -> Iterator[None]:
    """Raise a failure to read the journal as a `TrimtabError`."""
    try:
        yield
    except OSError as error:
        raise TrimtabError(f"journal {folder}: {error.strerror}") from error
