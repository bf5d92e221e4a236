"""Guards, which block or shrink a proposed change of the HPA's bounds and targets.

The HPA controller enforces its bounds before it looks at any metric, bypassing its tolerance, stabilization window and
rate limits (`reconcileAutoscaler` in Kubernetes' horizontal.go). A bound that crosses the running replica count
therefore starts or stops pods at once.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from trimtab_common.policy.scaling_section import Bound, Scaling
from trimtab_controller.decide.proposal import Move
from trimtab_controller.hpa_documents.write_checks import NOT_PAUSED, Pause
from trimtab_controller.model.hpa_state import HpaRecord
from trimtab_controller.model.reason import Code, Reason

MIN = "minReplicas"
MAX = "maxReplicas"


@dataclass(frozen=True, slots=True)
class GuardContext:
    """The facts that the guards check a proposal against.

    Args:
        requested_replicas: the workload's `spec.replicas`.
        running_replicas: the highest replica count that the workload or the HPA reports.
        why_not_lower: set if data is missing, or if the HPA could not scale up again.
        sets_replicas: whether Trimtab lowers the replicas itself, so that the HPA needs no metric.
    """

    rules: Scaling
    now: float
    state: HpaRecord
    requested_replicas: int
    running_replicas: int
    why_not_lower: Reason | None = None
    pause: Pause = NOT_PAUSED
    sets_replicas: bool = False


def enforce_cooldown(move: Move, context: GuardContext) -> Move:
    """Block a move until the policy's interval since the last change has passed.

    A lowering also waits for that interval after the HPA was first seen.
    """
    state, steps = context.state, context.rules.steps
    changed_at = state.min_changed_at if move.field == MIN else state.max_changed_at
    if move.fewer:
        seen_at = context.now if state.hpa_seen_at is None else state.hpa_seen_at
        wait_seconds = max(seen_at, changed_at or seen_at) + steps.lowerEvery - context.now
    else:
        wait_seconds = 0.0 if changed_at is None else changed_at + steps.every - context.now
    return move.keep(Code.Cooldown(seconds=wait_seconds)) if wait_seconds > 0.0 else move


def enforce_policy_range(move: Move, context: GuardContext) -> Move:
    """Limit a move so that the bound stays within the policy's range, or at least comes closer to it."""
    bound, before, after = _policy_range(move, context), move.before or 0, move.after or 0
    clamped = min(max(after, min(before, bound.floor)), max(before, bound.ceiling))
    return move.to(clamped, Code.OutOfRange(floor=bound.floor, ceiling=bound.ceiling))


def enforce_step_size(move: Move, context: GuardContext) -> Move:
    """Limit a move to one step. The minimum may jump to the current replica count, since that starts no pod."""
    before, after = move.before or 0, move.after or 0
    step = context.rules.steps.of(before)
    highest = max(before + step, context.requested_replicas if move.field == MIN else 0)
    return move.to(min(max(after, before - step), highest), Code.StepSize(step=step))


def block_lowering_without_data(move: Move, context: GuardContext) -> Move:
    """Block a move towards fewer replicas while data is missing or the HPA could not scale up again."""
    return move.keep(context.why_not_lower) if context.why_not_lower is not None and move.fewer else move


def enforce_pause(move: Move, context: GuardContext) -> Move:
    """Block a move in a direction that the user has paused."""
    forbidden = context.pause.lowering if move.fewer else context.pause.raising
    return move.keep(Code.Paused(why=context.pause.why)) if forbidden else move


def respect_running_replicas(move: Move, context: GuardContext) -> Move:
    """Limit a move so that a higher minimum starts at most one step of pods, and a lower maximum stops none."""
    before, after = move.before or 0, move.after or 0
    if move.field == MIN:
        highest = max(context.requested_replicas + context.rules.steps.of(before), before)
        return move.to(min(after, highest), Code.ReplicasRunning(replicas=context.requested_replicas))
    return move.to(
        max(after, min(before, context.running_replicas)), Code.ReplicasRunning(replicas=context.running_replicas)
    )


type Guard = Callable[[Move, GuardContext], Move]
BOUND_GUARDS: Sequence[Guard] = (
    enforce_cooldown,
    enforce_policy_range,
    enforce_step_size,
    block_lowering_without_data,
    enforce_pause,
    respect_running_replicas,
)
TARGET_GUARDS: Sequence[Guard] = (block_lowering_without_data, enforce_pause)


def apply_guards(move: Move, context: GuardContext, guards: Sequence[Guard]) -> Move:
    """Pass a move through each guard in turn, and return what is left of it."""
    for guard in guards:
        move = guard(move, context)
    return move


def guard_bounds(minimum: Move, maximum: Move, context: GuardContext) -> tuple[Move, Move]:
    """Apply the guards to the proposed minimum and maximum, and keep the minimum at or below the maximum."""
    minimum, maximum = apply_guards(minimum, context, BOUND_GUARDS), apply_guards(maximum, context, BOUND_GUARDS)
    maximum = maximum.to(max(maximum.after or 0, minimum.before or 1), Code.NotBelowMin())
    return minimum.to(min(minimum.after or 0, maximum.after or 0), Code.NotAboveMax()), maximum


def replicas_forced_by_bounds(low: int, high: int, replicas: int) -> int:
    """Return the replica count after the HPA has enforced its bounds. A workload at 0 stays at 0."""
    return 0 if replicas == 0 else min(max(replicas, low), high)


def _policy_range(move: Move, context: GuardContext) -> Bound:
    """Return the range that the policy allows for the bound that this move changes."""
    return context.rules.min if move.field == MIN else context.rules.max
