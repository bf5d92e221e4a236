"""Keep the needed replicas running when another manager changes the bounds."""

from dataclasses import replace

from trimtab_common.policy.scaling_section import Scaling
from trimtab_controller.decide.proposal import Move
from trimtab_controller.decide.replicas.plan.bounds import ScalingSignals
from trimtab_controller.decide.replicas.plan.guards import MAX, MIN, GuardContext
from trimtab_controller.hpa_documents.restore import restore_reason, restored_spec
from trimtab_controller.model.plan import BoundsGuard
from trimtab_controller.model.snapshot import HpaView


def guard_for(minimum: int, maximum: int, signals: ScalingSignals, context: GuardContext) -> BoundsGuard:
    """Return the guard for Trimtab's own bounds, within the policy's current range."""
    rules = context.rules
    minimum = min(minimum, rules.min.ceiling)
    maximum = min(maximum, rules.max.ceiling)
    required_min = _required_minimum(rules, minimum, signals)
    return BoundsGuard(minimum, required_min, maximum, max(required_min, context.running_replicas))


def restoring_moves(hpa: HpaView, signals: ScalingSignals, context: GuardContext) -> tuple[Move | None, Move | None]:
    """Return the moves that restore minReplicas and maxReplicas; None for a bound that needs no restoring.

    They skip steps and cooldowns, because they only return to what Trimtab had already written or what already runs.
    """
    state = context.state
    if state.own_min is None or state.own_max is None:
        return None, None
    guard = guard_for(state.own_min, state.own_max, signals, context)
    # The state lags one write behind, so the replicas that run may be closer to Trimtab's last value.
    needed_and_running = min(guard.required_min, context.requested_replicas)
    guard = replace(guard, min_replicas=max(guard.min_replicas, needed_and_running))
    restored = restored_spec(guard, hpa, context.now)
    return (
        _restoring_move(hpa, MIN, hpa.spec.min_replicas, restored.min_replicas),
        _restoring_move(hpa, MAX, hpa.spec.max_replicas, restored.max_replicas),
    )


def _restoring_move(hpa: HpaView, field: str, before: int, after: int) -> Move | None:
    """Return the move that restores a bound from `before` to `after`, or None if they are equal."""
    return None if after == before else Move(field, before, after, restore_reason(hpa, field))


def _required_minimum(rules: Scaling, own_minimum: int, signals: ScalingSignals) -> int:
    """Return the lowest minReplicas that another manager may set."""
    is_calm = signals.calm_seconds >= rules.steps.lowerEvery
    for_load = own_minimum
    if is_calm and signals.min_replicas_for_load is not None:
        for_load = min(own_minimum, signals.min_replicas_for_load)
    if signals.scale_in_floor is not None:
        for_load = max(for_load, min(own_minimum, signals.scale_in_floor.replicas))
    return min(max(rules.min.floor, signals.stabilized_replicas, signals.floor_replicas, for_load), rules.min.ceiling)
