"""What Prometheus answers to an instant query.

A fleet's answers name the same label sets, question after question and tick after tick: each is read once, then only the numbers beside it.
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
_RESULT, _BEFORE, _AFTER = '"result":[', '},{"metric":', ","


@dataclass(slots=True)
class Series(Generic[R]):
    """One element of an instant vector. `value` may be NaN or infinite."""

    labels: R
    value: float


@dataclass(frozen=True, slots=True)
class Answer(Generic[R]):
    """What one query returned.

    Args:
        labels: of each series its labels, or what was made of them.
        numbers: of each series its value; may be NaN or infinite.
        warnings: not empty: the server itself says that parts may be missing.
    """

    labels: Sequence[R]
    numbers: Sequence[float]
    warnings: tuple[str, ...] = ()

    @property
    def series(self) -> tuple[Series[R], ...]:
        """One by one."""
        return tuple(map(Series, self.labels, self.numbers))


class LabelSets(dict[str, R]):
    """What `read` makes of a label set, by the text that stands before its number."""

    def __init__(self, read: Callable[[Labels], R]) -> None:
        super().__init__()
        self._read = read

    def __missing__(self, text: str) -> R:
        if not (text.startswith(_BEFORE) and text.endswith(_AFTER)):
            raise ValueError(text)
        made = self[text] = self.of(from_json(text[len(_BEFORE) : -len(_AFTER)]))
        return made

    def of(self, labels: Any) -> R:
        """Of labels that were parsed.

        Raises:
            TypeError: they are none.
        """
        if not isinstance(labels, dict) or not {str}.issuperset(map(type, labels.values())):
            raise TypeError("labels are texts by name")
        return self._read(labels)


class Parts(NamedTuple):
    """A vector that is not read yet: what stands before each number, and the numbers."""

    texts: Sequence[str]
    numbers: Sequence[str]


def parsed(body: bytes) -> Any:
    """The JSON document of an answer; the result of an instant query as `Parts`, if it is written as Prometheus does.

    No label can look like a number's place: inside a text, JSON writes no quote without a backslash.

    Raises:
        ValueError: it is no JSON.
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
    data["result"] = Parts(["}," + labels, *rest[1:-1:2]], rest[::2])
    return document


def vector(result: Any, body: bytes, labels: LabelSets[R]) -> tuple[Sequence[R], Sequence[float]]:
    """Label sets and numbers of a `parsed` result."""
    if isinstance(result, Parts):
        try:
            return list(map(labels.__getitem__, result.texts)), list(map(float, result.numbers))
        except ValueError:  # another program's JSON
            result = from_json(body)["data"]["result"]
    return [labels.of(element["metric"]) for element in result], [float(element["value"][1]) for element in result]
