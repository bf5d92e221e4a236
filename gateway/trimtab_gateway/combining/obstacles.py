"""Says why waiting requests go alone, without any of their values. Times are monotonic."""

from collections.abc import Iterable
from dataclasses import dataclass
from itertools import islice

from pydantic_core import from_json

from trimtab_gateway.combining.headers import name_of
from trimtab_gateway.combining.part import Kind

MIN_REQUESTS = 10
"""An obstacle is reported once it has affected this many requests. Any mixed traffic has a few that go alone."""
MEMORY_SECONDS = 300.0
"""How long it is reported after its last request. Less hides it from someone who looks after a load test."""
MAX_OBSTACLES = 8
"""Bounds the memory and the log, since clients choose the names of headers and fields."""
COMPARED_REQUESTS = 8
"""The waiting requests among which the most similar one is sought."""
MAX_NAME_CHARACTERS = 40

NOT_WORTHWHILE = "a longer call would save their server no time, or exceed a limit or the SLO"


@dataclass(slots=True)
class _Obstacle:
    requests: int
    seen_at: float


class Obstacles:
    """The recent reasons for which one service's requests went alone while others waited."""

    def __init__(self) -> None:
        self._obstacles: dict[str, _Obstacle] = {}

    def record(self, reason: str, now: float) -> bool:
        """Count a request, and return whether its reason has just become worth a report."""
        if reason not in self._obstacles:
            self._obstacles = {text: each for text, each in self._obstacles.items() if _is_recent(each, now)}
            if len(self._obstacles) >= MAX_OBSTACLES:
                del self._obstacles[min(self._obstacles, key=lambda text: self._obstacles[text].requests)]
        obstacle = self._obstacles.setdefault(reason, _Obstacle(0, now))
        obstacle.requests += 1
        obstacle.seen_at = now
        return obstacle.requests == MIN_REQUESTS

    def list_reasons(self, now: float) -> list[str]:
        """Return those that are worth a report."""
        obstacles = self._obstacles.items()
        return [text for text, each in obstacles if each.requests >= MIN_REQUESTS and _is_recent(each, now)]


def explain_separation(kind: Kind, waiting: Iterable[Kind]) -> str:
    """Return what keeps a request from the most similar waiting one; empty if none waits."""
    others = list(islice(waiting, COMPARED_REQUESTS))
    if not others:
        return ""
    other = min(others, key=lambda each: sum(mine != theirs for mine, theirs in zip(kind, each, strict=True)))
    return NOT_WORTHWHILE if other == kind else _explain_difference(kind, other)


def _explain_difference(kind: Kind, other: Kind) -> str:
    if (other.target, other.rule) != (kind.target, kind.rule):
        return "their paths, queries or forms of input differ"
    if other.caller != kind.caller:
        return "their tenants, keys or priorities differ"
    if other.header_lines != kind.header_lines:
        name = min(map(name_of, set(kind.header_lines) ^ set(other.header_lines)), default="")
        return f"their header {name[:MAX_NAME_CHARACTERS]!r} differs" if name else "their repeated headers differ"
    if other.parameters != kind.parameters:
        return _explain_parameters(kind.parameters, other.parameters)
    return "their inputs differ in columns or types"


def _explain_parameters(first: bytes, second: bytes) -> str:
    mine = from_json(first)
    theirs = from_json(second)
    names = [name for name in mine | theirs if (name in mine, mine.get(name)) != (name in theirs, theirs.get(name))]
    return f"their field {names[0][:MAX_NAME_CHARACTERS]!r} differs" if names else "the order of their fields differs"


def _is_recent(obstacle: _Obstacle, now: float) -> bool:
    return now - obstacle.seen_at < MEMORY_SECONDS
