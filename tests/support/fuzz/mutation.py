"""Generate edge-case JSON values, and mutate JSON documents with them."""

from random import Random
from typing import Any

TEXTS = (
    *("", " ", "0", "-1", "true", "null", "NaN", "+Inf", "-Inf", "1e308", "1e999", "-1e308", "5e-324", "9" * 5000),
    *("\x00", "\x1b[31m", "a\nb", 'a"b\\', "\u202e", "\ud800", "é" * 600, "{pod_ip}", "$selector", "%s"),
    "evil.example:80",
    *("2026-13-40T00:00:00Z", "0001-01-01T00:00:00+14:00", "9999-12-31T23:59:59-14:00", "2026-01-01T00:00:00"),
)  # fmt: skip
NUMBERS = (0, 1, -1, 2, 1000, 1 << 31, 1 << 53, 1 << 63, -(1 << 63), 10**400, 0.5, -0.0, 1e-300, 1e308)
DEEP: list[Any] = []
for _ in range(300):
    DEEP = [DEEP]
OTHERS: tuple[Any, ...] = (None, True, False, [], {}, [None], [[]], {"a": None}, {"": {}}, DEEP)


def edge_case_value(rng: Random) -> Any:
    """Return a random edge-case JSON value."""
    return rng.choice(rng.choice((TEXTS, NUMBERS, OTHERS)))


def mutate(rng: Random, value: Any) -> Any:
    """Return a copy of a JSON value with one node replaced by an edge case, removed or duplicated."""
    if isinstance(value, dict) and value and rng.random() < 0.9:
        name = rng.choice(list(value))
        copy = dict(value)
        if rng.random() < 0.1:
            del copy[name]
        else:
            copy[name] = mutate(rng, value[name])
        return copy
    if isinstance(value, list) and value and rng.random() < 0.9:
        place = rng.randrange(len(value))
        if rng.random() < 0.1:
            return [*value, value[place]]
        return [*value[:place], mutate(rng, value[place]), *value[place + 1 :]]
    return edge_case_value(rng)
