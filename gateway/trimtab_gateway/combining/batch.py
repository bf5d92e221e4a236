"""A batch of similar parts, and the division of its response."""

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Any, NamedTuple

from pydantic_core import from_json, to_json

from trimtab_gateway.combining.headers import Header
from trimtab_gateway.combining.part import Part
from trimtab_gateway.profiles.combine_rules import CombineRule
from trimtab_gateway.scheduling.assignment import Assignment

CANDIDATES_PER_INPUT = 4
"""How far a batch looks ahead in the queue. Further finds texts with less padding, but takes longer."""


class Indivisible(Exception):
    """A response cannot be divided among the members. The message says why, and has none of their data."""


class Share(NamedTuple):
    """A member's part of a response, and the batch that has brought it."""

    body: bytes
    headers: Sequence[Header]
    assignment: Assignment
    batch_size: int


class Batch:
    """The parts that go to a server together.

    Args:
        input_limit: the service's setting, which also bounds the bytes.
        max_inputs: the server's current limit.
    """

    def __init__(self, first: Part, input_limit: int, max_inputs: float) -> None:
        self.parts = [first]
        self.inputs = len(first.inputs)
        self._key = first.key
        self._max_inputs = max_inputs
        self._limits = first.size_limits(input_limit)
        self._total_bytes = first.total_bytes
        self._longest_bytes = first.longest_bytes

    @property
    def is_full(self) -> bool:
        """Whether no further input fits."""
        return not self._fits(self.inputs + 1, self._total_bytes + self._longest_bytes, self._longest_bytes)

    def choose[T](self, waiting: Iterable[tuple[T, Part]], most: int) -> list[T]:
        """Add up to `most` of the waiting parts, and return their owners. The closest texts in length go first."""
        first = self.parts[0]
        same = ((owner, part) for owner, part in (() if self.is_full else waiting) if part.key == self._key)
        candidates = list(islice(same, CANDIDATES_PER_INPUT * int(self._max_inputs)))
        if first.is_text:
            candidates.sort(key=lambda candidate: abs(candidate[1].longest_bytes - first.longest_bytes))
        return list(islice((owner for owner, part in candidates if self.add(part)), most))

    def add(self, part: Part) -> bool:
        """Add a part if it is similar and fits, and return whether it was added."""
        if part.key != self._key:
            return False
        inputs = self.inputs + len(part.inputs)
        total_bytes = self._total_bytes + part.total_bytes
        longest_bytes = max(self._longest_bytes, part.longest_bytes)
        if not self._fits(inputs, total_bytes, longest_bytes):
            return False
        self.parts.append(part)
        self.inputs = inputs
        self._total_bytes = total_bytes
        self._longest_bytes = longest_bytes
        return True

    def _fits(self, inputs: int, total_bytes: int, longest_bytes: int) -> bool:
        """Return whether inputs of these sizes are within the limits. Servers pad each to the longest."""
        limits = self._limits
        is_similar = inputs * longest_bytes - total_bytes <= limits.padding_bytes
        is_small = longest_bytes <= limits.input_bytes and inputs * longest_bytes <= limits.batch_bytes
        return inputs <= self._max_inputs and is_similar and is_small

    def split(self, body: bytes) -> list[bytes]:
        """Return each part's response. Raise `Indivisible` unless each input has exactly one output."""
        rule = self.parts[0].rule
        try:
            document = from_json(body)
        except ValueError:
            raise Indivisible("the response is not JSON") from None
        outputs = document.get(rule.output_key) if isinstance(document, dict) else None
        if not isinstance(outputs, list) or len(outputs) != self.inputs:
            raise Indivisible(f"the response has no list `{rule.output_key}` with one output for each input")
        for name, value in document.items():
            is_shared = name in rule.shared_keys and not isinstance(value, list | dict)
            if not (is_shared or name == rule.output_key or name in rule.usage_keys or value is None):
                raise Indivisible(
                    f"the response's field {name[:40]!r} may describe other members; if not, add it to the "
                    "route's shared fields in a profile"
                )
        if rule.index_key:
            outputs = _in_order(outputs, rule.index_key)
        return list(self._divide(document, outputs, rule))

    def _divide(self, document: dict[str, Any], outputs: list[Any], rule: CombineRule) -> Iterator[bytes]:
        """Yield each part's outputs, with a share of the usage that is in proportion to its size."""
        usage = {name: document[name] for name in rule.usage_keys if name in document}
        position = end_bytes = 0
        for part in self.parts:
            own = outputs[position : position + len(part.inputs)]
            position += len(own)
            for index, output in enumerate(own if rule.index_key else ()):
                if rule.index_key in output:
                    output[rule.index_key] = index
            start_bytes = end_bytes
            end_bytes += part.total_bytes
            shares = _share_of(usage, start_bytes, end_bytes, self._total_bytes)
            yield to_json({**document, rule.output_key: own, **shares})


def _in_order(outputs: list[Any], index_key: str) -> list[Any]:
    """Sort numbered outputs. Raise `Indivisible` unless each input's number appears once, or none has a number."""
    if not all(isinstance(output, dict) for output in outputs):
        raise Indivisible("an output is not an object")
    if not any(index_key in output for output in outputs):
        return outputs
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
