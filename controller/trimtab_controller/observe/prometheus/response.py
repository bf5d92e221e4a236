"""The result of a Prometheus instant query."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

type Labels = Mapping[str, str]


@dataclass(slots=True)
class Series[R]:
    """One element of an instant vector. `value` may be NaN or infinite."""

    labels: R
    value: float


@dataclass(frozen=True, slots=True)
class QueryResult[R]:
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
        return tuple(map(Series, self.labels, self.numbers, strict=False))


def decode_vector[R](result: Any, convert: Callable[[Labels], R]) -> tuple[Sequence[R], Sequence[float]]:
    """Return the converted label sets and the sample values of an instant vector.

    Raises:
        TypeError: a label set is not a mapping of strings.
    """
    label_sets = [element["metric"] for element in result]
    if not all(isinstance(labels, dict) and {str}.issuperset(map(type, labels.values())) for labels in label_sets):
        raise TypeError("labels must be a mapping of strings")
    return list(map(convert, label_sets)), [float(element["value"][1]) for element in result]
