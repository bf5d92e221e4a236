"""Fast parsing of Prometheus instant-query responses.

The same label sets recur in every query and tick, so each is parsed once and cached by its JSON text.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Generic, NamedTuple, TypeVar

from pydantic_core import from_json

Labels = Mapping[str, str]
R = TypeVar("R")

_NUMBER = re.compile(r'"value":\[[0-9]+(?:\.[0-9]+)?,"([-+.\w]*)"\]')
_RESULT = '"result":['
_BEFORE = '},{"metric":'
_AFTER = ","


@dataclass(slots=True)
class Series(Generic[R]):
    """One element of an instant vector. `value` may be NaN or infinite."""

    labels: R
    value: float


@dataclass(frozen=True, slots=True)
class QueryResult(Generic[R]):
    """The result of an instant query, as parallel sequences.

    Args:
        labels: each series' labels, or the value that they were converted to.
        numbers: each series' value; may be NaN or infinite.
        warnings: the server's warnings that the result may be partial.
    """

    labels: Sequence[R]
    numbers: Sequence[float]
    warnings: tuple[str, ...] = ()

    @property
    def series(self) -> tuple[Series[R], ...]:
        """The result as one `Series` per element."""
        return tuple(map(Series, self.labels, self.numbers))


class LabelCache(dict[str, R]):
    """A cache of converted label sets, keyed by the raw JSON text that precedes each sample value."""

    def __init__(self, read: Callable[[Labels], R]) -> None:
        super().__init__()
        self._read = read

    def __missing__(self, text: str) -> R:
        """Parse, convert and cache the label set in a raw JSON fragment."""
        if not (text.startswith(_BEFORE) and text.endswith(_AFTER)):
            raise ValueError(text)
        converted = self[text] = self.of(from_json(text[len(_BEFORE) : -len(_AFTER)]))
        return converted

    def of(self, labels: Any) -> R:
        """Validate a parsed label set and return its converted form, without caching it.

        Raises:
            TypeError: it is not a mapping of strings.
        """
        if not isinstance(labels, dict) or not {str}.issuperset(map(type, labels.values())):
            raise TypeError("labels must be a mapping of strings")
        return self._read(labels)


class RawVector(NamedTuple):
    """An unparsed instant vector: the JSON fragment before each sample value, and the values as text."""

    texts: Sequence[str]
    numbers: Sequence[str]


def parse_response(body: bytes) -> Any:
    """Parse a JSON response body, leaving an instant vector in Prometheus' compact format as a `RawVector`.

    A label value cannot be mistaken for a sample, because JSON escapes every quote inside a string.

    Raises:
        ValueError: the body is not JSON.
    """
    try:
        first, *rest = _NUMBER.split(body.decode())
    except UnicodeDecodeError:
        rest = []
    if not rest or not rest[-1].startswith("}]"):
        return from_json(body)
    head, marker, labels = first.partition(_RESULT)
    document = from_json(head + marker + rest[-1][1:])
    data = document.get("data") if isinstance(document, dict) else None
    if not isinstance(data, dict) or data.get("result") != []:
        return from_json(body)
    data["result"] = RawVector(["}," + labels, *rest[1:-1:2]], rest[::2])
    return document


def decode_vector(result: Any, body: bytes, labels: LabelCache[R]) -> tuple[Sequence[R], Sequence[float]]:
    """Return the converted label sets and the sample values of a raw or fully parsed instant vector."""
    if isinstance(result, RawVector):
        try:
            return list(map(labels.__getitem__, result.texts)), list(map(float, result.numbers))
        except ValueError:  # another store formats its JSON differently
            result = from_json(body)["data"]["result"]
    return [labels.of(element["metric"]) for element in result], [float(element["value"][1]) for element in result]
