"""The HPA's CPU target, moved inside `cpu.between` towards the highest use at which the response time keeps the SLO.

Only time near the target counts, where the HPA holds still. An hour with room below the SLO raises it by a point, a few times a day. Some
minutes over the SLO lower it by a day's points, and bar the way up for a week.
"""

from __future__ import annotations

from dataclasses import replace

from trimtab_controller.decide.proposal import TargetMove
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.reason import Code
from trimtab_controller.model.replicas_state import CpuTargetState
from trimtab_controller.model.snapshot import HpaView
from trimtab_controller.policy.scaling import CpuTarget

FIELD = "cpu target"
DAY_SECONDS = 86400.0
NEAR = 0.1
"""The HPA's tolerance: inside it, as a share of the target, nothing scales."""
TIGHT = 0.9
"""Share of the SLO from which a response time has no room below it."""
TOLERATED = 0.05
"""Share of the time that may be without room before a raise, or over the SLO before a lowering."""
ROOM_SECONDS, BROKEN_SECONDS = 3600.0, 300.0
GAP_SECONDS = 60.0
"""One tick stands for no longer than this."""


def standing(view: HpaView | None) -> int | None:
    """The CPU target in the HPA, percent of the request; None when it has none."""
    return None if view is None else next((t.percent for t in view.spec.targets if t.name == "cpu"), None)


def learn(view: ServiceView, before: CpuTargetState, settle_seconds: float) -> CpuTargetState:
    """With this tick's evidence in it. `settle_seconds` after a move nothing counts, because pods are still coming."""
    percent, at, latency, slo = standing(view.hpa), view.now, view.level.latency, view.policy.spec.slo.latency
    if view.hpa is None or percent is None:
        return before
    if before.percent is None:
        return CpuTargetState(percent, at, since=at)
    elapsed, now = min(at - before.at, GAP_SECONDS), replace(before, at=at)
    if percent != before.percent:  # whatever moved it: the evidence was about the old one
        lowered_at = at if percent < before.percent else before.lowered_at
        return CpuTargetState(percent, at, before.since, at, lowered_at)
    settling = now.moved_at is not None and at - now.moved_at < settle_seconds
    full = view.hpa.cpu_percent
    if settling or full is None or latency is None or view.level.missing or abs(full - percent) > NEAR * percent:
        return now
    room = now.room + (elapsed if latency <= TIGHT * slo else -elapsed / TOLERATED)
    broken = now.broken + (elapsed if latency > slo else -elapsed * TOLERATED)
    return replace(now, room=max(room, 0.0), broken=max(broken, 0.0))


def propose(rules: CpuTarget, state: CpuTargetState, percent: int, at: float) -> TargetMove:
    """The target to have: the policy's own without `between`, else the one that stands, moved by what is known of it."""
    if rules.between is None:
        return TargetMove(FIELD, percent, rules.target)
    low, high = rules.between
    if not low <= percent <= high:
        return TargetMove(FIELD, percent, min(max(percent, low), high), Code.OutOfRange(floor=low, ceiling=high))
    # Once a day: where it does not help, something else is slow.
    if state.broken >= BROKEN_SECONDS and (state.lowered_at is None or at - state.lowered_at >= DAY_SECONDS):
        why = Code.TargetBroke(seconds=state.broken, percent=percent)
        return TargetMove(FIELD, percent, max(percent - rules.pointsPerDay, low), why)
    rested = (
        at - state.since >= DAY_SECONDS
        and (state.moved_at is None or at - state.moved_at >= DAY_SECONDS / rules.pointsPerDay)
        and (state.lowered_at is None or at - state.lowered_at >= 7 * DAY_SECONDS)
    )
    if percent < high and rested and state.room >= ROOM_SECONDS:
        return TargetMove(FIELD, percent, percent + 1, Code.TargetHeld(hours=state.room / 3600.0, percent=percent))
    return TargetMove(FIELD, percent, percent)
