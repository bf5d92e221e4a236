"""The target of an HPA's metric or KEDA's trigger on running requests, moved inside `requests.between` to what was learned.

One replica should have inside what it answers a second at its target, times as long as a request stays. Each step is a fifth at the most.
"""

from __future__ import annotations

from math import ceil, fsum

from trimtab_controller.decide.proposal import Move, TargetMove
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.reason import Code
from trimtab_controller.model.replicas_state import ReplicasState
from trimtab_controller.policy.schema import Scaling
from trimtab_controller.scaler.parse import holder_of
from trimtab_controller.scaler.triggers import REQUESTS
from trimtab_controller.scaler.write_checks import refusal

FIELD = "requests target"
STEP, STILL, NEAR = 0.2, 0.05, 0.9


def standing(view: ServiceView) -> int | None:
    """The target that stands; None when nothing counts requests."""
    targets = () if view.hpa is None else view.hpa.spec.targets
    return next((target.percent for target in targets if target.name == REQUESTS), None)


def propose(rules: Scaling, view: ServiceView, state: ReplicasState, inside: float | None, warm_up: float) -> Move:
    """The target to have: the one that stands, unless the policy lets it move.

    Args:
        inside: how many requests one replica should have inside; None when that is not known.
        warm_up: seconds until the replicas that the last move has started serve.
    """
    hpa, now = view.hpa, standing(view)
    if hpa is None or rules.requests is None:
        return TargetMove(FIELD, now, now)
    low, high = rules.requests.between
    if hpa.has_scaling_modifiers:
        return TargetMove(FIELD, now, now, held=Code.ScalingModifiers())
    if now is None:
        return TargetMove(FIELD, None, None, held=Code.NotCounted(what=rules.scaler.word), asked=low)
    if not low <= now <= high:
        move = TargetMove(FIELD, now, min(max(now, low), high), Code.OutOfRange(floor=low, ceiling=high))
    else:
        after = min(max(_learned(view, now, inside), low), high)
        move = TargetMove(FIELD, now, after, None if inside is None else Code.Inside(requests=inside))
    if move.after == now:
        return move
    holder = None if hpa.scaler.shares else holder_of(hpa, ("metrics",))
    if holder is not None:
        why = refusal(holder, hpa, hpa.name, view.policy.metadata.namespace)
        return move.keep(Code.Refused(message=why))
    wait = rules.steps.lowerEvery if move.fewer else max(rules.steps.every, warm_up + view.policy.spec.signals.window)
    left = wait - (view.now - (view.now if state.requests_moved_at is None else state.requests_moved_at))
    return move.keep(Code.Cooldown(seconds=left)) if left > 0.0 else move


def _learned(view: ServiceView, now: int, inside: float | None) -> int:
    """A step from the target that stands, towards what is right; the same while nothing is known that would move it."""
    if inside is None or abs(inside - now) < STILL * now:
        return now
    step = max(1, int(STEP * now))
    if inside > now:
        return now if view.level.slow is not None else min(ceil(inside), now + step)
    # With less inside than the target, requests are quicker, and that says nothing of it.
    counts = [m.facts.in_flight for m in view.serving if m.facts.in_flight is not None]
    full = counts and fsum(counts) >= NEAR * now * len(counts)
    return max(int(inside), now - step, 1) if full else now
