"""Keep an HPA with `minReplicas: 0` from stopping a service that is in use.

Such an HPA's metric may read 0 while work still runs, as the length of a queue does. Where the policy has neither a
floor nor `idleAfter`, Trimtab therefore holds the minimum at 1 during use, and resets it once the service is idle.
"""

from dataclasses import replace

from trimtab_common.policy.scaling_section import Scaling
from trimtab_controller.decide.replicas.plan import usage
from trimtab_controller.decide.replicas.plan.bounds import ScalingSignals
from trimtab_controller.decide.replicas.size.floor import Floor, highest_floor
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.reason import Code
from trimtab_controller.model.sleep_state import IdleState
from trimtab_controller.model.snapshot import known

IDLE_SECONDS = 300.0
"""How long a service must be idle before its minimum returns to 0. A longer time keeps an idle replica for longer.
A shorter one exposes more tasks to the tick that it takes to raise the minimum again."""


def track_idle_time(view: ServiceView, before: IdleState | None) -> IdleState | None:
    """Extend the idle period by this tick; None if work runs, or might run unseen, or the HPA has no native zero."""
    if view.hpa is None or not view.hpa.has_native_zero or view.scale is None or not view.scale.spec_replicas:
        return None
    backlog = known(view.service.backlog)
    is_blind = bool(view.level.missing or (backlog is not None and backlog.why_running_unknown))
    if is_blind or usage.evidence_of_use(view) is not None:
        return None
    return IdleState(before.since if before is not None and view.watched else view.now, view.now)


def with_floor_for_use(
    view: ServiceView, rules: Scaling, idle: IdleState | None, signals: ScalingSignals
) -> ScalingSignals:
    """Return the signals with a floor of one replica while the service is in use, and without one once it is idle.

    Args:
        idle: the idle period as of the previous tick.
    """
    hpa = view.hpa
    if hpa is None or not hpa.has_native_zero or rules.min.floor > 0:
        return signals
    reason = usage.evidence_of_use(view)
    idle = track_idle_time(view, idle)
    idle_seconds = 0.0 if idle is None else view.now - idle.since
    if reason is None and hpa.spec.min_replicas > 0 and idle_seconds < IDLE_SECONDS:
        reason = Code.Unused(seconds=idle_seconds)
    if reason is not None:
        return replace(signals, floor=highest_floor((signals.floor, Floor(1, reason))))
    if max(signals.floor_replicas, signals.stabilized_replicas) > 1:  # as for a forecast, or a recent peak
        return signals
    # The sizing methods keep one replica even without load.
    return replace(signals, floor=None, stabilized_replicas=0, min_replicas_for_load=0)
