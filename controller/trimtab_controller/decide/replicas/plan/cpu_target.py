"""Tune the HPA's CPU target within `cpu.between`, towards the highest utilisation that still meets the SLO.

Only time spent near the target counts as evidence. An hour with latency headroom raises the target by one point, a few
times a day. Five minutes of SLO violations lower it by a day's worth of points, and block raises for a week.
"""

from dataclasses import replace
from math import inf

from trimtab_common.policy.scaling import UNREACHABLE_CPU_PERCENT, CpuTarget
from trimtab_controller.decide.proposal import TargetMove
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.hpa_model.behavior import parse_tolerance
from trimtab_controller.model.hpa_state import CpuTargetState
from trimtab_controller.model.plan import ServiceLevel
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.snapshot import HpaView

FIELD = "cpu target"
DAY_SECONDS = 86400.0
NEAR_TARGET_SHARE = 0.1
"""A utilisation within this share of the target is evidence about it. A narrower band would rarely be hit, and
headroom further below the target does not show that the target is safe."""
HEADROOM_SLO_SHARE = 0.9
"""A latency up to this share of the SLO counts as headroom."""
TOLERATED_TIME_SHARE = 0.05
"""The share of the time that may lack headroom before a raise, or violate the SLO without causing a lowering."""
RAISE_AFTER_SECONDS = 3600.0
"""The headroom that a raise needs. It is long, because a raise removes replicas."""
LOWER_AFTER_SECONDS = 300.0
"""The violations that a lowering needs. It is short, because a lowering adds replicas."""
RAISE_BLOCKED_SECONDS = 7 * DAY_SECONDS
"""How long after a lowering the target is not raised, so that it does not oscillate."""
MAX_TICK_SECONDS = 60.0
"""One tick counts as evidence for at most this long, so that a gap proves nothing."""


def current_cpu_target(view: HpaView | None) -> int | None:
    """Return the HPA's CPU target in percent of the request, or None if it has none."""
    return None if view is None else view.spec.target("cpu")


def why_cpu_target_prevents_combining(view: ServiceView) -> Reason | None:
    """Return a reason if requests are combined, and the policy or the user's own autoscaler has a CPU target."""
    spec = view.policy.spec
    if not spec.combines_requests or spec.scaling is None:
        return None
    percent = None
    if "cpu" in spec.scaling.named_fields:
        percent = None if spec.scaling.cpu is None else spec.scaling.cpu.target
    elif view.hpa is not None and not view.hpa.created:
        percent = current_cpu_target(view.hpa)
    return None if percent in {None, UNREACHABLE_CPU_PERCENT} else Code.CpuTargetPreventsBatches()


def record_cpu_evidence(
    view: ServiceView, level: ServiceLevel, before: CpuTargetState, settle_seconds: float
) -> CpuTargetState:
    """Add this tick to the time with latency headroom or with SLO violations near the current CPU target.

    Nothing counts for `settle_seconds` after the target has changed, because pods are still starting.
    """
    percent = current_cpu_target(view.hpa)
    now = view.now
    if view.hpa is None or percent is None:
        return before
    if before.percent is None:
        return CpuTargetState(percent, now, since=now)
    if percent != before.percent:  # whoever changed it, the evidence was about the old target
        lowered_at = now if percent < before.percent else before.lowered_at
        return CpuTargetState(percent, now, since=before.since, moved_at=now, lowered_at=lowered_at)
    state = replace(before, at=now)
    latency = level.latency
    utilisation = view.hpa.cpu_percent
    is_settling = state.moved_at is not None and now - state.moved_at < settle_seconds
    if is_settling or view.has_batch_load or utilisation is None or latency is None or level.missing:
        return state
    # The HPA lets the utilisation stay as far above the target as its scale-up tolerance allows.
    share_above = max(NEAR_TARGET_SHARE, parse_tolerance(view.hpa.behavior).up)
    if not -NEAR_TARGET_SHARE * percent <= utilisation - percent <= share_above * percent:
        return state
    elapsed = min(now - before.at, MAX_TICK_SECONDS)
    slo_seconds = view.policy.spec.slo.latency
    headroom_change = elapsed if latency <= HEADROOM_SLO_SHARE * slo_seconds else -elapsed / TOLERATED_TIME_SHARE
    violation_change = elapsed if latency > slo_seconds else -elapsed * TOLERATED_TIME_SHARE
    return replace(
        state,
        headroom_seconds=max(state.headroom_seconds + headroom_change, 0.0),
        violation_seconds=max(state.violation_seconds + violation_change, 0.0),
    )


def propose_cpu_target(rules: CpuTarget, state: CpuTargetState, percent: int, at: float) -> TargetMove:
    """Propose the next CPU target: the policy's fixed one, or the current `percent` adjusted by the evidence."""
    if rules.between is None or percent == UNREACHABLE_CPU_PERCENT:
        return TargetMove(FIELD, percent, rules.target)
    low, high = rules.between
    if not low <= percent <= high:
        return TargetMove(FIELD, percent, min(max(percent, low), high), Code.OutOfRange(floor=low, ceiling=high))
    since_lowered = inf if state.lowered_at is None else at - state.lowered_at
    since_moved = inf if state.moved_at is None else at - state.moved_at
    # At most once a day: if a lowering did not help, something else is slow.
    if state.violation_seconds >= LOWER_AFTER_SECONDS and since_lowered >= DAY_SECONDS:
        reason = Code.TargetBroke(seconds=state.violation_seconds, percent=percent)
        return TargetMove(FIELD, percent, max(percent - rules.pointsPerDay, low), reason)
    may_raise = (
        at - state.since >= DAY_SECONDS
        and since_moved >= DAY_SECONDS / rules.pointsPerDay
        and since_lowered >= RAISE_BLOCKED_SECONDS
    )
    if percent < high and may_raise and state.headroom_seconds >= RAISE_AFTER_SECONDS:
        reason = Code.TargetHeld(hours=state.headroom_seconds / 3600.0, percent=percent)
        return TargetMove(FIELD, percent, percent + 1, reason)
    return TargetMove(FIELD, percent, percent)
