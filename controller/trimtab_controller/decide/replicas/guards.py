"""What may stop a move of the HPA's bounds and targets, or make it smaller. A new guard is a function here and a name in the list.

The HPA's controller compares `spec.replicas` with the bounds before it asks any metric, and puts right at once what lies outside, past
its tolerance, stabilisation and rate (`reconcileAutoscaler` in Kubernetes' horizontal.go). So a bound is an order, not a permission,
wherever it crosses what runs.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from trimtab_controller.decide.proposal import Move
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.replicas_state import ReplicasState
from trimtab_controller.policy.schema import Bound, Scaling
from trimtab_controller.scaler.write_checks import NOT_PAUSED, Pause

MIN, MAX = "minReplicas", "maxReplicas"


@dataclass(frozen=True, slots=True)
class Limits:
    """What the guards go by.

    Args:
        asked: replicas that the workload is asked to have, from which the HPA starts.
        running: the most by any account: of the workload, and of the HPA.
        missing: why nothing may be lowered now: data are missing, or the HPA would not bring replicas back.
    """

    rules: Scaling
    now: float
    state: ReplicasState
    asked: int
    running: int
    missing: Reason | None = None
    pause: Pause = NOT_PAUSED


def cooldown(move: Move, limits: Limits) -> Move:
    """A time between two moves; a lowering also waits from when the HPA was first seen."""
    state, steps = limits.state, limits.rules.steps
    changed_at = state.min_changed_at if move.field == MIN else state.max_changed_at
    if move.fewer:
        seen_at = limits.now if state.hpa_seen_at is None else state.hpa_seen_at
        wait = max(seen_at, changed_at or seen_at) + steps.lowerEvery - limits.now
    else:
        wait = 0.0 if changed_at is None else changed_at + steps.every - limits.now
    return move.keep(Code.Cooldown(seconds=wait)) if wait > 0.0 else move


def policy_range(move: Move, limits: Limits) -> Move:
    """Inside the policy's range, or nearer to it."""
    bound, before, after = _bound(move, limits), move.before or 0, move.after or 0
    inside = min(max(after, min(before, bound.floor)), max(before, bound.ceiling))
    return move.to(inside, Code.OutOfRange(floor=bound.floor, ceiling=bound.ceiling))


def step_size(move: Move, limits: Limits) -> Move:
    """One step at a time. Raising min to what runs anyway is none: it starts no pod."""
    before, after = move.before or 0, move.after or 0
    step = limits.rules.steps.of(before)
    most = max(before + step, limits.asked if move.field == MIN else 0)
    return move.to(min(max(after, before - step), most), Code.StepSize(step=step))


def missing_data(move: Move, limits: Limits) -> Move:
    """Nothing goes down on missing data, nor while the HPA could not bring it back."""
    return move.keep(limits.missing) if limits.missing is not None and move.fewer else move


def paused(move: Move, limits: Limits) -> Move:
    """A person's word."""
    forbidden = limits.pause.lowering if move.fewer else limits.pause.raising
    return move.keep(Code.Paused(why=limits.pause.why)) if forbidden else move


def running_replicas(move: Move, limits: Limits) -> Move:
    """A higher min starts a step of pods at the most, and a lower max stops none."""
    before, after = move.before or 0, move.after or 0
    if move.field == MIN:
        most = max(limits.asked + limits.rules.steps.of(before), before)
        return move.to(min(after, most), Code.ReplicasRunning(replicas=limits.asked))
    return move.to(max(after, min(before, limits.running)), Code.ReplicasRunning(replicas=limits.running))


Guard = Callable[[Move, Limits], Move]
OF_BOUNDS: Sequence[Guard] = (cooldown, policy_range, step_size, missing_data, paused, running_replicas)
OF_TARGETS: Sequence[Guard] = (missing_data, paused)


def guarded(move: Move, limits: Limits, guards: Sequence[Guard]) -> Move:
    """The move as all guards let it pass."""
    for guard in guards:
        move = guard(move, limits)
    return move


def guarded_bounds(low: Move, high: Move, limits: Limits) -> tuple[Move, Move]:
    """MinReplicas and maxReplicas through their guards. The one that breaks their order gives way towards what stands."""
    low, high = guarded(low, limits, OF_BOUNDS), guarded(high, limits, OF_BOUNDS)
    high = high.to(max(high.after or 0, low.before or 1), Code.NotBelowMin())
    return low.to(min(low.after or 0, high.after or 0), Code.NotAboveMax()), high


def at_once(low: int, high: int, asked: int) -> int:
    """The replicas that the bounds bring about by themselves. A target at 0 is switched off and stays so."""
    return 0 if asked == 0 else min(max(asked, low), high)


def _bound(move: Move, limits: Limits) -> Bound:
    return limits.rules.min if move.field == MIN else limits.rules.max
