"""Reads a combined call's response, and divides it among the members."""

from collections.abc import Iterator, Sequence
from itertools import accumulate, pairwise
from typing import Any, NamedTuple
from uuid import NAMESPACE_OID, uuid5

from pydantic_core import from_json, to_json

from trimtab_gateway.combining.headers import Header
from trimtab_gateway.combining.part import Part
from trimtab_gateway.profiles.combine_rules import CombineRule
from trimtab_gateway.scheduling.assignment import Assignment

ID_KEY = "id"


class Indivisible(Exception):
    """A response cannot be divided among the members. The message says why, and has none of their data."""


class Share(NamedTuple):
    """A member's part of a response, and the call that has brought it."""

    body: bytes
    headers: Sequence[Header]
    assignment: Assignment
    call_inputs: int


class Outputs:
    """A response with exactly one output for each input. Raises `Indivisible` for any other.

    Attributes:
        by_part: the outputs of each part. Numbered ones count from 0 again.
    """

    def __init__(self, body: bytes, parts: Sequence[Part]) -> None:
        self._parts = parts
        self._rule = rule = parts[0].kind.rule
        try:
            self._document = from_json(body)
        except ValueError:
            raise Indivisible("the response is not JSON") from None
        starts = [0, *accumulate(len(part.inputs) for part in parts)]
        outputs = find_outputs(self._document, rule)
        if outputs is None or len(outputs) != starts[-1]:
            name = f" `{rule.output_key}`" if rule.output_key else ""
            raise Indivisible(f"the response has no list{name} with one output for each input")
        if isinstance(self._document, dict):
            _check_fields(self._document, rule)
        is_numbered = bool(rule.index_key) and _is_numbered(outputs, rule.index_key)
        if is_numbered:
            outputs = _in_order(outputs, rule.index_key)
        self.by_part = [outputs[start:end] for start, end in pairwise(starts)]
        for own in self.by_part if is_numbered else ():
            for index, output in enumerate(own):
                output[rule.index_key] = index

    def divide(self) -> list[bytes]:
        """Return each part's body. May raise `Indivisible`."""
        return list(map(to_json, self.by_part if isinstance(self._document, list) else self._list_documents()))

    def _list_documents(self) -> Iterator[dict[str, Any]]:
        """Yield each part's outputs, with its own id, and a share of the usage in proportion to its size."""
        document = self._document
        usage = {name: document[name] for name in self._rule.usage_keys if name in document}
        call_id = document.get(ID_KEY)
        is_issued = call_id is not None and from_json(self._parts[0].kind.parameters).get(ID_KEY) != call_id
        starts = [0, *accumulate(part.total_bytes for part in self._parts)]
        for own, (start, end) in zip(self.by_part, pairwise(starts), strict=True):
            own_id = {ID_KEY: str(uuid5(NAMESPACE_OID, f"{call_id} {start}"))} if is_issued else {}
            yield {**document, **own_id, self._rule.output_key: own, **_share_of(usage, start, end, starts[-1])}


def find_outputs(document: Any, rule: CombineRule) -> list[Any] | None:
    """Return a parsed response's list of outputs, which may be all of it."""
    outputs = document.get(rule.output_key) if isinstance(document, dict) else document
    return outputs if isinstance(outputs, list) else None


def _check_fields(document: dict[str, Any], rule: CombineRule) -> None:
    """Raise `Indivisible` unless the rule describes all fields of a response."""
    for name, value in document.items():
        is_shared = name in rule.shared_keys and not isinstance(value, list | dict)
        if not (is_shared or name == rule.output_key or name in rule.usage_keys or value is None):
            raise Indivisible(
                f"the response's field {name[:40]!r} may describe other members; if not, add it to the "
                "route's shared fields in a profile"
            )


def _is_numbered(outputs: list[Any], index_key: str) -> bool:
    """Return whether any output has a number. Raise `Indivisible` if one cannot have any."""
    if not all(isinstance(output, dict) for output in outputs):
        raise Indivisible("an output is not an object")
    return any(index_key in output for output in outputs)


def _in_order(outputs: list[Any], index_key: str) -> list[Any]:
    """Sort numbered outputs. Raise `Indivisible` unless each input's number appears once."""
    by_index = {index: output for output in outputs if type(index := output.get(index_key)) is int}
    if by_index.keys() != set(range(len(outputs))):
        raise Indivisible(f"`{index_key}` does not number the outputs from 0")
    return [by_index[index] for index in range(len(outputs))]


def _share_of(usage: Any, start: int, end: int, total: int) -> Any:
    """Return the part of each count from `start` to `end` of `total`. Adjacent parts add up exactly."""
    if isinstance(usage, dict):
        return {name: _share_of(value, start, end, total) for name, value in usage.items()}
    if type(usage) is int:
        return usage * end // total - usage * start // total
    if type(usage) is float:
        return usage * (end - start) / total
    if isinstance(usage, list):
        raise Indivisible("the usage has a list, which may describe other members")
    return usage
