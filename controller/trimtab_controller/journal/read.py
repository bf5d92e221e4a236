"""Search the journal."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from trimtab_common.errors import TrimtabError
from trimtab_controller.journal.file import list_parts, read_records

Record = dict[str, Any]


def records_after(folder: Path, policy: str, at: float) -> list[Record]:
    """Return a policy's journal records after the timestamp `at`, oldest first.

    Raises:
        TrimtabError: the journal cannot be read.
    """
    found = (record for record in _read(folder, json.dumps(policy)) if record.get("policy") == policy)
    return sorted((record for record in found if record["at"] > at), key=lambda record: float(record["at"]))


def recorded_policies(folder: Path) -> set[str]:
    """Return the keys of all policies that have records in the journal.

    Raises:
        TrimtabError: the journal cannot be read.
    """
    return {str(record.get("policy")) for record in _read(folder)}


def _read(folder: Path, containing: str = "") -> list[Record]:
    """Return all records in the journal whose line contains the given text."""
    try:
        return [record for part in list_parts(folder) for record in read_records(part, containing)]
    except OSError as error:
        raise TrimtabError(f"journal {folder}: {error.strerror}") from error
