"""One request as a possible part of a batch."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from pydantic_core import from_json, to_json

from trimtab_gateway.combining.headers import select_own
from trimtab_gateway.profiles.combine_rules import CombineRule
from trimtab_gateway.request.headers import Request

TEXT_BYTES_PER_INPUT = 128
"""A batch may have this much padded text for each input of its limit. On a CPU, more saves no time."""
ROW_BYTES_PER_INPUT = 1024
"""The same for other inputs, such as the rows of a table, whose cost hardly depends on their size."""

_MISSING = object()


@dataclass(frozen=True, slots=True)
class Part:
    """A request's inputs. It can share a batch with the parts that have the same key.

    Attributes:
        parameters: its body, with null in place of the inputs.
        header_lines: all of its headers, as `name:value`.
        shortest_bytes: the size of its smallest input in JSON. `longest_bytes` and `total_bytes` are alike.
    """

    key: Hashable
    rule: CombineRule
    parameters: bytes
    header_lines: Sequence[str]
    inputs: Sequence[bytes]
    is_text: bool
    shortest_bytes: int
    longest_bytes: int
    total_bytes: int

    def max_batch_bytes(self, input_limit: int) -> int:
        """Return how large its batch may be, once each input is padded to the longest."""
        return input_limit * (TEXT_BYTES_PER_INPUT if self.is_text else ROW_BYTES_PER_INPUT)

    def count_per_batch(self, input_limit: int) -> int:
        """Return how many such parts fit into a batch."""
        inputs = min(input_limit, self.max_batch_bytes(input_limit) // self.longest_bytes)
        return max(inputs // len(self.inputs), 1)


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
    if rule is None or any(_find(document, keys) is not _MISSING for keys in rule.unless_keys):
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
    key = parameters, select_own(lines), request.target, caller, rule, shape
    sizes = list(map(len, inputs))
    return Part(key, rule, parameters, lines, inputs, shape == "str", min(sizes), max(sizes), sum(sizes))


def build_body(parts: Sequence[Part]) -> bytes:
    """Serialize the request that has the inputs of all these parts."""
    first = parts[0]
    document = from_json(first.parameters)
    values = from_json(b"[%b]" % b",".join(each for part in parts for each in part.inputs))
    _find(document, first.rule.input_keys[:-1])[first.rule.input_keys[-1]] = values
    return to_json(document)


def _find(document: Any, keys: Sequence[str]) -> Any:
    """Return the value under nested keys, or `_MISSING`."""
    with suppress(KeyError, TypeError):
        for key in keys:
            document = document[key]
        return document
    return _MISSING


def _shape_of(value: Any) -> Hashable:
    """Return an input's columns and types. A table would fill a missing column with NaN, and convert a mixed one."""
    if isinstance(value, dict):
        return tuple(value), _shape_of(list(value.values()))
    if not isinstance(value, list):
        return type(value).__name__
    types = tuple(map(type, value))
    return tuple(map(_shape_of, value)) if list in types or dict in types else types
