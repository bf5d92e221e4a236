"""Propose minReplicas and maxReplicas. The guards limit these proposals afterwards."""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import NamedTuple

from trimtab_common.policy.scaling_section import Bound, Scaling
from trimtab_common.scaler_kinds import HPA
from trimtab_controller.decide.proposal import Move
from trimtab_controller.decide.replicas.measure.warmup import PendingReplicas
from trimtab_controller.decide.replicas.plan.guards import MAX, MIN
from trimtab_controller.decide.replicas.size.demand import DemandEstimate
from trimtab_controller.decide.replicas.size.floor import Floor, Floors
from trimtab_controller.model.reason import Code, Reason


@dataclass(frozen=True, slots=True)
class ScalingSignals:
    """Everything that argues for more or for fewer replicas in one tick.

    Args:
        pressure: why more replicas are wanted, once that has lasted for two ticks.
        unhelpful: why more replicas would not fix the SLO violation, if they would not.
        pending: the replicas that are requested but do not serve yet.
        floor: the replicas that schedules and demand need now.
        stabilized_replicas: the replicas that the recent peak needed. The minimum is not lowered below them.
        floor_covers_demand: whether the floor rests on complete data, so that pressure adds nothing to it.
        missing: which demand data is missing; empty if none is.
        stabilization_reason: why more replicas than the floor are kept, if they are.
        calm_seconds: how long fresh data has shown neither violations nor pressure.
        min_replicas_for_load: the fewest replicas that can carry the current load; None if that is unknown.
        scale_in_floor: the replicas that stay for their open work or their prefix caches. It never raises a bound.
        not_calm: what restarts the calm period in this tick, if anything does.
    """

    pressure: Reason | None
    unhelpful: Reason | None
    pending: PendingReplicas
    floor: Floor | None
    stabilized_replicas: int
    floor_covers_demand: bool
    missing: str
    stabilization_reason: Reason | None
    calm_seconds: float
    min_replicas_for_load: int | None
    scale_in_floor: Floor | None = None
    not_calm: Reason | None = None

    @property
    def floor_replicas(self) -> int:
        """Return the floor's replica count, or 0 if there is no floor."""
        return 0 if self.floor is None else self.floor.replicas

    def explain_wait(self, seconds: float) -> Reason:
        """Return why a scale-down has to wait. It is a cooldown only while its timer runs."""
        if self.not_calm is None:
            return Code.Cooldown(seconds=seconds)
        if self.not_calm.code is Code.MissingData:  # this may never end by itself, so it is reported
            return self.not_calm
        return Code.NotCalm(seconds=seconds).and_(self.not_calm)


class Assessment(NamedTuple):
    """A sizing method's verdict.

    Args:
        held: why more replicas would not help, if they would not.
        under_pressure: whether the SLO is being missed in a way that a step up would fix.
        is_urgent: whether the floor is known well enough for `FAST_STEPS`.
    """

    demand: DemandEstimate
    signals: ScalingSignals
    floors: Floors
    held: Reason | None
    under_pressure: bool = False
    is_urgent: bool = False


def propose_min_replicas(rules: Scaling, current: int, signals: ScalingSignals) -> Move:
    """Propose minReplicas: up to the floor, one step up under pressure, or one step down after a calm period."""
    if correction := _move_into_range(MIN, current, rules.min):
        return correction
    step = rules.steps.of(current)
    raises = []
    # KEDA's minimum of 0 is not raised to 1, because its triggers keep one replica under load.
    guaranteed = current if rules.scaler == HPA else max(current, 1)
    if signals.floor is not None and signals.floor.replicas > guaranteed:
        raises.append(_raise_to(MIN, current, rules.min, signals.floor.replicas, signals.floor.reason))
    if signals.pressure is not None and not signals.floor_covers_demand:
        raises.append(_step_up_for_pressure(MIN, current, rules.min, step, signals))
    if raises:
        return highest_move(raises)
    lowest = max(rules.min.floor, signals.stabilized_replicas, signals.floor_replicas)
    if signals.unhelpful is not None or lowest >= current:
        return Move(MIN, current, current, held=signals.unhelpful or signals.stabilization_reason)
    if signals.calm_seconds < rules.steps.lowerEvery:
        return Move(MIN, current, current, held=signals.explain_wait(rules.steps.lowerEvery - signals.calm_seconds))
    move = _step_down(MIN, current, max(lowest, current - step), signals)
    if (kept := signals.scale_in_floor) is not None:
        move = move.to(max(move.after or 0, min(current, kept.replicas)), kept.reason)
    return move


def propose_max_replicas(
    rules: Scaling,
    current: int,
    signals: ScalingSignals,
    *,
    running: int,
    is_limiting: bool,
    hpa_wants_more: Reason | None = None,
) -> Move:
    """Propose maxReplicas: up while it blocks the floor or the HPA, or one step down after a calm period.

    Args:
        running: the replicas that run now.
        is_limiting: whether the HPA reports that it is limited by its maximum.
        hpa_wants_more: set if metrics that the user chose for the HPA ask for more than the maximum.
    """
    if correction := _move_into_range(MAX, current, rules.max):
        return correction
    is_limiting = is_limiting or running >= current
    step = rules.steps.of(current)
    floor = min(signals.floor_replicas, rules.min.ceiling)
    raises = []
    if signals.floor is not None and floor > current:
        raises.append(_raise_to(MAX, current, rules.max, floor, signals.floor.reason))
    if is_limiting and signals.pressure is not None:
        raises.append(_step_up_for_pressure(MAX, current, rules.max, step, signals))
    if hpa_wants_more is not None and running >= current and current < rules.max.ceiling:
        hpa_signals = replace(signals, pressure=hpa_wants_more, unhelpful=None)
        raises.append(_step_up_for_pressure(MAX, current, rules.max, step, hpa_signals))
    if raises:
        return highest_move(raises)
    # Keep room for the recent peak, or the floor would soon have to raise the maximum again.
    lowest = max(rules.max.floor, running, floor, min(signals.stabilized_replicas, rules.min.ceiling))
    if lowest >= current or is_limiting or signals.calm_seconds < rules.steps.lowerEvery:
        return Move(MAX, current, current)
    return _step_down(MAX, current, max(lowest, current - step), signals)


def highest_move(moves: Iterable[Move]) -> Move:
    """Return the move with the highest result; the first one among equals."""
    return max(moves, key=lambda move: move.after or 0)


def _move_into_range(field: str, current: int, allowed: Bound) -> Move | None:
    """Return the move that brings a bound back into the policy's range, or None if it is within it."""
    if current < allowed.floor:
        return Move(field, current, allowed.floor, Code.BelowRange(floor=allowed.floor))
    if current > allowed.ceiling:
        return Move(field, current, allowed.ceiling, Code.AboveRange(ceiling=allowed.ceiling))
    return None


def _raise_to(field: str, current: int, allowed: Bound, target: int, reason: Reason) -> Move:
    """Return the move that raises a bound towards `target`, as far as the policy's ceiling allows."""
    if current >= allowed.ceiling:
        return Move(field, current, current, reason, held=Code.AtMaxReplicas(ceiling=allowed.ceiling).and_(reason))
    return Move(field, current, min(target, allowed.ceiling), reason)


def _step_up_for_pressure(field: str, current: int, allowed: Bound, step: int, signals: ScalingSignals) -> Move:
    """Raise a bound by one step, unless more replicas would not help or a step's worth is already starting."""
    assert signals.pressure is not None  # noqa: S101 - callers check this
    move = _raise_to(field, current, allowed, current + step, signals.pressure.and_(signals.pending.stuck))
    if signals.unhelpful is not None:
        return move.keep(signals.unhelpful)
    starting = signals.pending.expected
    return move.keep(Code.ReplicasComing(replicas=starting)) if starting >= step else move


def _step_down(field: str, current: int, target: int, signals: ScalingSignals) -> Move:
    """Lower a bound towards `target`, but never below the replicas that the current load needs."""
    move = Move(field, current, target, Code.Calm(seconds=signals.calm_seconds))
    for_load = signals.min_replicas_for_load
    if for_load is None:
        return move.keep(Code.MissingData(what=signals.missing))
    return move.to(max(target, min(current, for_load)), Code.LoadNeeds(replicas=for_load))
