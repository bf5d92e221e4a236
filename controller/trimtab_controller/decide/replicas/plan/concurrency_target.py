"""Tune the target of an HPA metric or KEDA trigger on running requests, within `requests.between`.

By Little's law, the right target is one replica's capacity in requests/s times the mean response time. The
autoscaler reacts only after the load has risen, so the target also leaves the headroom that the load's history needs.
"""

from math import ceil, fsum

from trimtab_common.policy.scaling_section import Scaling
from trimtab_controller.decide.proposal import Move, TargetMove
from trimtab_controller.decide.replicas.measure.load import Load, settling_seconds
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.hpa_documents.parse import blocking_owner
from trimtab_controller.hpa_documents.triggers import REQUESTS
from trimtab_controller.hpa_documents.write_checks import describe_holder
from trimtab_controller.model.reason import Code
from trimtab_controller.model.replicas_state import ReplicasState

FIELD = "requests target"
MAX_STEP_SHARE = 0.2
"""The largest change of the target in one move. Larger converges sooner, but overshoots on a wrong estimate."""
DEAD_BAND_SHARE = 0.05
"""A smaller difference between the estimate and the target is ignored as noise."""
RAISE_SECONDS = 3600.0
"""The time between two raises. Each removes replicas, so the load must first have shown its peaks at this target."""
HASTY_SECONDS = 60.0
"""A policy with a shorter `steps.lowerEvery` asks for quick results, as in a trial, and keeps that pace."""
NEAR_TARGET_SHARE = 0.9
"""The target is lowered only while replicas have at least this share of it in flight."""


def current_requests_target(view: ServiceView) -> int | None:
    """Return the current target of running requests per replica, or None if no metric counts them."""
    targets = () if view.hpa is None else view.hpa.spec.targets
    return next((target.percent for target in targets if target.name == REQUESTS), None)


def propose_requests_target(
    rules: Scaling,
    view: ServiceView,
    load: Load,
    state: ReplicasState,
    *,
    in_flight_target: float | None,
    warm_up_seconds: float,
) -> Move:
    """Propose the next target of running requests per replica. It stays unless the policy has `scaling.requests`.

    Args:
        in_flight_target: how many requests one replica should have in flight, if that is known.
        warm_up_seconds: how long the replicas that the last move started take to become ready.
    """
    hpa, current = view.hpa, current_requests_target(view)
    if hpa is None or rules.requests is None:
        return TargetMove(FIELD, current, current)
    low, high = rules.requests.between
    if hpa.has_scaling_modifiers:
        return TargetMove(FIELD, current, current, held=Code.ScalingModifiers())
    if current is None:
        return TargetMove(FIELD, None, None, held=Code.NotCounted(what=rules.scaler.word), asked=low)
    if not low <= current <= high:
        move = TargetMove(FIELD, current, min(max(current, low), high), Code.OutOfRange(floor=low, ceiling=high))
    elif view.has_batch_load:
        move = TargetMove(FIELD, current, current)
    else:
        goal = _with_headroom(rules, state, current, in_flight_target)
        after = min(max(_step_towards(view, load, current, goal), low), high)
        move = TargetMove(FIELD, current, after, None if goal is None else Code.Inside(requests=goal))
    if move.after == current:
        return move
    holder = None if hpa.scaler.shares else blocking_owner(hpa, ("metrics",))
    if holder is not None:
        message = describe_holder(holder, hpa, hpa.name, view.policy.metadata.namespace)
        return move.keep(Code.Refused(message=message))
    if not move.fewer:
        cooldown_seconds = max(rules.steps.every, warm_up_seconds + settling_seconds(view))
    elif current < low or rules.steps.lowerEvery < HASTY_SECONDS:
        cooldown_seconds = rules.steps.lowerEvery
    else:
        cooldown_seconds = max(rules.steps.lowerEvery, RAISE_SECONDS)
    moved_at = view.now if state.requests_moved_at is None else state.requests_moved_at
    seconds_left = moved_at + cooldown_seconds - view.now
    return move.keep(Code.Cooldown(seconds=seconds_left)) if seconds_left > 0.0 else move


def _with_headroom(rules: Scaling, state: ReplicasState, current: int, in_flight_target: float | None) -> float | None:
    """Return the target that leaves room for the rises that have been seen; None if a replica's capacity is unknown."""
    if in_flight_target is None:
        return None
    with_headroom = in_flight_target / state.recent_demand.reserve.burst_factor
    if rules.demand is None:
        return with_headroom
    # minReplicas already holds the reserve, so headroom is a reason not to raise the target, but none to lower it.
    return min(max(with_headroom, current), in_flight_target)


def _step_towards(view: ServiceView, load: Load, current: int, in_flight_target: float | None) -> int:
    """Return the target one step closer to `in_flight_target`, or unchanged if the evidence does not justify a move."""
    if in_flight_target is None or abs(in_flight_target - current) < DEAD_BAND_SHARE * current:
        return current
    step = max(1, int(MAX_STEP_SHARE * current))
    if in_flight_target > current:
        return current if load.level.slow is not None else min(ceil(in_flight_target), current + step)
    # Well below the target, requests are faster, so the estimate says nothing about the target.
    counts = [m.facts.in_flight for m in view.serving if m.facts.in_flight is not None]
    is_near_target = counts and fsum(counts) >= NEAR_TARGET_SHARE * current * len(counts)
    return max(int(in_flight_target), current - step, 1) if is_near_target else current
