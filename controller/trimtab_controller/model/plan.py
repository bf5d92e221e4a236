"""What will change, from what, to what, and why. `plan`, `--dry-run`, the journal and Events print this object."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from dataclasses import field as field_
from enum import StrEnum
from typing import Any, Protocol

from trimtab_controller.model.reason import Code, Reason, plain
from trimtab_controller.model.replicas_state import SleepRecord
from trimtab_controller.model.snapshot import HpaSpec

_NO_REASON = Code.NotReady()


class Actuator(StrEnum):
    """What carries out a part of a plan, as in `Outcome.actuator`."""

    PUBLISH = "publish"
    HPA = "hpa"


class EndpointState(StrEnum):
    """What clients are told of an endpoint."""

    SERVING = "serving"
    WARMING = "warming"
    STALE = "stale"
    EJECTED = "ejected"


@dataclass(frozen=True, slots=True)
class RankedEndpoint:
    """One row of the ranking. Seconds and ratios; None where nothing is known. Weights of one ranking sum to 1."""

    endpoint: str
    instance: str
    rank: int
    weight: float
    state: EndpointState
    age: float | None = None
    latency: float | None = None
    cpu: float | None = None
    memory: float | None = None
    why: Reason = _NO_REASON


@dataclass(frozen=True, slots=True)
class Overload:
    """Demand lasts and every actuator is at its end.

    Args:
        retry_after_seconds: how long what waits now takes to be served; None when not known.
    """

    reason: Reason
    retry_after_seconds: float | None


@dataclass(frozen=True, slots=True)
class Publish:
    """One atomic publish to Redis: ranking, weights and limit change together or not at all.

    `limit` None means that the policy has no `concurrency` section, or that nothing is known to set it from.
    `endpoints` None means that the policy has no `routing` section, or that the last ranking must stand.
    `limit_carried`: the limit that stands is told to readers of the ranking and lives on, and is not written. A 0 does not even live on.
    `default_limit` is what the queue named `queue` goes back to when the limit has expired.
    `overload` is told to producers; None when something can still be done.
    """

    endpoints: tuple[RankedEndpoint, ...] | None
    limit: int | None
    panic: bool
    valid_for_seconds: float
    limit_carried: bool = False
    default_limit: int | None = None
    queue: str | None = None
    overload: Overload | None = None
    asleep: bool = False
    """Whether clients are told that a server comes for who waits; the ranking is empty then."""
    wake_seconds: float | None = None
    utilisation: float | None = None
    """How full the instances are on average; None when they do not tell."""


@dataclass(frozen=True, slots=True)
class HpaWrite:
    """One write of an HPA: create when `before` is None, else from `before` to `after`.

    Args:
        overrides_holder: the write raises bounds that are below the need, so it is made even if another manager holds them.
    """

    namespace: str
    name: str
    before: HpaSpec | None
    after: HpaSpec
    reason: str
    overrides_holder: bool = False


@dataclass(frozen=True, slots=True)
class BoundsGuard:
    """The bounds to restore if another manager lowers them too far.

    Args:
        min_replicas: the value to restore when minReplicas falls below `required_min`.
        max_replicas: the value to restore when maxReplicas falls below `required_max`.
    """

    min_replicas: int
    required_min: int
    max_replicas: int
    required_max: int


@dataclass(frozen=True, slots=True)
class ScaleWrite:
    """One write of a workload's replicas: to sleep, or to wake. The mark on its HPA goes with it.

    Args:
        hpa: the name of the HPA that scales it.
        before: what was seen; where it is the same as `after`, only the mark is out of date.
        record: the sleep that this write begins or ends; None to take it from the HPA.
        is_undone: whether someone reverted the sleep at once, which deserves a warning.
    """

    namespace: str
    hpa: str
    before: int
    after: int
    reason: str
    record: SleepRecord | None = None
    is_undone: bool = False


@dataclass(frozen=True, slots=True)
class Change:
    """One number that changes: `limit: 40 -> 28, p95 0.9 s is over the SLO 0.5 s`. Values are None when there is none."""

    field: str
    before: float | str | None
    after: float | str | None
    reason: Reason
    asked: int | None = field_(default=None, compare=False)
    """What the rules asked for, before bounds and rails; None for what is not a whole number."""
    actuator: Actuator = field_(default=Actuator.PUBLISH, compare=False)


@dataclass(frozen=True, slots=True)
class Hold:
    """One actuator that stays where it is though something asked it to move, and why."""

    field: str
    reason: Reason
    asked: int | None = field_(default=None, compare=False)
    """What was asked for; None for what is not a whole number."""
    actuator: Actuator = field_(default=Actuator.PUBLISH, compare=False)


@dataclass(frozen=True, slots=True)
class ServiceLevel:
    """The fleet's service level at one instant.

    Args:
        latency: seconds at the SLO's quantile, weighted by rate over the instances with a fresh sample; None when idle.
        errors: the error ratio, likewise.
        slow: the response time breaks the SLO; None when it does not or is not known.
        failing: likewise for errors.
        missing: what is not known of the fleet now, in words: it forbids lowering a number. Empty when the view is whole and fresh.
    """

    latency: float | None
    errors: float | None
    slow: Reason | None
    failing: Reason | None
    missing: tuple[str, ...]


class Measured(Protocol):
    """What the fresh samples of one instance say; None where there is none."""

    errors: float | None
    utilisation: float | None
    in_flight: float | None


@dataclass(frozen=True, slots=True)
class Breakdown:
    """The way from capacities to weights, by instance. Columns: a large fleet's tick makes no row that is not read.

    Args:
        measured: what this tick's samples say.
        capacity: requests/s after the penalty for errors.
        slow_start: factor of those that have just begun to serve.
        aims: capacity × memory factor × slow-start factor.
        by_capacity: the same as shares of 1.
        by_backlog: those shares with the backlogs spread; the target.
        floor, most: the least and the largest weight that an instance may get.
        before, weight: what stood, and what is published.
    """

    measured: Mapping[str, Measured]
    capacity: Mapping[str, float]
    slow_start: Mapping[str, float]
    aims: Mapping[str, float]
    by_capacity: Mapping[str, float]
    by_backlog: Mapping[str, float]
    floor: float
    most: float
    before: Mapping[str, float]
    weight: Mapping[str, float]

    def of(self, name: str) -> dict[str, float | None]:
        """One instance's row, in the order in which things happen. None where a step does not apply."""
        if name not in self.capacity:
            return {"before": self.before.get(name), "weight": self.weight.get(name, 0.0)}
        m, capacity, ramp = self.measured.get(name), self.capacity[name], self.slow_start.get(name, 1.0)
        errors = None if m is None else m.errors
        full = None if m is None else m.utilisation
        errors_factor = None if errors is None or not full else (1.0 - errors) * full / (full + errors)
        unreduced = capacity * ramp
        return {
            "capacity": capacity,
            "errors": errors,
            "errors_factor": errors_factor,
            "memory_factor": self.aims[name] / unreduced if unreduced > 0.0 else None,
            "slow_start_factor": self.slow_start.get(name),
            "share_by_capacity": self.by_capacity.get(name),
            "in_flight": None if m is None else m.in_flight,
            "share_by_backlog": self.by_backlog.get(name),
            "floor": self.floor,
            "most": self.most,
            "before": self.before.get(name),
            "weight": self.weight.get(name, 0.0),
        }


@dataclass(frozen=True, slots=True)
class Plan:
    """What one tick wants to do for one policy.

    Args:
        changes: every number that changes, each with its reason, after the rails.
        holds: every actuator that is held, with the reason.
        overload: that nothing is left to do for the demand that lasts; None when something is.
        hpa_seen: the mark of the HPA that stands, to be remembered; None when it is known already.
    """

    policy: str
    at: float
    publish: Publish | None = None
    hpa: HpaWrite | None = None
    changes: tuple[Change, ...] = ()
    holds: tuple[Hold, ...] = ()
    breakdown: Breakdown | None = None
    """What made each weight; None when none are decided."""
    overload: Overload | None = None
    hpa_seen: str | None = None
    hpa_name: str = ""
    """The HPA that the policy steers, or would create; empty without `scaling`."""
    desired_replicas: int | None = None
    """What schedules and demand need now, inside the policy's range; None when demand is not known, or not whole."""
    level: ServiceLevel | None = None
    """How well the service does."""
    scale: ScaleWrite | None = None
    guard: BoundsGuard | None = None
    """What to protect until the next tick; None while Trimtab does not steer the HPA."""

    def as_dict(self) -> dict[str, Any]:
        """Plain JSON types, for `-o json` and golden tests; without the internal breakdown and guard."""
        shown: dict[str, Any] = plain(replace(self, breakdown=None))
        del shown["breakdown"], shown["guard"]
        return shown

    def sentence(self, *, applied: bool = True) -> str:
        """The plan in one line, for the log; `applied` False: nothing of it was written."""
        would = "" if applied else "would change "
        parts = [f"{would}{c.field} {_show(c.before)} -> {_show(c.after)} ({c.reason})" for c in self.changes]
        parts += [f"held {h.field} ({h.reason})" for h in self.holds]
        parts += [] if self.overload is None else [f"overloaded ({self.overload.reason})"]
        return "; ".join(parts) or "no change"


def _show(value: float | str | None) -> str:
    if value is None:
        return "none"
    return f"{value:.3g}" if isinstance(value, float) else str(value)
