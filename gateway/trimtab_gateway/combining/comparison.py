"""Compares the outputs that an input gets alone and in a list. The gateway's checks and `compare` share this."""

import base64
import math
import struct
from collections.abc import Iterable, Sequence
from enum import StrEnum
from typing import Any

TOLERANCE = 0.03
"""The relative difference that counts as rounding. In sentence encoders, bfloat16 causes up to 0.01, and dynamic
quantisation 0.2.
"""
FLOAT32_ROUNDING = 1e-4
"""Outputs that differ by less are equal, whoever they belong to."""
MISMATCH = 1.0
"""The difference between results with different labels or shapes."""
MIN_NORM = 0.01
"""Smaller results are compared as if they had this size, so that rounding near zero is no large difference."""
COINCIDENCE = 1e-4
"""The chance with which another input's output may pass for a swapped one. More raises false alarms on scores."""
MAX_SWAP_RATIO = 0.5
"""Even a long vector counts as swapped only if it is this much closer to another's output than to its own."""


class Verdict(StrEnum):
    """How a member's outputs in a list compare with those that it gets alone."""

    EQUAL = "equal"
    CHANGED = "changed"
    REORDERED = "reordered"
    REFUSED = "refused"


def judge(alone: Sequence[Any], in_list: Sequence[Any], all_outputs: Iterable[Any]) -> Verdict:
    """Compare a member's outputs. One within the tolerance may still be that of a similar input in the list."""
    expected = list(map(decode_embedding, alone))
    differences = list(map(measure_difference, expected, map(decode_embedding, in_list), strict=True))
    difference = max(differences)
    if difference <= FLOAT32_ROUNDING:
        return Verdict.EQUAL
    output = expected[differences.index(difference)]
    nearest = min(measure_difference(output, decode_embedding(other)) for other in all_outputs)
    # In n dimensions, an unrelated output is r times as close with a chance of about r ** n.
    swap_ratio = min(COINCIDENCE ** (1 / max(_count_floats(output), 1)), MAX_SWAP_RATIO)
    if nearest <= min(swap_ratio * difference, TOLERANCE):
        return Verdict.REORDERED
    return Verdict.EQUAL if difference <= TOLERANCE else Verdict.CHANGED


def measure_difference(first: Any, second: Any) -> float:
    """Return the largest distance between corresponding vectors or numbers in two results, relative to their size."""
    if first == second:
        return 0.0
    if _is_number(first) and _is_number(second):
        return _measure_vectors([first], [second])
    if isinstance(first, dict) and isinstance(second, dict) and first.keys() == second.keys():
        return max(measure_difference(first[key], second[key]) for key in first)
    if isinstance(first, list) and isinstance(second, list) and len(first) == len(second):
        if set(map(type, first + second)) <= {int, float}:
            return _measure_vectors(first, second)
        return max(map(measure_difference, first, second, strict=True))
    return MISMATCH


def decode_embedding(output: Any) -> Any:
    """Return an output of OpenAI's API with numbers in place of base64, which its SDKs ask for."""
    try:
        data = base64.b64decode(output["embedding"], validate=True)
        return output | {"embedding": list(struct.unpack(f"<{len(data) // 4}f", data))}
    except LookupError, TypeError, ValueError, struct.error:
        return output


def _is_number(value: Any) -> bool:
    return type(value) in (int, float)


def _measure_vectors(first: Sequence[float], second: Sequence[float]) -> float:
    """Return a relative distance. Whole numbers are labels or counts, which rounding does not change."""
    if all(number.is_integer() for vector in (first, second) for number in vector):
        return MISMATCH
    if int in map(type, first):
        pairs = list(zip(first, second, strict=True))
        if any(type(a) is type(b) is int and a != b for a, b in pairs):
            return MISMATCH
        first, second = zip(*((a, b) for a, b in pairs if not type(a) is type(b) is int), strict=True)
    try:
        difference = math.dist(first, second) / max(math.hypot(*first), math.hypot(*second), MIN_NORM)
    except OverflowError:
        return MISMATCH
    return difference if math.isfinite(difference) else MISMATCH


def _count_floats(output: Any) -> int:
    if isinstance(output, dict | list):
        return sum(map(_count_floats, output.values() if isinstance(output, dict) else output))
    return type(output) is float
