"""One reconciliation of the HPA controller, as a pure function.

Follows `reconcileAutoscaler` in `horizontal.go` of Kubernetes 1.36. A replica count outside the bounds is corrected at
once, bypassing metrics, tolerance, stabilization and rate limits. Writing the bounds therefore scales directly.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from trimtab_controller.hpa_model.behavior import Behavior, Event, History, normalize_recommendation
from trimtab_controller.hpa_model.replica_calculator import (
    AverageValue,
    Failed,
    Metric,
    Pod,
    Read,
    Replicas,
    Timing,
    Tolerance,
    Value,
    combine,
    propose,
)


@dataclass(frozen=True, slots=True)
class Hpa:
    """The spec of an HPA."""

    metrics: tuple[Metric, ...]
    min_replicas: int = 1
    max_replicas: int = 10
    behavior: Behavior | None = None


@dataclass(frozen=True, slots=True)
class Controller:
    """The controller's flags and feature gates.

    Args:
        scale_to_zero: the gate HPAScaleToZero, off by default before 1.37.
    """

    timing: Timing = field(default_factory=Timing)
    tolerance: float = 0.1
    scale_to_zero: bool = False


@dataclass(frozen=True, slots=True)
class SyncInputs:
    """The inputs of one sync: the scale target's replicas, its pods, and one reading per metric."""

    replicas: Replicas
    pods: tuple[Pod, ...]
    reads: tuple[Read, ...]


@dataclass(frozen=True, slots=True)
class SyncResult:
    """The outcome of one sync.

    Args:
        desired: the target's `spec.replicas` afterwards.
        rescaled: whether it changed.
        bypassed: whether the bounds alone decided, bypassing tolerance, stabilization and rate limits.
        active: the reason of the ScalingActive condition.
        able: the reason of the AbleToScale condition.
        limited: the reason of the ScalingLimited condition; empty if this sync leaves it unchanged.
        is_limited: the status of the ScalingLimited condition.
    """

    desired: int
    rescaled: bool
    bypassed: bool = False
    active: str = ""
    able: str = ""
    limited: str = ""
    is_limited: bool = False
    error: str = ""


def sync(
    hpa: Hpa, seen: SyncInputs, history: History, *, at: float, controller: Controller | None = None
) -> tuple[SyncResult, History]:
    """Simulate one HPA reconciliation at time `at`; return its result and the history to pass to the next one."""
    config = controller or Controller()
    current = seen.replicas.spec
    if not history.recommendations:
        history = replace(history, recommendations=(Event(at, current),))
    if current == 0 and not _can_scale_from_zero(hpa, history, config):
        return SyncResult(0, rescaled=False, active="ScalingDisabled"), history
    if current > 0 and not hpa.min_replicas <= current <= hpa.max_replicas:
        # The controller checks maxReplicas first.
        desired = hpa.max_replicas if current > hpa.max_replicas else hpa.min_replicas
        result = SyncResult(desired, rescaled=True, bypassed=True, able="SucceededRescale")
        return result, history.rescaled(hpa.behavior, current, desired, at)
    recommended = recommend(hpa, seen, at=at, controller=config)
    if isinstance(recommended, Failed):
        return SyncResult(current, rescaled=False, active="Failed", error=recommended.reason), history
    normalized = normalize_recommendation(
        hpa.behavior,
        history,
        max(recommended, 0),
        current,
        (hpa.min_replicas, hpa.max_replicas),
        at=at,
        down_window_seconds=config.timing.downscale_stabilization,
    )
    desired = normalized.replicas
    history = normalized.history
    if current == 0:
        desired = max(desired, hpa.min_replicas)
    rescaled = desired != current
    result = SyncResult(
        desired,
        rescaled=rescaled,
        active="ValidMetricFound",
        able="SucceededRescale" if rescaled else normalized.able,
        limited=normalized.limited,
        is_limited=normalized.is_limited,
    )
    return result, history.rescaled(hpa.behavior, current, desired, at) if rescaled else history


def recommend(hpa: Hpa, seen: SyncInputs, *, at: float, controller: Controller | None = None) -> int | Failed:
    """Return the replica count that the HPA's metrics call for, before stabilization, rate limits and bounds."""
    config = controller or Controller()
    if len(seen.reads) != len(hpa.metrics):
        raise ValueError(f"{len(seen.reads)} readings for {len(hpa.metrics)} metrics")
    tolerance = _tolerance(hpa, config)
    proposals: Sequence[int | Failed] = [
        propose(metric, read, seen.pods, seen.replicas, at=at, tolerance=tolerance, timing=config.timing)
        for metric, read in zip(hpa.metrics, seen.reads, strict=True)
    ]
    return combine(proposals, seen.replicas.spec)


def _can_scale_from_zero(hpa: Hpa, history: History, config: Controller) -> bool:
    """Return whether the HPA may scale up from zero replicas, which requires that it scaled to zero itself."""
    if not config.scale_to_zero or not history.scaled_to_zero:
        return False
    return hpa.min_replicas > 0 or any(isinstance(m, Value | AverageValue) for m in hpa.metrics)


def _tolerance(hpa: Hpa, config: Controller) -> Tolerance:
    """Return the HPA's scale-down and scale-up tolerances, defaulting to the controller's."""
    down = up = config.tolerance
    if hpa.behavior is not None:
        down = down if hpa.behavior.down.tolerance is None else hpa.behavior.down.tolerance
        up = up if hpa.behavior.up.tolerance is None else hpa.behavior.up.tolerance
    return Tolerance(down, up)
