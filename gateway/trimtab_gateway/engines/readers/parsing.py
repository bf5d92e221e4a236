"""Reads single values from a server's metrics or JSON, and tolerates any input."""

import json
import re
from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import Any

from trimtab.contract import MAX_ENGINES

MAX_REQUESTS = 1e6
"""No engine holds more requests than this."""
MAX_CACHE_TOKENS = 1e12
"""A larger value, like infinity, is not a size."""
MAX_COUNTER = 1e18
"""No counter grows this large."""
MAX_SAMPLES = 4096
"""The lines that are read for one metric. This bounds the time that a faulty server can take."""
MAX_LINE_BYTES = 8192
"""Longer lines are ignored, which bounds the memory of the cached labels."""
_LABEL = re.compile(r'[{,]\s*(\w+)="((?:[^"\\]|\\.)*)"')

type Labels = Mapping[str, str]
type Sample = tuple[Labels, float | None]


def read_samples(page: bytes, name: bytes, limit: float = MAX_COUNTER) -> list[Sample]:
    """Return one metric's samples without parsing the others. A value outside 0 to `limit` becomes None."""
    samples: list[Sample] = []
    needle = b"\n" + name
    page_end = len(page)
    if page.startswith(name):
        return read_samples(b"\n" + page, name, limit)
    position = 0
    for _ in range(MAX_SAMPLES):
        start = page.find(needle, position, page_end)
        if start < 0:
            break
        position = _find_or_end(page, b"\n", start + 1)
        line = page[start + len(needle) : position]
        if not line.startswith((b"{", b" ")) or len(line) > MAX_LINE_BYTES:
            continue
        if not samples:  # the format keeps a metric's lines together
            page_end = _find_or_end(page, b"\n# TYPE ", position)
        labels, _, rest = line.rpartition(b"}")
        value = rest.strip().partition(b" ")[0]  # a timestamp may follow
        samples.append((_parse_labels(labels), to_number(value, limit)))
    return samples


def _find_or_end(page: bytes, text: bytes, start: int) -> int:
    """Return the next position of a text, or the length of the page."""
    position = page.find(text, start)
    return len(page) if position < 0 else position


@lru_cache(maxsize=1024)
def _parse_labels(text: bytes) -> Labels:
    """Return a sample's labels, which repeat in every reading."""
    return dict(_LABEL.findall(text.decode(errors="replace")))


def sum_by(label: str, samples: Iterable[Sample]) -> dict[str, float | None]:
    """Return the sums by a label, which defaults to "0". A sum with an invalid value is None."""
    sums: dict[str, float | None] = {}
    for labels, value in samples:
        key = labels.get(label, "0")
        total = sums.get(key, 0.0)
        sums[key] = None if total is None or value is None else total + value
    return sums


def sort_ranks(ranks: Iterable[str]) -> list[str]:
    """Return the labels of ranks in numerical order."""
    return sorted(ranks, key=lambda rank: (len(rank), rank))


def count_ranks(label: str, samples: Iterable[Sample]) -> int | None:
    """Return the number of ranks that every model has; None without samples."""
    ranks_by_model: dict[str | None, set[str | None]] = {}
    for labels, _ in samples:
        ranks_by_model.setdefault(labels.get("model_name"), set()).add(labels.get(label))
    count = min(map(len, ranks_by_model.values()), default=None)
    return count if count is None or count <= MAX_ENGINES else 1


def to_number(value: Any, limit: float) -> float | None:
    """Return a value as a number from 0 to `limit`; None if it is anything else."""
    try:
        number = float(value)
    except TypeError, ValueError, OverflowError:
        return None
    return number if 0.0 <= number <= limit else None


def to_size(value: object) -> int:
    """Return a value as a number of tokens or blocks; 0 if it is invalid, like vLLM's "None"."""
    return int(to_number(value, MAX_CACHE_TOKENS) or 0)


def _read_json(page: bytes) -> object:
    try:
        return json.loads(page)
    except ValueError, RecursionError:
        return None


def read_object(page: bytes) -> Mapping[str, Any]:
    """Return a JSON object; an empty one if the page is anything else."""
    document = _read_json(page)
    return document if isinstance(document, dict) else {}


def read_entries(page: bytes, field: str, key: str) -> dict[str, Mapping[str, Any]] | None:
    """Return the objects in a JSON list by their text field `key`; None if the page has no such list."""
    entries = read_object(page).get(field) if field else _read_json(page)
    if not isinstance(entries, list):
        return None
    return {entry[key]: entry for entry in entries if isinstance(entry, dict) and isinstance(entry.get(key), str)}
