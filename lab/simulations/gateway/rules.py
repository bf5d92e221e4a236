"""The gateway's rules for plain servers, and how `--without` turns each of them off."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from math import inf
from typing import NamedTuple
from unittest.mock import patch

from lab.simulations.gateway.scenes import Scene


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


def _choosing_with(*traits: str) -> Callable[[Scene], bool]:
    """Select those of them that have several plain servers."""
    return lambda scene: _has_choice(scene) and _with_any(*traits)(scene)


_HAS_ERRORS = _choosing_with("bad_share", "fail_at", "outage_at")
RULES = {
    "breaker-errors": Rule({"trimtab_gateway.pool.breaker.FAULTS_TO_OPEN": inf}, _HAS_ERRORS),
    "breaker-hangs": Rule(
        {"trimtab_gateway.pool.progress.STALL_PROBABILITY": 0.0, "trimtab_gateway.pool.progress.OVERDUE_FACTOR": inf},
        _choosing_with("hang_at", "patience", "timeout"),
    ),
    "recent-failures": Rule({"trimtab_gateway.pool.health.REPEATED_FAILURES": inf}, _HAS_ERRORS),
    "turns": Rule({"trimtab_gateway.pool.pool.Pool.take_turn": _returning(None)}, _has_choice),
    "speeds": Rule({"trimtab_gateway.engines.predictions.TOLERATED_SLOWDOWN": inf}, _has_choice),
    "sizes": Rule({"trimtab_gateway.engines.request_sizes.STANDARD_ERRORS": inf}, _choosing_with("size_sigma")),
    "silence": Rule({"trimtab_gateway.engines.predictions.OVERDUE_WEIGHT": 0.0}, _has_choice),
    "implausibly-fast": Rule({"trimtab.balancer.selector.implausibly_fast": _returning(())}, _has_choice),
    "learned-refusals": Rule(
        {"trimtab_gateway.capacity.learner.Learner.refuses_when_busy": False}, _with_any("refuse", "restart_at")
    ),
    "kept-slots": Rule(
        {"trimtab_gateway.pool.progress.Progress.remaining_seconds": _returning(0.0)}, _with_any("patience", "timeout")
    ),
    "loaded-models": Rule({"trimtab_gateway.pool.pool.Pool.model_of": _returning("")}, _with_any("models")),
    "quick-get": Rule(
        {"trimtab_gateway.request.route_history.RouteHistories.is_poll": _returning(False)},
        _with_any("uses_get", "has_polls"),
    ),
    "minor-routes": Rule(
        {"trimtab_gateway.request.route_history.RouteHistories.is_minor": _returning(False)},
        _with_any("second_route_cost", "has_polls"),
    ),
    "slo-limit": Rule(
        {"trimtab_gateway.engines.predictions.Predictions._update_limit": _returning(None)}, _with_any("slo")
    ),
    "upload-wait": Rule({"trimtab_gateway.stages.upload.MAX_WAIT_SECONDS": 0.0}, _with_any("slow_upload_share")),
    "download-release": Rule(
        {"trimtab_gateway.stages.routing.RoutedRequest._detect_end_of_work": _returning(None)},
        _with_any("slow_download_share"),
    ),
    "task-load": Rule({"trimtab_gateway.engines.tasks.Tasks.count": 0}, _choosing_with("task")),
    "job-window": Rule(
        {"trimtab_gateway.capacity.learner.Learner.backlog_window": _returning(1)}, _with_any("has_jobs")
    ),
}


@contextmanager
def replacing(*tables: Mapping[str, object]) -> Iterator[None]:
    """Replace attributes by their dotted names. Raise `AttributeError` if one no longer exists."""
    with ExitStack() as stack:
        for table in tables:
            for name, value in table.items():
                stack.enter_context(patch(name, value))
        yield
