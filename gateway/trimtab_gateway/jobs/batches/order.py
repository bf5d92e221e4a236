"""The order in which a batch's lines are enqueued, so that a shared prefix is computed once. This module is pure.

A line moves up behind the earlier lines with which it shares the longest prefix. Prefixes match in the blocks that
routing uses, so lines that share less than one block keep the order of the file.
"""

from array import array
from collections.abc import Iterable
from hashlib import sha256
from itertools import accumulate
from sys import getsizeof
from typing import NamedTuple

from trimtab.balancer.prompt import carries_prompt, read_prompt
from trimtab_gateway.jobs.batches.lines import parse_object

WINDOW_BYTES = 16 << 20
"""The memory for lines that are read before their turn. A shuffled file is read once for each such part of it."""


class Order(NamedTuple):
    """The numbers of a file's lines in the order of enqueueing, and the memory that each one's text takes."""

    numbers: array[int]
    sizes_bytes: array[int]

    @property
    def digest(self) -> str:
        """Identifies the order, because a position in it means nothing to a release that orders differently."""
        return sha256(self.numbers).hexdigest()[:16]


class PrefixSorter:
    """Finds the order of a file's lines, without keeping their text."""

    def __init__(self, endpoint: str) -> None:
        self._has_prompts = carries_prompt("POST", endpoint)
        self._first_line_by_prefix: dict[str, int] = {}
        self._lines: list[tuple[tuple[int, ...], int]] = []

    def add(self, lines: Iterable[tuple[int, str]]) -> None:
        """Take the next numbered lines, which must be valid."""
        for number, text in lines:
            prompt = read_prompt(parse_object(text)["body"], b"") if self._has_prompts else None
            prefixes = prompt.hashes if prompt else ()
            first_lines = [self._first_line_by_prefix.setdefault(prefix, number) for prefix in prefixes]
            self._lines.append(((*first_lines, number), getsizeof(text)))

    def order(self) -> Order:
        """Return the order of the lines so far."""
        lines = sorted(self._lines)
        return Order(array("I", (key[-1] for key, _ in lines)), array("I", (size for _, size in lines)))


class ReorderBuffer:
    """Releases lines in an order while their file is read, as often as that takes. A sorted file takes one pass.

    Attributes:
        position: how many lines of the order have been released.
    """

    def __init__(self, order: Order, position: int = 0) -> None:
        self.position = position
        self._numbers = order.numbers
        self._position_by_number = {number: index for index, number in enumerate(order.numbers)}
        self._offsets_bytes = array("Q", accumulate(order.sizes_bytes, initial=0))
        lowest_from_end = accumulate(reversed(order.numbers), min, initial=max(order.numbers, default=0) + 1)
        self._lowest_remaining = array("I", lowest_from_end)[::-1]
        self._texts: dict[int, str] = {}

    @property
    def is_finished(self) -> bool:
        """Whether all lines have been released."""
        return self.position == len(self._numbers)

    @property
    def released_through(self) -> int:
        """The number up to which all lines of the file have been released."""
        return self._lowest_remaining[self.position] - 1

    def add(self, lines: Iterable[tuple[int, str]]) -> None:
        """Keep those of these numbered lines whose turn is near."""
        start_bytes = self._offsets_bytes[self.position]
        for number, text in lines:
            position = self._position_by_number[number]
            if 0 <= self._offsets_bytes[position] - start_bytes < WINDOW_BYTES:
                self._texts[position] = text

    def release(self, max_lines: int, max_bytes: int) -> dict[int, str]:
        """Remove the next lines, and return them by their numbers. The last one may exceed `max_bytes`."""
        texts: dict[int, str] = {}
        end_bytes = self._offsets_bytes[self.position] + max_bytes
        while self.position in self._texts and len(texts) < max_lines:
            texts[self._numbers[self.position]] = self._texts.pop(self.position)
            self.position += 1
            if self._offsets_bytes[self.position] >= end_bytes:
                break
        return texts
