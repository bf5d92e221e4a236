"""Finding records again."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from trimtab_controller.errors import TrimtabError
from trimtab_controller.journal.file import parts, records

Record = dict[str, Any]


def after(folder: Path, policy: str, at: float) -> list[Record]:
    """The policy's records that were made after `at` (seconds since the epoch), oldest first.

    Raises:
        TrimtabError: the journal cannot be read.
    """
    found = (record for record in _read(folder, json.dumps(policy)) if record.get("policy") == policy)
    return sorted((record for record in found if record["at"] > at), key=lambda record: float(record["at"]))


def policies(folder: Path) -> set[str]:
    """The policies that the journal speaks of.

    Raises:
        TrimtabError: the journal cannot be read.
    """
    return {str(record.get("policy")) for record in _read(folder)}


def _read(folder: Path, saying: str = "") -> list[Record]:
    try:
        return [record for part in parts(folder) for record in records(part, saying)]
    except OSError as error:
        raise TrimtabError(f"journal {folder}: {error.strerror}") from error
