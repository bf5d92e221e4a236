"""Chooses the parts of a combined call."""

from collections.abc import Iterable
from itertools import islice
from math import inf
from typing import NamedTuple

from trimtab_gateway.combining.part import Part

PAIR = 2
"""The members of the smallest call."""
CANDIDATES_PER_MEMBER = 4
"""How far a call looks ahead in the queue. Further finds texts with less padding, but takes longer."""


class Limits(NamedTuple):
    """How large a call may be. Sizes are those of the inputs in JSON.

    Attributes:
        padded_bytes: of all inputs, once each text is padded to the longest.
        padding_bytes: that padding in total. With more, two calls are cheaper than one.
    """

    members: float = inf
    inputs: float = inf
    padded_bytes: float = inf
    padding_bytes: float = inf

    def count_fitting(self, part: Part) -> int:
        """Return how many parts like this one fit into a call."""
        return max(int(min(self.members, self.inputs / len(part.inputs), self.padded_bytes / part.padded_bytes)), 1)


class CombinedCall:
    """The parts that go to a server together."""

    def __init__(self, first: Part, limits: Limits) -> None:
        self.parts = [first]
        self.kind = first.kind
        self.inputs = len(first.inputs)
        self.padded_bytes = first.padded_bytes
        self._limits = limits
        self._total_bytes = first.total_bytes
        self._longest_bytes = first.longest_bytes

    @property
    def largest_padding_bytes(self) -> int:
        """The padding of its shortest text."""
        return self._longest_bytes - min(part.shortest_bytes for part in self.parts) if self.kind.is_text else 0

    def choose[T](self, waiting: Iterable[tuple[T, Part]], most: int) -> list[T]:
        """Add up to `most` of the waiting parts, and return their owners. The closest texts in length go first."""
        first = self.parts[0]
        most = min(most, self._limits.count_fitting(first) - 1)
        same = ((owner, part) for owner, part in waiting if part.kind == self.kind)
        candidates = list(islice(same, CANDIDATES_PER_MEMBER * (most + 1) if most else 0))
        if self.kind.is_text:
            candidates.sort(key=lambda candidate: abs(candidate[1].longest_bytes - first.longest_bytes))
        return list(islice((owner for owner, part in candidates if self.add(part)), most))

    def add(self, part: Part) -> bool:
        """Add a part if it is of the same kind and fits, and return whether it was added."""
        inputs = self.inputs + len(part.inputs)
        total_bytes = self._total_bytes + part.total_bytes
        longest_bytes = max(self._longest_bytes, part.longest_bytes)
        padded_bytes = inputs * longest_bytes if self.kind.is_text else total_bytes
        limits = self._limits
        is_small = len(self.parts) < limits.members and inputs <= limits.inputs and padded_bytes <= limits.padded_bytes
        if not is_small or padded_bytes - total_bytes > limits.padding_bytes or part.kind != self.kind:
            return False
        self.parts.append(part)
        self.inputs = inputs
        self.padded_bytes = padded_bytes
        self._total_bytes = total_bytes
        self._longest_bytes = longest_bytes
        return True
