"""One request as a possible part of a batch."""

from collections.abc import Hashable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from math import inf
from typing import Any, NamedTuple

from pydantic_core import from_json, to_json

from trimtab.contract import DEFAULT_COMBINE_LIMIT
from trimtab_gateway.combining.headers import select_own
from trimtab_gateway.profiles.combine_rules import CombineRule
from trimtab_gateway.request.headers import Request


class SizeLimits(NamedTuple):
    """The sizes in JSON that a batch allows.

    Attributes:
        batch_bytes: of all inputs, once each is padded to the longest.
        input_bytes: of one input. A longer one keeps the server busy by itself.
        padding_bytes: that padding in total. With more, two batches are cheaper than one.
    """

    batch_bytes: float
    input_bytes: float
    padding_bytes: float


TEXT_LIMITS = SizeLimits(4096, 512, 120)
"""These suit a CPU. A higher limit on the inputs, as for a GPU, raises them in proportion."""
ROW_LIMITS = SizeLimits(32_768, 8192, inf)
"""The same for other inputs, such as the rows of a table, whose cost hardly depends on their size."""

MAX_LABEL_CHARACTERS = 80
"""A row with a longer string counts as text."""

_MISSING = object()


@dataclass(frozen=True, slots=True)
class Part:
    """A request's inputs. It can share a batch with the parts that have the same key.

    Attributes:
        parameters: its body, with null in place of the inputs.
        header_lines: all of its headers, as `name:value`.
        longest_bytes: the size of its largest input in JSON. `total_bytes` is that of all.
    """

    key: Hashable
    rule: CombineRule
    parameters: bytes
    header_lines: Sequence[str]
    inputs: Sequence[bytes]
    is_text: bool
    longest_bytes: int
    total_bytes: int

    def size_limits(self, input_limit: int) -> SizeLimits:
        """Return the sizes that its batch allows under a service's limit on the inputs."""
        scale = max(input_limit / DEFAULT_COMBINE_LIMIT, 1.0)
        return SizeLimits(*(scale * size for size in (TEXT_LIMITS if self.is_text else ROW_LIMITS)))

    def count_per_batch(self, input_limit: int) -> int:
        """Return how many such parts fit into a batch."""
        limits = self.size_limits(input_limit)
        inputs = min(input_limit, int(limits.batch_bytes / self.longest_bytes))
        return max(inputs // len(self.inputs), 1) if self.longest_bytes <= limits.input_bytes else 1


def read_part(request: Request, rules: Sequence[CombineRule], headers: bytes, body: bytes) -> Part | None:
    """Parse a request by the first rule whose inputs it has. Return None if it has to go alone.

    Args:
        headers: all of its headers, as lines of `name:value`.
    """
    try:
        document = from_json(body, allow_inf_nan=False)
    except ValueError:
        return None
    rule = next((each for each in rules if _find(document, each.input_keys) is not _MISSING), None)
    if (
        rule is None
        or _has_state(request, body)
        or any(_find(document, keys) is not _MISSING for keys in rule.unless_keys)
    ):
        return None
    holder = _find(document, rule.input_keys[:-1])
    values = holder[rule.input_keys[-1]]
    holder[rule.input_keys[-1]] = None
    if rule.is_text and isinstance(values, str):
        values = [values]
    # Servers reject or drop an empty input, but may do neither within a longer list.
    if not isinstance(values, list) or not values or any(value in ("", [], {}) for value in values):
        return None
    shape, *other_shapes = set(map(_shape_of, values))
    if other_shapes or (rule.is_text and shape != "str"):  # there, a list of numbers is one input of tokens
        return None
    inputs = [to_json(value) for value in values]
    parameters = to_json(document)
    if any(b"Infinity" in each for each in ([parameters] if shape == "str" else [parameters, *inputs])):
        return None  # a number has overflowed, and would no longer be valid JSON
    lines = headers.decode("latin-1").split("\n")
    caller = request.tenant, request.traffic, request.priority, request.subset
    sizes = list(map(len, inputs))
    is_text = shape == "str" or any(map(_has_sentence, values))
    key = parameters, select_own(lines), request.target, caller, rule, shape, is_text
    return Part(key, rule, parameters, lines, inputs, is_text, max(sizes), sum(sizes))


def build_body(parts: Sequence[Part]) -> bytes:
    """Serialize the request that has the inputs of all these parts."""
    first = parts[0]
    document = from_json(first.parameters)
    values = from_json(b"[%b]" % b",".join(each for part in parts for each in part.inputs))
    _find(document, first.rule.input_keys[:-1])[first.rule.input_keys[-1]] = values
    return to_json(document)


def _has_state(request: Request, body: bytes) -> bool:
    """Return whether a body has its route's state field, with which it must not run twice. Envoy searches alike."""
    field = request.classification.route.state_field if request.classification else ""
    return bool(field) and f'"{field}"'.encode() in body


def _find(document: Any, keys: Sequence[str]) -> Any:
    """Return the value under nested keys, or `_MISSING`."""
    with suppress(KeyError, TypeError):
        for key in keys:
            document = document[key]
        return document
    return _MISSING


def _has_sentence(row: Any) -> bool:
    """Return whether a row has a column of text, which a model may pad, and not only labels."""
    cells = row.values() if isinstance(row, dict) else row if isinstance(row, list) else ()
    return str in map(type, cells) and any(type(cell) is str and len(cell) > MAX_LABEL_CHARACTERS for cell in cells)


def _shape_of(value: Any) -> Hashable:
    """Return an input's columns and types. A table would fill a missing column with NaN, and convert a mixed one."""
    if isinstance(value, dict):
        return tuple(value), _shape_of(list(value.values()))
    if not isinstance(value, list):
        return type(value).__name__
    types = tuple(map(type, value))
    return tuple(map(_shape_of, value)) if list in types or dict in types else types
