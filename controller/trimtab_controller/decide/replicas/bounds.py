"""Where minReplicas and maxReplicas should go, before the guards."""

from __future__ import annotations

from dataclasses import dataclass, replace

from trimtab_controller.decide.proposal import Move
from trimtab_controller.decide.replicas.floor import Floor
from trimtab_controller.decide.replicas.guards import MAX, MIN
from trimtab_controller.decide.replicas.warmup import Coming
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.policy.schema import Bound, Scaling


@dataclass(frozen=True, slots=True)
class Needs:
    """What asks for replicas.

    Args:
        pressure: why more are wanted, once that has lasted; None when they are not.
        unhelpful: why more would not help; None when they may.
        coming: those that exist or are asked for and do not serve yet.
        floor: the least that schedules and demand ask for now.
        kept: as many are not lowered: demand needed them lately.
        by_demand: whether that floor holds all of the demand: then pressure raises nothing more.
        missing: what is not known of demand; empty when it is whole.
        recent: why they are kept; None when hardly more than the floor are.
        calm_seconds: for how long fresh data say that nothing is wrong.
        fits: the fewest replicas that can carry the load; None when that is not known.
    """

    pressure: Reason | None
    unhelpful: Reason | None
    coming: Coming
    floor: Floor | None
    kept: int
    by_demand: bool
    missing: str
    recent: Reason | None
    calm_seconds: float
    fits: int | None


def minimum(rules: Scaling, before: int, needs: Needs) -> Move:
    """MinReplicas: up to the floor, up under pressure, else down after calm."""
    strayed = _into_range(MIN, before, rules.min)
    if strayed is not None:
        return strayed
    step = rules.steps.of(before)
    raised = [] if needs.pressure is None or needs.by_demand else [_pressed(MIN, before, rules.min, step, needs)]
    if needs.floor is not None and needs.floor.replicas > max(before, 1):  # at 0, whatever scales it keeps 1 under load
        raised.insert(0, _raised(MIN, before, rules.min, needs.floor.replicas, needs.floor.reason))
    if raised:
        return max(raised, key=lambda move: move.after or 0)
    least = max(rules.min.floor, needs.kept, 0 if needs.floor is None else needs.floor.replicas)
    if needs.unhelpful is not None or least >= before:
        return Move(MIN, before, before, held=needs.unhelpful or needs.recent)
    if needs.calm_seconds < rules.steps.lowerEvery:
        return Move(MIN, before, before, held=Code.Cooldown(seconds=rules.steps.lowerEvery - needs.calm_seconds))
    return _lowered(MIN, before, max(least, before - step), needs)


def maximum(
    rules: Scaling, before: int, needs: Needs, *, running: int, limited: bool, wish: Reason | None = None
) -> Move:
    """MaxReplicas: up where it keeps the HPA or the floor from more, else down after calm.

    Args:
        limited: the HPA is at it.
        wish: that the HPA's own metrics, which its owner has chosen, ask for more; None when they do not.
    """
    strayed = _into_range(MAX, before, rules.max)
    if strayed is not None:
        return strayed
    limited, step = limited or running >= before, rules.steps.of(before)
    floor = 0 if needs.floor is None else min(needs.floor.replicas, rules.min.ceiling)
    raised = [_pressed(MAX, before, rules.max, step, needs)] if limited and needs.pressure is not None else []
    if needs.floor is not None and floor > before:
        raised.insert(0, _raised(MAX, before, rules.max, floor, needs.floor.reason))
    if wish is not None and running >= before < rules.max.ceiling:
        raised.append(_pressed(MAX, before, rules.max, step, replace(needs, pressure=wish, unhelpful=None)))
    if raised:
        return max(raised, key=lambda move: move.after or 0)
    # What a floor would soon have to raise again stays.
    least = max(rules.max.floor, running, floor, min(needs.kept, rules.min.ceiling))
    if least >= before or limited or needs.calm_seconds < rules.steps.lowerEvery:
        return Move(MAX, before, before)
    return _lowered(MAX, before, max(least, before - step), needs)


def _into_range(field: str, before: int, bound: Bound) -> Move | None:
    if before < bound.floor:
        return Move(field, before, bound.floor, Code.BelowRange(floor=bound.floor))
    if before > bound.ceiling:
        return Move(field, before, bound.ceiling, Code.AboveRange(ceiling=bound.ceiling))
    return None


def _raised(field: str, before: int, bound: Bound, after: int, why: Reason) -> Move:
    if before >= bound.ceiling:
        return Move(field, before, before, why, Code.AtMaxReplicas(ceiling=bound.ceiling).and_(why))
    return Move(field, before, min(after, bound.ceiling), why)


def _pressed(field: str, before: int, bound: Bound, step: int, needs: Needs) -> Move:
    """One step up. It waits while as much is on its way, not for pods that have had their time; and while more would not help."""
    assert needs.pressure is not None  # noqa: S101  else nothing presses
    move = _raised(field, before, bound, before + step, needs.pressure.and_(needs.coming.stuck))
    if needs.unhelpful is not None:
        return move.keep(needs.unhelpful)
    expected = needs.coming.expected
    return move.keep(Code.ReplicasComing(replicas=expected)) if expected >= step else move


def _lowered(field: str, before: int, after: int, needs: Needs) -> Move:
    """One step down, no lower than the load fits: were the fleet as small as the bound allows, the rest would have to carry it all."""
    move = Move(field, before, after, Code.Calm(seconds=needs.calm_seconds))
    if needs.fits is None:
        return move.keep(Code.MissingData(what=needs.missing))
    return move.to(max(after, min(before, needs.fits)), Code.LoadNeeds(replicas=needs.fits))
