"""Decide the concurrency limit on each tick, from Prometheus, Kubernetes and Redis."""

from dataclasses import replace

from trimtab_common.policy.assumed_slo import assume_llm_targets
from trimtab_common.policy.concurrency_limit import base_limit
from trimtab_common.policy.schema import Concurrency, LoadPolicy, Mode
from trimtab_controller.decide.concurrency.algorithm import follow_fleet, next_limit, relax, set_limit
from trimtab_controller.decide.concurrency.bounds import find_bounds
from trimtab_controller.decide.concurrency.context import Context, LimitInputs
from trimtab_controller.decide.concurrency.evidence import BINDING_USAGE
from trimtab_controller.decide.concurrency.periods import is_settled, measure_tick, read_counters, sample_usage
from trimtab_controller.decide.concurrency.reasons import explain_baseline, explain_change
from trimtab_controller.decide.proposal import Move, with_moves
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.concurrency_state import ConcurrencyState
from trimtab_controller.model.plan import Overload, Plan
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.snapshot import Known, Unknown, known

LIMIT = "limit"
MEMORY_FULL = 0.9
"""The limit stops growing once an instance uses this share of its memory limit."""
MAX_OVERCOMMIT_FACTOR = 4
"""While no controller sets the limit, each instance may get at most this multiple of `perInstance`."""


def decide(view: ServiceView, state: ConcurrencyState, plan: Plan) -> tuple[Plan, ConcurrencyState]:
    """Add the queue's concurrency limit to the plan, if it can be determined, and return the new state."""
    rules = view.policy.spec.concurrency
    if rules is None or plan.publish is None:
        return plan, state
    move, state = _propose_limit(view, rules, state)
    limit, carried = plan.publish.limit, plan.publish.limit_carried
    if move is not None and move.after is not None:
        if move.after:
            allowed = min(max(move.after, rules.min), rules.max)
            move = move.to(allowed, Code.OutOfRange(floor=rules.min, ceiling=rules.max))
        carried = move.before == move.after == 0 and not view.none_ready
        carried = carried or bool(move.before and move.after and is_set_each_second(view))
        limit = move.after
    default_limit = _default_limit(view, rules, state.ready or 0)
    publish = replace(plan.publish, queue=rules.queue, default_limit=default_limit, limit=limit, limit_carried=carried)
    plan = replace(plan, publish=publish, limit_trial=state.last_trial)
    return with_moves(plan, () if move is None else (move,)), state


def _propose_limit(
    view: ServiceView, rules: Concurrency, state: ConcurrencyState
) -> tuple[Move | None, ConcurrencyState]:
    """Propose the next concurrency limit, starting from the one in Redis, so that a restart causes no jump."""
    published, ready = view.published, view.ready or state.ready
    limit = state.limit if published is None else published.limit
    if limit == 0 or view.none_ready:
        return _propose_while_stopped(view, rules, state, limit)
    if ready is None and limit is None:
        return None, state
    if ready is None:
        return Move(LIMIT, limit, limit), state
    if limit is None:
        after = base_limit(rules, ready)
        return Move(LIMIT, None, after, explain_baseline(rules, ready)), ConcurrencyState(after, ready)
    held = _why_limit_is_held(view, rules, limit, ready)
    if is_set_each_second(view):
        before = limit if state.limit is None else state.limit
        last_trial = "" if published is None else published.limit_reason
        move = Move(LIMIT, before, limit, Code.SetEachSecond(reason=last_trial), held)
        return move, ConcurrencyState(limit, ready, last_trial=last_trial)
    previous = state
    state = follow_fleet(state, limit, ready, rules, view.policy.spec.slo, now=view.now)
    why = None
    if state.limit == limit:
        state, why = _apply_rule(view, rules, state, limit, ready)
        held = why if view.level.missing else held
    if _runs_jobs(view):
        state = _keep_baseline_for_jobs(view, rules, state, ready)
    if why is None or view.level.missing:
        # Missing data is a cause only where it undoes a trial. Any other step would have been taken anyway.
        cause = why if previous.trial or previous.last_trial else None
        why = explain_change(previous, rules, ready, before=limit, after=state.limit or limit).and_(cause)
    return Move(LIMIT, limit, state.limit, why, held), replace(state, counters=read_counters(view))


def _apply_rule(
    view: ServiceView, rules: Concurrency, state: ConcurrencyState, limit: int, ready: int
) -> tuple[ConcurrencyState, Reason | None]:
    """Give this tick's measurements to the rule. Missing data lowers nothing, and undoes earlier decreases."""
    bounds = find_bounds(rules, ready)
    if view.level.missing:
        if not is_settled(view, state):
            return state, None
        return relax(state, limit, bounds, view.now), Code.MissingData(what="; ".join(view.level.missing))
    if _runs_jobs(view):
        bounds = replace(bounds, lowest=bounds.baseline)
    period = measure_tick(view, state, limit)
    if period is None or limit < bounds.lowest:
        return state, None
    return next_limit(state, Context(view.policy.spec, limit_inputs(view), bounds, limit, period, view.now))


def _keep_baseline_for_jobs(
    view: ServiceView, rules: Concurrency, state: ConcurrencyState, ready: int
) -> ConcurrencyState:
    """Restore the baseline, and disregard the jobs' latency until a window after the last, as no client waits."""
    baseline = base_limit(rules, ready)
    limit = state.limit or baseline
    if limit < baseline or (limit == baseline and (view.level.slow or not rules.adaptive)):
        return set_limit(state, baseline, view.now)
    return state


def _runs_jobs(view: ServiceView) -> bool:
    """Return whether HTTP jobs are on the servers."""
    jobs = known(view.service.jobs)
    return jobs is not None and jobs.in_flight > 0


def _why_limit_is_held(view: ServiceView, rules: Concurrency, limit: int, ready: int) -> Reason | None:
    """Return why the limit cannot follow the load, if it is at a bound that the policy does not state."""
    bounds = find_bounds(rules, ready)
    if view.level.slow is not None and view.policy.spec.slo.sets_latency_target:
        has_no_room = limit <= ready and not _runs_jobs(view)
        return Code.NotBelowReady(ready=ready).and_(view.level.slow) if has_no_room else None
    has_default_ceiling = rules.adaptive and "max" not in rules.model_fields_set
    if has_default_ceiling and limit == bounds.highest and sample_usage(view, limit) >= BINDING_USAGE:
        return Code.DefaultCeiling(limit=limit)
    return None


def _propose_while_stopped(
    view: ServiceView, rules: Concurrency, state: ConcurrencyState, limit: int | None
) -> tuple[Move, ConcurrencyState]:
    """Propose a limit of 0 while no server is ready, and restore the previous limit as soon as one is.

    A 0 that Kubernetes can no longer confirm is left to expire.
    """
    scale = view.service.scale
    if view.none_ready:
        meant = isinstance(scale, Known) and scale.value is not None and scale.value.spec_replicas == 0
        return Move(LIMIT, limit, 0, Code.NoneReady(), None if meant else Code.NoneReady()), state
    ready = view.ready or view.service.ready_pods
    if not ready:
        why = scale.reason if isinstance(scale, Unknown) else "Kubernetes does not say it"
        return Move(LIMIT, 0, 0, held=Code.NotKnown(what="whether a server is ready again", why=why)), state
    last_limit = state.limit or base_limit(rules, ready)
    state = follow_fleet(state, last_limit, ready, rules, view.policy.spec.slo, now=view.now)
    why_now = explain_baseline(rules, ready) if state.limit == base_limit(rules, ready) else Code.ReadyAgain()
    return Move(LIMIT, 0, state.limit, why_now), replace(state, since=view.now, slow_periods=0, counters=None)


def report_stopped_queue(view: ServiceView, plan: Plan) -> Plan:
    """Mark the plan as overloaded, without a retry time, while requests are queued and no server is ready."""
    stands = plan.publish is not None and plan.publish.limit == 0 and not plan.publish.asleep and plan.overload is None
    if not stands or view.queue is None or view.queue.depth + view.waiting_at_gateways <= 0:
        return plan
    waits = Code.RequestsWaiting(waiting=view.queue.depth + view.waiting_at_gateways, in_flight=view.queue.in_flight)
    end = Overload(waits.and_(Code.NoneReady()), None)
    return replace(plan, overload=end, publish=plan.publish and replace(plan.publish, overload=end))


def limit_inputs(view: ServiceView) -> LimitInputs:
    """Return what the rule needs to know of the fleet."""
    memory = max((m.facts.memory or 0.0 for m in view.serving), default=0.0)
    full: Reason | None = Code.MemoryFull(memory=memory) if memory >= MEMORY_FULL else None
    may_add_replicas = view.hpa is not None and len(view.serving) < view.hpa.spec.max_replicas
    return LimitInputs(view.ready, str(full or ""), view.level.errors or 0.0, may_add_replicas)


def is_set_each_second(view: ServiceView) -> bool:
    """Return whether the per-second limiter owns the limit, so that a tick must only pass it on.

    That is also assumed while Redis does not say whether the queue has counters.
    """
    queue = view.service.queue
    counted = queue.value.has_counters if isinstance(queue, Known) else isinstance(queue, Unknown)
    return counted and may_be_set_each_second(view.policy)


def may_be_set_each_second(policy: LoadPolicy) -> bool:
    """Return whether the policy qualifies for the per-second limiter: adaptive, enforced, own queue, no token SLO.

    It must not have `admission` or `jobs`, because the queue's counters say nothing about the gateways' requests.
    """
    spec = policy.spec
    rules = spec.concurrency
    if rules is None or spec.slo.tokens or spec.admission is not None or spec.jobs is not None:
        return False
    # A tick may have dropped the assumed token targets, but the limiter sees the policy with them.
    if spec.is_llm and assume_llm_targets(spec.slo, spec.measured_signals).tokens:
        return False
    return rules.adaptive and rules.output is None and spec.mode is Mode.ENFORCE


def _default_limit(view: ServiceView, rules: Concurrency, ready: int) -> int | None:
    """Return the limit that the queue falls back to without a controller, or None if no instance is ready.

    It leaves room for the replicas that the HPA may add, or their CPU usage would never ask for more.
    """
    if ready <= 0:
        return None
    most = ready if view.hpa is None else view.hpa.spec.max_replicas
    return base_limit(rules, max(ready, min(most, MAX_OVERCOMMIT_FACTOR * ready)))
