"""The HPA's bounds and targets of one tick."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from trimtab_controller.decide.outliers import failing_from
from trimtab_controller.decide.proposal import Move, TargetMove, with_moves
from trimtab_controller.decide.replicas import (
    arrival_rate,
    concurrency_target,
    cpu_target,
    due_jobs,
    preconditions,
    protection,
    replica_capacity,
    schedule,
    warmup,
)
from trimtab_controller.decide.replicas.bounds import Needs, maximum, minimum
from trimtab_controller.decide.replicas.demand import STABILISATION_SECONDS, demand
from trimtab_controller.decide.replicas.desired import desired_replicas
from trimtab_controller.decide.replicas.effective_spec import rules_of
from trimtab_controller.decide.replicas.floor import highest_floor
from trimtab_controller.decide.replicas.guards import MAX, MIN, OF_BOUNDS, OF_TARGETS, Limits, guarded, guarded_bounds
from trimtab_controller.decide.replicas.saturation import overload, pressure, unhelpful
from trimtab_controller.decide.view import UNWATCHED, ServiceView
from trimtab_controller.model.plan import Actuator, Change, Hold, HpaWrite, Plan
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.replicas_state import ArrivalsState, RecentDemandState, ReplicasState
from trimtab_controller.model.snapshot import HpaSpec, HpaView, Known, ResourceTarget, ScaleView
from trimtab_controller.policy.schema import Scaling
from trimtab_controller.scaler.advice import manifest_warning
from trimtab_controller.scaler.triggers import REQUESTS
from trimtab_controller.scaler.write_checks import parse_pause

STREAK = 0.5
"""Share of the interval after which a second bad tick makes a streak; below one, because ticks jitter."""


def decide(view: ServiceView, state: ReplicasState, plan: Plan) -> tuple[Plan, ReplicasState]:
    """The plan with the HPA's part, and with what producers are told when there can be no more replicas."""
    view = view.of_scaled()
    rules, pressed = rules_of(view), pressure(view)
    state = _learned(view, rules, state, pressed)
    lasts = state.pressure_since is not None and view.now - state.pressure_since >= STREAK * view.policy.spec.interval
    lasting = pressed if lasts else None
    end = overload(view, rules, lasting)
    plan = replace(plan, overload=end, publish=plan.publish and replace(plan.publish, overload=end))
    if rules is None:
        return plan, state
    name = rules.scaleTargetRef.name if view.hpa is None else view.hpa.name
    plan = replace(plan, hpa_name=name, hpa_seen=preconditions.to_remember(view))
    warm_up = warmup.warm_up_seconds(rules.warmUp, state.warm_ups)
    came = state.arrivals or ArrivalsState(view.now)
    asked = demand(view, came, state.needed, replica_capacity.answers(state.target, view), warm_up)
    state = replace(state, needed=asked.needed)
    scheduled = schedule.floor(rules, view.now, view.policy.spec.interval, warm_up)
    wanted = highest_floor((scheduled, asked.floor))
    floor = highest_floor((scheduled, asked.can_wait)) if rules.demand is None else wanted
    plan = _held(plan, due_jobs.late(asked.can_wait, rules.max.ceiling))
    why_unhelpful = unhelpful(view, pressed)
    under_pressure = lasting is not None and why_unhelpful is None
    desired = desired_replicas(view, rules, asked, scheduled, under_pressure=under_pressure)
    plan = replace(plan, desired_replicas=desired)
    plan = _held(plan, preconditions.schedule_override(rules, view.hpa))
    # An HPA is created only for instances that answer now: after a reinstallation, the user's own may come later than the workload.
    why = preconditions.obstacle(
        rules, view, sampled=preconditions.sampled(view) if view.hpa is None else state.sampled
    )
    was_steered = state.own_min is not None
    is_held = (
        why is not None and was_steered and preconditions.is_only_held_by_manager(rules, view, sampled=state.sampled)
    )
    if (why is not None and not is_held) or view.scale is None:
        plan = _held(plan, why)
        # A restart is no rest: the load will be there again.
        rests = state.zero_since is not None and view.now - state.zero_since >= STABILISATION_SECONDS
        if why is None or why.code is not Code.AtZero or view.hpa is None or not rests:
            return plan, state
        plan = _at_zero(plan, view, rules, view.hpa, least=0 if scheduled is None else scheduled.replicas)
        return plan, replace(state, needed=RecentDemandState())
    if view.hpa is None:
        return _created(plan, view, rules, view.scale), state
    if rules.demand is not None and asked.floor is None:
        plan = _held(plan, Code.MissingData(what=asked.missing))
    needs = Needs(
        pressure=lasting,
        unhelpful=why_unhelpful,
        coming=warmup.coming(view, warm_up, state.pods_missing_since),
        floor=floor,
        kept=0 if rules.demand is None else asked.needed.kept,
        by_demand=rules.demand is not None and asked.is_complete,
        missing=asked.missing,
        recent=None if rules.demand is None else asked.recent,
        calm_seconds=0.0 if state.calm_since is None else view.now - state.calm_since,
        fits=None if asked.missing else asked.fits + len(view.ejected),
    )
    limits = _limits(view, state, rules, view.hpa, view.scale)
    if is_held:
        return _raised_while_held(_held(plan, why), view, view.hpa, needs, limits), state
    inside = concurrency_target.propose(rules, view, state, asked.inside, warm_up)
    return _steered(plan, view, view.hpa, needs, limits, inside=inside), state


def _learned(view: ServiceView, rules: Scaling | None, state: ReplicasState, pressed: Reason | None) -> ReplicasState:
    """The state with what this tick's view says."""
    now, level = view.now, view.level
    # A few errors, or one broken instance, may last for days: they keep no replicas. When many fail, the load that is seen is too small.
    failing = level.errors is not None and level.errors > failing_from(view.policy.spec)
    whole_at = now if not level.missing else state.whole_at
    # One tick with missing data ends no calm, as one that was not made ends none.
    calm = not (level.slow or failing or pressed) and whole_at >= now - UNWATCHED * view.policy.spec.interval
    state = replace(
        state,
        sampled=state.sampled or preconditions.sampled(view),
        zero_since=_since(state.zero_since, now, holds=view.scale is not None and view.scale.spec_replicas == 0),
        pressure_since=_since(state.pressure_since, now, holds=pressed is not None),
        pods_missing_since=_pods_missing_since(view, state.pods_missing_since),
        whole_at=whole_at,
        calm_since=None if not calm else now if state.calm_since is None or not view.watched else state.calm_since,
    )
    if rules is None:
        return state
    came, warm_ups = arrival_rate.count(view, state.arrivals), warmup.learn(view, state.warm_ups)
    spec = view.policy.spec
    # New replicas serve before the fleet's figures are theirs too: their slow start, and a rate window after it.
    settles = 0.0 if spec.routing is None else spec.routing.slowStart
    settles += warmup.warm_up_seconds(rules.warmUp, warm_ups) + spec.signals.window + 2.0 * spec.interval
    state = replace(
        state,
        warm_ups=warm_ups,
        arrivals=came,
        target=replica_capacity.learn(view, state.target, came.full_at, helps=not unhelpful(view, pressed)),
        cpu_target=cpu_target.learn(view, state.cpu_target, settles),
    )
    if view.service.hpa == Known(None):  # the next one is another HPA, and is left as it is for a while
        return replace(state, hpa_min=None, hpa_max=None, hpa_seen_at=None, min_changed_at=None, max_changed_at=None)
    if view.hpa is None:
        return state
    if (inside := concurrency_target.standing(view)) != state.requests_target:
        state = replace(state, requests_target=inside, requests_moved_at=now)
    low, high = view.hpa.spec.min_replicas, view.hpa.spec.max_replicas
    moved_at = now - view.policy.spec.interval  # a move that is seen now was made by the last tick
    return replace(
        protection.remember_own_bounds(state, view.hpa),
        hpa_min=low,
        hpa_max=high,
        hpa_seen_at=now if state.hpa_seen_at is None else state.hpa_seen_at,
        min_changed_at=state.min_changed_at if state.hpa_min in {None, low} else moved_at,
        max_changed_at=state.max_changed_at if state.hpa_max in {None, high} else moved_at,
    )


def _pods_missing_since(view: ServiceView, before: float | None) -> float | None:
    """Return since when pods are missing. A tick that cannot read the workload does not restart that time."""
    if view.scale is None:
        return before
    return _since(before, view.now, holds=warmup.replicas_without_pod(view) > 0)


def _since(before: float | None, now: float, *, holds: bool) -> float | None:
    return None if not holds else now if before is None else before


def _limits(view: ServiceView, state: ReplicasState, rules: Scaling, hpa: HpaView, scale: ScaleView) -> Limits:
    missing = Code.MissingData(what="; ".join(view.level.missing)) if view.level.missing else None
    running = max(scale.spec_replicas, scale.status_replicas, hpa.current_replicas or 0, hpa.desired_replicas or 0)
    why_not_lower = missing or preconditions.cannot_scale(hpa)
    return Limits(
        rules, view.now, state, scale.spec_replicas, running, why_not_lower, parse_pause(hpa.paused, view.now)
    )


def _steered(plan: Plan, view: ServiceView, hpa: HpaView, needs: Needs, limits: Limits, *, inside: Move) -> Plan:
    """Return the plan that moves the HPA as far as the guards allow."""
    rules = limits.rules
    wish = preconditions.at_its_max(hpa, view.policy.metadata.namespace)
    chosen = not hpa.created or not rules.model_fields_set.isdisjoint({"cpu", "memory"})
    low, high = guarded_bounds(
        minimum(rules, hpa.spec.min_replicas, needs),
        maximum(
            rules,
            hpa.spec.max_replicas,
            needs,
            running=limits.running,
            limited=hpa.limited_by_max,
            wish=wish if chosen else None,
        ),
        limits,
    )
    low, high, is_restored = _with_restored(low, high, hpa, needs, limits)
    wanted = {**_targets(rules, hpa, limits.state, view.now), REQUESTS: inside}
    targets = {name: guarded(move, limits, OF_TARGETS) for name, move in wanted.items()}
    plan = _held(plan, preconditions.cannot_scale(hpa) or (wish if high.after == high.before else None))
    plan = _held(plan, needs.coming.stuck)
    plan = with_moves(plan, (low, high, *targets.values()), Actuator.HPA)
    if not hpa.adopted:
        why = Code.Adopted().and_(manifest_warning(hpa))
        adopted = Change("hpa manager", "another", "trimtab", why, actuator=Actuator.HPA)
        plan = replace(plan, changes=(*plan.changes, adopted))
    plan = replace(plan, guard=protection.guard_for(low.after or 0, high.after or 0, needs, limits))
    return _written(plan, view, rules, (low, high), targets, overrides_holder=is_restored)


def _raised_while_held(plan: Plan, view: ServiceView, hpa: HpaView, needs: Needs, limits: Limits) -> Plan:
    """Return the plan for an HPA that another manager holds. Its values stay, except for bounds below the need."""
    before = hpa.spec
    high = Move(MAX, before.max_replicas, before.max_replicas)
    low = guarded(minimum(limits.rules, before.min_replicas, needs), limits, OF_BOUNDS)
    low = low.to(min(low.after or 0, before.max_replicas), Code.NotAboveMax())
    if (low.after or 0) <= before.min_replicas:
        low = Move(MIN, before.min_replicas, before.min_replicas)
    low, high, _ = _with_restored(low, high, hpa, needs, limits)
    plan = with_moves(plan, (low, high), Actuator.HPA)
    plan = replace(plan, guard=protection.guard_for(low.after or 0, high.after or 0, needs, limits))
    return _written(plan, view, limits.rules, (low, high), _unchanged_targets(hpa), overrides_holder=True)


def _with_restored(low: Move, high: Move, hpa: HpaView, needs: Needs, limits: Limits) -> tuple[Move, Move, bool]:
    """Return the higher of the regular and the restoring move for each bound, and whether a bound is restored."""
    restored_low, restored_high = protection.restoring_moves(hpa, needs, limits)
    if restored_low is None and restored_high is None:
        return low, high, False
    low = max(restored_low or low, low, key=lambda move: move.after or 0)
    high = max(restored_high or high, high, key=lambda move: move.after or 0)
    return low, high.to(max(high.after or 0, low.after or 0), Code.NotBelowMin()), True


def _unchanged_targets(hpa: HpaView) -> dict[str, Move]:
    return {t.name: TargetMove(f"{t.name} target", t.percent, t.percent) for t in hpa.spec.targets}


def _at_zero(plan: Plan, view: ServiceView, rules: Scaling, hpa: HpaView, *, least: int) -> Plan:
    """MinReplicas as the policy and its schedules say, whatever was needed before: an HPA and KEDA start the workload with it.

    KEDA's is not raised: that would start a workload.
    """
    before, pause = hpa.spec.min_replicas, parse_pause(hpa.paused, view.now)
    after = min(max(rules.min.floor, least), rules.min.ceiling, hpa.spec.max_replicas)
    held = pause.lowering if after < before else pause.raising or hpa.least is not None
    if not hpa.adopted or before == after or held:
        return plan
    low = Move(MIN, before, after, Code.NextStart(replicas=before))
    high = Move(MAX, hpa.spec.max_replicas, hpa.spec.max_replicas)
    return _written(with_moves(plan, (low,), Actuator.HPA), view, rules, (low, high), _unchanged_targets(hpa))


def _targets(rules: Scaling, hpa: HpaView, state: ReplicasState, now: float) -> dict[str, Move]:
    """By metric. An HPA that Trimtab did not create keeps the targets that the policy does not name, and gets no others."""
    stands = {t.name: t.percent for t in hpa.spec.targets}
    moves: dict[str, Move] = {}
    for name, rule in (("cpu", rules.cpu), ("memory", rules.memory)):
        percent = stands.get(name)
        named = hpa.created or (percent is not None and rule is not None and name in rules.model_fields_set)
        after = percent if not named else None if rule is None else rule.target
        moves[name] = TargetMove(f"{name} target", percent, after)
        if name == "cpu" and named and rules.cpu is not None and percent is not None:
            moves[name] = cpu_target.propose(rules.cpu, state.cpu_target, percent, now)
        elif percent is None and rule is not None and not hpa.created and name in rules.model_fields_set:
            moves[name] = TargetMove(
                f"{name} target", None, None, held=Code.NoUtilization(name=name), asked=rule.target
            )
    return moves


def _created(plan: Plan, view: ServiceView, rules: Scaling, scale: ScaleView) -> Plan:
    """It starts where the workload stands, so that no pod stops for it, and a step of pods at the most starts."""
    asked, running = scale.spec_replicas, max(scale.spec_replicas, scale.status_replicas)
    why = Code.Created(replicas=running)
    low = Move(MIN, None, max(asked, min(rules.min.floor, asked + rules.steps.of(asked))), why)
    high = Move(MAX, None, max(running, rules.max.floor), why)
    given = (("cpu", rules.cpu), ("memory", rules.memory))
    targets: dict[str, Move] = {
        n: TargetMove(f"{n} target", None, rule.target) for n, rule in given if rule is not None
    }
    return _written(with_moves(plan, (low, high, *targets.values()), Actuator.HPA), view, rules, (low, high), targets)


def _written(
    plan: Plan,
    view: ServiceView,
    rules: Scaling,
    bounds: tuple[Move, Move],
    targets: Mapping[str, Move],
    *,
    overrides_holder: bool = False,
) -> Plan:
    """The plan with the write that its changes need."""
    changes = [change for change in plan.changes if change.actuator is Actuator.HPA]
    if not changes:
        return plan
    metrics = tuple(ResourceTarget(name, t.after) for name, t in targets.items() if t.after is not None)
    before = None if view.hpa is None else view.hpa.spec
    stands = before or HpaSpec(rules.scaleTargetRef.kind, rules.scaleTargetRef.name, 0, 0, (), rules.scaleTargetRef.api)
    after = replace(stands, min_replicas=bounds[0].after or 0, max_replicas=bounds[1].after or 0, targets=metrics)
    why = "; ".join(dict.fromkeys(str(change.reason) for change in changes))
    return replace(
        plan, hpa=HpaWrite(view.policy.metadata.namespace, plan.hpa_name, before, after, why, overrides_holder)
    )


def _held(plan: Plan, why: Reason | None) -> Plan:
    return plan if why is None else replace(plan, holds=(*plan.holds, Hold("hpa", why, actuator=Actuator.HPA)))
