"""An HPA's `behavior` applied to a recommendation: stabilization, then rate limits, then bounds.

Follows `horizontal.go` of Kubernetes 1.36. Without `behavior`, only scale-down is stabilized, and a scale-up is limited
to twice the replicas or four, whichever is larger.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from math import ceil
from typing import Any, Literal

from trimtab_common.kubernetes.quantity import parse_quantity
from trimtab_controller.hpa_model.replica_calculator import Tolerance

SCALE_UP_LIMIT_FACTOR = 2
SCALE_UP_LIMIT_MINIMUM = 4


class Select(StrEnum):
    """An HPA's `selectPolicy`: use the rate policy that allows the largest or smallest change, or allow none."""

    MAX = "Max"
    MIN = "Min"
    DISABLED = "Disabled"


@dataclass(frozen=True, slots=True)
class RatePolicy:
    """A scaling rate limit: at most `value` pods, or percent of the replicas, per `period_seconds`."""

    kind: Literal["Pods", "Percent"]
    value: int
    period_seconds: float


@dataclass(frozen=True, slots=True)
class Direction:
    """The `scaleUp` or `scaleDown` rules. A `window_seconds` of None means the controller's default."""

    policies: tuple[RatePolicy, ...]
    window_seconds: float | None = None
    select: Select = Select.MAX
    tolerance: float | None = None


DEFAULT_UP = Direction((RatePolicy("Pods", 4, 15.0), RatePolicy("Percent", 100, 15.0)), window_seconds=0.0)
DEFAULT_DOWN = Direction((RatePolicy("Percent", 100, 15.0),))


@dataclass(frozen=True, slots=True)
class Behavior:
    """An HPA's `spec.behavior`, with the API server's defaults."""

    up: Direction = DEFAULT_UP
    down: Direction = DEFAULT_DOWN


@dataclass(frozen=True, slots=True)
class Event:
    """A timestamped replica count: a recommendation, or the size of a scale-up or scale-down."""

    at: float
    replicas: int


@dataclass(frozen=True, slots=True)
class History:
    """The HPA controller's in-memory record of one HPA's recent recommendations and scaling events."""

    recommendations: tuple[Event, ...] = ()
    added: tuple[Event, ...] = ()
    removed: tuple[Event, ...] = ()
    scaled_to_zero: bool = False

    def rescaled(self, behavior: Behavior | None, before: int, after: int, at: float) -> History:
        """Return the history with a change of replicas recorded. Scaling events are kept only if `behavior` is set."""
        zero = self if self.scaled_to_zero is (after == 0) else replace(self, scaled_to_zero=after == 0)
        if behavior is None or before == after:
            return zero
        event = Event(at, abs(after - before))
        if after > before:
            return replace(zero, added=(*_recent_events(self.added, _longest_period_seconds(behavior.up), at), event))
        return replace(zero, removed=(*_recent_events(self.removed, _longest_period_seconds(behavior.down), at), event))


@dataclass(frozen=True, slots=True)
class NormalizedRecommendation:
    """A recommendation after stabilization and limits, with the reasons for the HPA's status conditions."""

    replicas: int
    able: str
    limited: str
    is_limited: bool
    history: History = field(default_factory=History)


def normalize_recommendation(
    behavior: Behavior | None,
    history: History,
    desired: int,
    current: int,
    bounds: tuple[int, int],
    *,
    at: float,
    down_window_seconds: float,
) -> NormalizedRecommendation:
    """Apply stabilization, rate limits and bounds to a recommended replica count, and record it in the history."""
    if behavior is None:
        return _normalize_without_behavior(history, desired, current, bounds, at=at, window_seconds=down_window_seconds)
    up = behavior.up.window_seconds or 0.0
    down = down_window_seconds if behavior.down.window_seconds is None else behavior.down.window_seconds
    recent = history.recommendations
    lowest = min([desired, *(e.replicas for e in recent if e.at > at - up)])
    highest = max([desired, *(e.replicas for e in recent if e.at > at - down)])
    stable = min(max(current, lowest), highest)
    able = "ReadyForNewScale" if stable == desired else _stabilization_reason(desired, current)
    kept = tuple(e for e in recent if e.at >= at - max(up, down))
    after, limited = _apply_rate_limits(behavior, history, stable, current, bounds=bounds, at=at)
    updated_history = replace(history, recommendations=(*kept, Event(at, desired)))
    return NormalizedRecommendation(after, able, limited, after != stable, updated_history)


def _normalize_without_behavior(
    history: History, desired: int, current: int, bounds: tuple[int, int], *, at: float, window_seconds: float
) -> NormalizedRecommendation:
    """Apply the default scale-down stabilization, scale-up limit and bounds of an HPA without `behavior`."""
    kept = tuple(e for e in history.recommendations if e.at >= at - window_seconds)
    stable = max([desired, *(e.replicas for e in kept)])
    able = "ReadyForNewScale" if stable == desired else "ScaleDownStabilized"
    updated_history = replace(history, recommendations=(*kept, Event(at, desired)))
    min_replicas, max_replicas = bounds
    fastest = max(SCALE_UP_LIMIT_FACTOR * current, SCALE_UP_LIMIT_MINIMUM)
    after = min_replicas if stable < min_replicas else min(stable, max_replicas, fastest)
    if after > stable:
        limited = "TooFewReplicas"
    elif after < stable:
        limited = "ScaleUpLimit" if max_replicas > fastest else "TooManyReplicas"
    else:
        limited = "DesiredWithinRange"
    return NormalizedRecommendation(after, able, limited, after != stable, updated_history)


def _stabilization_reason(desired: int, current: int) -> str:
    """Return the AbleToScale reason for a recommendation that stabilization held back."""
    return "ScaleUpStabilized" if desired >= current else "ScaleDownStabilized"


def _apply_rate_limits(
    behavior: Behavior, history: History, desired: int, current: int, *, bounds: tuple[int, int], at: float
) -> tuple[int, str]:
    """Clamp a replica count to the behavior's rate limits and the bounds; return it with the ScalingLimited reason."""
    min_replicas, max_replicas = bounds
    if desired > current:
        limit = max(_rate_limit(behavior.up, history, current, at, sign=1), current)
        if desired > min(max_replicas, limit):
            return min(max_replicas, limit), "ScaleUpLimit" if max_replicas > limit else "TooManyReplicas"
    elif desired < current:
        limit = min(_rate_limit(behavior.down, history, current, at, sign=-1), current)
        if desired < max(min_replicas, limit):
            return max(min_replicas, limit), "ScaleDownLimit" if min_replicas < limit else "TooFewReplicas"
    return desired, "DesiredWithinRange"


def _rate_limit(direction: Direction, history: History, current: int, at: float, *, sign: int) -> int:
    """Return the furthest replica count that the rate policies allow now; `sign` is 1 for up and -1 for down."""
    if direction.select is Select.DISABLED:
        return current
    allowed = []
    for policy in direction.policies:
        since = at - policy.period_seconds
        start = (
            current - _replicas_changed_since(history.added, since) + _replicas_changed_since(history.removed, since)
        )
        if policy.kind == "Pods":
            allowed.append(start + sign * policy.value)
        else:
            exact = start * (1 + sign * policy.value / 100)
            # Round away from the current count, or a small fleet could never change.
            allowed.append(ceil(exact) if sign > 0 else int(exact))
    farthest = (direction.select is Select.MAX) == (sign > 0)
    return max(allowed) if farthest else min(allowed)


def _replicas_changed_since(events: Sequence[Event], since: float) -> int:
    """Sum the replica counts of the events after a time."""
    return sum(e.replicas for e in events if e.at > since)


def _longest_period_seconds(direction: Direction) -> float:
    """Return the longest period among a direction's rate policies."""
    return max((p.period_seconds for p in direction.policies), default=0.0)


def _recent_events(events: Sequence[Event], period_seconds: float, at: float) -> tuple[Event, ...]:
    """Return the events within `period_seconds` before `at`."""
    return tuple(e for e in events if e.at >= at - period_seconds)


def parse_behavior(raw: Mapping[str, Any] | None) -> Behavior | None:
    """Parse an HPA's `spec.behavior`, filling in the API server's defaults; None if it is not set."""
    if not raw:
        return None
    return Behavior(
        _parse_direction(raw.get("scaleUp") or {}, DEFAULT_UP),
        _parse_direction(raw.get("scaleDown") or {}, DEFAULT_DOWN),
    )


def parse_tolerance(raw: Mapping[str, Any] | None) -> Tolerance:
    """Parse the tolerances of an HPA's `spec.behavior`, taking Kubernetes' default for one that it omits.

    The other rules are not parsed, because KEDA's CRD accepts values for them that an HPA would reject.
    """
    default = Tolerance()
    down, up = (parse_quantity(((raw or {}).get(key) or {}).get("tolerance")) for key in ("scaleDown", "scaleUp"))
    return Tolerance(default.down if down is None else down, default.up if up is None else up)


def _parse_direction(raw: Mapping[str, Any], defaults: Direction) -> Direction:
    """Parse the `scaleUp` or `scaleDown` part of an HPA's behavior, taking omitted values from `defaults`."""
    rates: Sequence[Mapping[str, Any]] = raw.get("policies") or ()
    window = raw.get("stabilizationWindowSeconds")
    tolerance = parse_quantity(raw.get("tolerance"))
    return Direction(
        tuple(RatePolicy(one["type"], one["value"], one["periodSeconds"]) for one in rates) or defaults.policies,
        defaults.window_seconds if window is None else window,
        Select(raw.get("selectPolicy") or "Max"),
        tolerance,
    )
