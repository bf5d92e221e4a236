"""Decides which members of a call are also sent alone, to check that a list changes nothing. Times are monotonic.

The first calls are small, and all of their members are checked. Later calls check one member: at regular intervals,
and whenever a call could show a fault that no earlier one could.
"""

from collections import Counter
from collections.abc import Sequence
from math import inf
from typing import Any

from pydantic_core import to_json

from trimtab_gateway.combining.call import CombinedCall
from trimtab_gateway.combining.part import Part

FIRST_MEMBERS = 6
"""The members that are all checked. More cost as many calls, and fewer let a random order pass by chance."""
FIRST_CALL_MEMBERS = 3
"""The size of their calls. Three can be in neither ascending nor descending order, and more would wait longer."""
INTERVAL_CALLS = 50
"""Each check costs a call. A longer interval gives more wrong answers after a change of the model."""
UNCHECKED_GROWTH = 2
"""A call is checked if it has over this many times the inputs, or the padding, of any that has passed."""
ORDER_CHECKS = 3
"""The checks that need different outputs in their call. Equal ones, such as a frequent label, hide a wrong order.
Calls with texts of different lengths need as many of their own, since a server may sort by length.
"""
MIN_PAUSE_SECONDS = 10.0
PAUSE_GROWTH = 4.0
MAX_PAUSE_SECONDS = 300.0
"""The interval of checks on a server that fails them. Less notices a repaired model sooner, and wastes more calls."""


class Checks:
    """The checks of one kind of request on one server.

    Attributes:
        paused_until: until when that kind goes alone after a difference.
    """

    def __init__(self) -> None:
        self.paused_until = -inf
        self._pause_seconds = 0.0
        self._turns = Counter[bool]()  # by whether the texts differ in length
        self._start_over()

    def _start_over(self) -> None:
        self._passed_members = 0
        self._passed_order_checks = Counter[bool]()  # likewise
        self._passed_inputs = 0
        self._passed_padding_bytes = 0
        self._unchecked_calls = 0

    @property
    def are_first(self) -> bool:
        """Whether every member of the next call is checked."""
        return self._passed_members < FIRST_MEMBERS

    def arrange(self, call: CombinedCall) -> list[Part]:
        """Put the shortest part, which has most padding, where a reversal or a sort by length would move it."""
        arranged = list(call.parts)
        last = len(arranged) - 1
        positions = [position for position in range(last - 1, 0, -1) if 2 * position != last] or [last, 0]
        shortest = min(arranged, key=lambda part: part.shortest_bytes)
        arranged.remove(shortest)
        arranged.insert(positions[self._turns[_is_padded(call)] % len(positions)], shortest)
        return arranged

    def select(self, call: CombinedCall, parts: Sequence[Part], outputs: Sequence[Any]) -> list[int]:
        """Return the positions of the parts that must be sent alone before any member gets its outputs."""
        if self.are_first:
            return list(range(len(parts)))
        is_due = (
            self._unchecked_calls + 1 >= INTERVAL_CALLS
            or call.inputs > UNCHECKED_GROWTH * self._passed_inputs
            or call.largest_padding_bytes > UNCHECKED_GROWTH * self._passed_padding_bytes
            or (self._passed_order_checks[_is_padded(call)] < ORDER_CHECKS and _are_different(outputs))
        )
        if not is_due:
            return []
        texts = list(map(to_json, outputs))
        counts = Counter(texts)
        shortest = min(call.parts, key=lambda part: part.shortest_bytes)
        return [min(range(len(parts)), key=lambda position: (counts[texts[position]], parts[position] is not shortest))]

    def record_success(self, call: CombinedCall, outputs: Sequence[Any], checked_members: int) -> None:
        """Count a call whose checks, if it had any, have passed."""
        if not checked_members:
            self._unchecked_calls += 1
            return
        self._turns[_is_padded(call)] += 1
        self._unchecked_calls = 0
        self._passed_members += checked_members
        self._passed_order_checks[_is_padded(call)] += _are_different(outputs)
        self._passed_inputs = max(self._passed_inputs, call.inputs)
        self._passed_padding_bytes = max(self._passed_padding_bytes, call.largest_padding_bytes)

    def record_difference(self, now: float) -> None:
        """Pause the kind, and then begin with the first checks again. A recurring difference pauses it for longer."""
        is_recurring = now - self.paused_until < MAX_PAUSE_SECONDS
        grown_seconds = min(PAUSE_GROWTH * self._pause_seconds, MAX_PAUSE_SECONDS)
        self._pause_seconds = grown_seconds if is_recurring else MIN_PAUSE_SECONDS
        self.paused_until = now + self._pause_seconds
        self._start_over()


def _is_padded(call: CombinedCall) -> bool:
    return call.largest_padding_bytes > 0


def _are_different(outputs: Sequence[Any]) -> bool:
    return any(output != outputs[0] for output in outputs)
