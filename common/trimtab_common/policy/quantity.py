"""Parsing and formatting of durations, ratios and token counts, such as `500ms`, `1%` and `500k`."""

import re
from collections.abc import Callable
from decimal import Decimal
from typing import Annotated

from pydantic import AfterValidator, BeforeValidator, WithJsonSchema

from trimtab._duration import NUMBER, UNIT_SECONDS, parse_duration, quote_truncated
from trimtab.contract import MAX_OFFLOADED_CACHE_TOKENS

_MAX_DURATION_SECONDS = 365 * 86400.0
_RATIO = re.compile(rf"({NUMBER})\s*(%?)")
_PERCENTILE = re.compile(r"[pP]([0-9]{2}(?:\.[0-9]+)?)")
_TOKEN_COUNT = rf"\s*([0-9]{{1,3}}(?:[,_ ][0-9]{{3}})+|{NUMBER}(?:[eE]\+?[0-9]{{1,2}})?)\s*([kKmM]?)\s*(?:tokens)?\s*"
_TOKEN_MULTIPLIERS = {"": 1, "k": 1000, "m": 1_000_000}
_BYTE_SIZE = re.compile(rf"\s*{NUMBER}\s*([kmgt]i?b|[kmgt]i|[gt])\s*", re.IGNORECASE)
PERCENT_POINTS = "percent points"
"""Marks an integer type whose values may be written with `%`."""


def any_case(word: str) -> str:
    """Return a pattern that matches the word in any case. JSON Schema patterns have no flag for that."""
    return "".join(f"[{letter.lower()}{letter.upper()}]" if letter.isalpha() else letter for letter in word)


_UNIT_PATTERN = "|".join(name if name == "m" else any_case(name) for name in UNIT_SECONDS)
DURATION_PATTERN = rf"^\s*(0|({NUMBER}\s*({_UNIT_PATTERN})\s*)+)$"
RATIO_PATTERN = rf"^\s*{NUMBER}\s*%?\s*$"


def duration_seconds(text: object, *, needs_unit: bool = True) -> float:
    """Parse a setting's duration, of at most a year, into seconds. May raise `ValueError`."""
    if isinstance(text, bool) or not isinstance(text, str | int | float):
        raise ValueError("a duration is text such as 500ms, 15s, 2m or 1h")
    written = text if isinstance(text, str) else f"{text:.15g}"
    seconds = parse_duration(written, needs_unit=needs_unit)
    if seconds > _MAX_DURATION_SECONDS:
        raise ValueError(f"{quote_truncated(written)} is longer than a year")
    return seconds


def at_least(min_seconds: float) -> Callable[[float], float]:
    """Build a validator that rejects durations shorter than the given number of seconds."""

    def check(seconds: float) -> float:
        """Return the duration, or raise `ValueError` if it is below the minimum."""
        if seconds < min_seconds:
            raise ValueError(f"must be at least {duration_text(min_seconds)}")
        return seconds

    return check


def at_most(max_seconds: float) -> Callable[[float], float]:
    """Build a validator that rejects durations longer than the given number of seconds."""

    def check(seconds: float) -> float:
        """Return the duration, or raise `ValueError` if it is above the maximum."""
        if seconds > max_seconds:
            raise ValueError(f"must be at most {duration_text(max_seconds)}")
        return seconds

    return check


def duration_text(seconds: float) -> str:
    """Format seconds as a policy duration: 0.5 gives `500ms`, and 60 gives `60s`."""
    return f"{seconds:.15g}s" if seconds >= 1 or seconds == 0 else f"{seconds * 1000:.15g}ms"


def percent(value: object) -> object:
    """Convert text such as `99%`, `99 %`, `.99` or `"0.99"` to a number, and return anything else unchanged."""
    match = _RATIO.fullmatch(value.strip()) if isinstance(value, str) else None
    if match is None:
        return value
    return float(match[1]) / 100.0 if match[2] else float(match[1])


def quantile(value: object) -> object:
    """Convert a percentile such as `p95`, or any text that `percent` accepts, to a number."""
    match = _PERCENTILE.fullmatch(value.strip()) if isinstance(value, str) else None
    return float(match[1]) / 100.0 if match else percent(value)


def ratio(value: object) -> float:
    """Parse a ratio between 0 and 1 from a percentage such as `1%` or a number such as `0.01`.

    Raises:
        ValueError: the value is neither, or is out of range.
    """
    number = percent(value)
    if not isinstance(number, int | float) or isinstance(number, bool):
        raise ValueError("a ratio is a percentage such as 1% or a number between 0 and 1")
    if not 0.0 <= number <= 1.0:
        hint = f"; write {value}% if percent is meant" if "%" not in str(value) and 1 < number <= 100 else ""
        raise ValueError(f"a ratio lies between 0 and 1 (0% and 100%), not at {quote_truncated(str(value))}{hint}")
    return float(number)


def token_count(value: object) -> int:
    """Parse a number of tokens such as `2000000`, `2,000,000`, `2e6`, `2M` or `500k`.

    Raises:
        ValueError: it is a size in bytes, is no whole number, or is out of range.
    """
    text = str(value)
    if _BYTE_SIZE.fullmatch(text):
        fix = "divide it by the KV cache's bytes per token, and write a value such as 2M"
        raise ValueError(f"{quote_truncated(text)} is a size in bytes, not a number of tokens; {fix}")
    match = re.fullmatch(_TOKEN_COUNT, text)
    if match is None:
        raise ValueError(f"invalid number of tokens {quote_truncated(text)}; expected a value such as 500k or 2M")
    tokens = Decimal(re.sub(r"[,_ ]", "", match[1])) * _TOKEN_MULTIPLIERS[match[2].lower()]
    if tokens > MAX_OFFLOADED_CACHE_TOKENS:
        raise ValueError(f"must be at most {MAX_OFFLOADED_CACHE_TOKENS:,} tokens; is it a size in bytes?")
    if tokens != int(tokens):
        raise ValueError(f"{quote_truncated(text)} is not a whole number of tokens; write a value such as 500k or 1.5M")
    return int(tokens)


TokenCount = Annotated[
    int,
    BeforeValidator(token_count),
    WithJsonSchema(
        {
            "anyOf": [
                {"type": "integer", "minimum": 0, "maximum": MAX_OFFLOADED_CACHE_TOKENS},
                {"type": "string", "pattern": f"^{_TOKEN_COUNT}$"},
            ],
            "examples": ["500k", "2M"],
        }
    ),
]
"""A number of tokens, which may be written with k or M."""

Duration = Annotated[
    float,
    BeforeValidator(duration_seconds, json_schema_input_type=str),
    WithJsonSchema({"type": "string", "pattern": DURATION_PATTERN, "examples": ["500ms", "15s", "2m"]}),
]
"""Seconds, written with a unit."""

Interval = Annotated[Duration, AfterValidator(at_least(1.0))]
"""A duration of a second or more."""

Ratio = Annotated[
    float,
    BeforeValidator(ratio),
    WithJsonSchema(
        {
            "anyOf": [{"type": "number", "minimum": 0, "maximum": 1}, {"type": "string", "pattern": RATIO_PATTERN}],
            "examples": ["1%", 0.01],
        }
    ),
]
"""0..1, written as a percentage or a number."""
