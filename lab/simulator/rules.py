"""The gateway's rules for plain servers, and how `--without` turns each of them off."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import NamedTuple
from unittest.mock import patch

from lab.simulator.scenes import Scene


class Rule(NamedTuple):
    """The replacements that turn a rule off, by dotted name, and a test for the scenes in which it can act."""

    replacements: Mapping[str, object]
    can_act: Callable[[Scene], bool]


def _with_any(*traits: str) -> Callable[[Scene], bool]:
    """Select the scenes that have one of these features or kinds of server."""
    return lambda scene: not {scene.kind, *scene.features}.isdisjoint(traits)


def _has_choice(scene: Scene) -> bool:
    return scene.servers > 1 and scene.kind != "llm"


def _returning(value: object) -> Callable[..., object]:
    return lambda *_, **__: value


RULES = {
    "failing": Rule(
        {"trimtab_gateway.pool.breaker.FAULTS_TO_OPEN": 10**9},
        _with_any("bad_share", "invalid_share", "fail_at", "outage_at", "restart_at", "hang_at", "refuse"),
    ),
    "learned-refusals": Rule(
        {"trimtab_gateway.capacity.learner.Learner.refuses_when_busy": False},
        _with_any("refuse", "restart_at", "has_jobs"),
    ),
    "breaker": Rule(
        {"trimtab_gateway.pool.breaker.Breaker.open": _returning(None)},
        _with_any("fail_at", "hang_at", "slow_at", "patience", "timeout", "longer_at", "warmup"),
    ),
    "kept-slots": Rule(
        {"trimtab_gateway.pool.progress.Progress.remaining_seconds": _returning(0.0)},
        _with_any("hang_at", "patience", "timeout"),
    ),
    "loaded-models": Rule({"trimtab_gateway.pool.pool.Pool.model_of": _returning("")}, _with_any("models")),
    "speeds": Rule({"trimtab_gateway.pool.pool.compare_speeds": _returning(None)}, _has_choice),
    "wait-for-faster": Rule(
        {"trimtab_gateway.admission.room_finder.RoomFinder.has_sooner_finish": _returning(False)}, _has_choice
    ),
    "implausibly-fast": Rule(
        {"trimtab.balancer.selector.implausibly_fast": _returning(())},
        _with_any(
            "cached_share", "has_polls", "invalid_share", "second_route_cost", "refuse", "warmup", "longer_at", "task"
        ),
    ),
    "quick-get": Rule(
        {"trimtab_gateway.request.route_history.RouteHistories.is_poll": _returning(False)},
        _with_any("uses_get", "has_polls"),
    ),
    "slo-limit": Rule(
        {"trimtab_gateway.engines.predictions.Predictions._update_limit": _returning(None)}, _with_any("slo")
    ),
    "task-load": Rule({"trimtab_gateway.engines.tasks.Tasks.count": 0}, _with_any("task")),
}


@contextmanager
def replacing(*tables: Mapping[str, object]) -> Iterator[None]:
    """Replace attributes by their dotted names. Raise `AttributeError` if one no longer exists."""
    with ExitStack() as stack:
        for table in tables:
            for name, value in table.items():
                stack.enter_context(patch(name, value))
        yield
