"""Compute the ranking: each endpoint's state, weight and reason."""

from collections.abc import Mapping
from dataclasses import replace
from math import fsum, isclose

from trimtab_common.signals import Signal
from trimtab_controller.decide.instances import Member
from trimtab_controller.decide.routing.changes import differ_clearly, list_changes
from trimtab_controller.decide.routing.ejection import Ejections, ejections_in_force, update_ejections
from trimtab_controller.decide.routing.engines import count_engines
from trimtab_controller.decide.routing.prefix_cache import track_prefix_caches
from trimtab_controller.decide.routing.weights import compute_weights, max_share, project_onto_bounds
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.plan import EndpointState, Hold, Plan, Publish, RankedEndpoint
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.sample import last_value
from trimtab_controller.model.state import PrefixCacheState, RoutingState


def decide(view: ServiceView, state: RoutingState, plan: Plan) -> tuple[Plan, RoutingState]:
    """Add the ranking to the plan, and return the new routing state.

    A plan without a ranking keeps the published one. An empty ranking means that no instance serves.
    """
    if view.policy.spec.routing is None or plan.publish is None:
        return plan, state
    return _rank(view, state, plan, plan.publish, update_ejections(view, state.records))


def rerank(view: ServiceView, state: RoutingState, plan: Plan, publish: Publish) -> tuple[Plan, RoutingState]:
    """Rank a changed set of instances on the last tick's metrics, which start no ejection a second time."""
    ejections = ejections_in_force(view, state.records, panic=publish.panic)
    return _rank(view, state, plan, publish, ejections)


def _rank(
    view: ServiceView, state: RoutingState, plan: Plan, publish: Publish, ejections: Ejections
) -> tuple[Plan, RoutingState]:
    """Add the ranking to the plan, given the ejections, and return the new routing state."""
    assert view.policy.spec.routing is not None  # noqa: S101  weights are decided only when the policy has the section
    current_weights = view.ranking or state.weights
    state = RoutingState(current_weights, ejections.records, track_prefix_caches(view, state.caches))
    publish = replace(publish, panic=ejections.panic)
    plan = replace(plan, publish=publish)
    if view.service.instances_complete and all(m.ending for m in view.fleet):
        return _with_ranking(view, plan, state, replace(publish, endpoints=()))
    ready = [m for m in view.fleet if m.routable]
    without_address = [m.name for m in ready if m.memory.endpoint is None]
    addressable = tuple(m for m in ready if m.memory.endpoint is not None)
    if all(m.name in ejections.ejected for m in addressable):  # the servers that took their share are gone
        ejections = replace(ejections, ejected={})
    eligible = tuple(m for m in addressable if m.name not in ejections.ejected)
    if any(name in current_weights for name in without_address):
        kept = Code.WeightsKept(why=str(Code.NoAddress(instances=", ".join(without_address))))
        return _keep_ranking(view, plan, kept), state
    for name in without_address:
        plan = _with_hold(plan, Code.NoAddress(instances=name), f"weight {name}")
    if not eligible:
        none_ready = Code.NoInstance(what="ready" if view.fleet else "known")
        if not view.service.instances_complete or (ready and not current_weights):
            return _keep_ranking(view, plan, none_ready), state
        return _with_ranking(view, _with_hold(plan, none_ready), state, replace(publish, endpoints=()))
    problem, breakdown = view.service.metrics_problem, None
    if problem is not None:
        kept, most = Code.WeightsKept(why=f"Prometheus: {problem}"), max_share(view.policy.spec.routing, len(eligible))
        plan, weights = _with_hold(plan, kept), _carry_over_weights(eligible, current_weights, most)
        reasons: Mapping[str, Reason] = dict.fromkeys(weights, kept)
    elif ejections.panic:
        weights = {m.name: 1.0 / len(eligible) for m in eligible}
        reasons = dict.fromkeys(weights, Code.Panic())
    else:
        breakdown, reasons = compute_weights(view, eligible, ejections.back_at, current_weights)
        weights = dict(breakdown.weight)
    rows = _ranking_rows(view, weights, {**reasons, **ejections.ejected}, ejections, state.caches)
    fault = _find_duplicate_address(rows) if isclose(fsum(weights.values()), 1.0) else Code.NoSum()
    if fault is not None:
        return _keep_ranking(view, plan, fault), state
    utilisations = [m.facts.utilisation for m in eligible if m.facts.utilisation is not None]
    utilisation = round(fsum(utilisations) / len(eligible), 3) if utilisations else None
    publish = replace(publish, endpoints=rows, utilisation=utilisation)
    return _with_ranking(view, replace(plan, breakdown=breakdown), state, publish)


def _find_duplicate_address(rows: tuple[RankedEndpoint, ...]) -> Reason | None:
    """Return a reason if two instances have the same endpoint, which clients would reject; otherwise None."""
    names: dict[str, str] = {}
    for row in rows:
        one = names.setdefault(row.endpoint, row.instance)
        if one != row.instance:
            return Code.SameAddress(one=one, other=row.instance, endpoint=row.endpoint)
    return None


def _with_hold(plan: Plan, why: Reason, field: str = "weights") -> Plan:
    """Return the plan with a hold on the weights, or on one instance's weight."""
    return replace(plan, holds=(*plan.holds, Hold(field, why)))


def _keep_ranking(view: ServiceView, plan: Plan, why: Reason) -> Plan:
    """Return the plan with a hold on the weights. Instances that are gone or take no requests still lose their rows."""
    listed = {m.name: m for m in view.fleet if not m.ending}
    dropped = tuple(
        name for name, weight in view.ranking.items() if name not in listed or (weight and not listed[name].routable)
    )
    if dropped and plan.publish is not None:
        plan = replace(plan, publish=replace(plan.publish, amends_ranking=True, dropped=dropped))
    return _with_hold(plan, why)


def _with_ranking(view: ServiceView, plan: Plan, state: RoutingState, publish: Publish) -> tuple[Plan, RoutingState]:
    """Add a ranking and any clear changes of its weights to the plan, and remember the weights in the state."""
    rows = publish.endpoints or ()
    weights = {row.instance: row.weight for row in rows}
    changes = list_changes(state.weights, rows) if differ_clearly(view, state.weights, weights) else ()
    plan = replace(plan, publish=publish, changes=(*plan.changes, *changes))
    return plan, replace(state, weights=weights)


def _carry_over_weights(
    free: tuple[Member, ...], current_weights: Mapping[str, float], most: float
) -> dict[str, float]:
    """Keep the current weights for the remaining instances, capped at `most`. A new instance gets their mean."""
    here = [current_weights[m.name] for m in free if current_weights.get(m.name)]
    usual = fsum(here) / len(here) if here else 1.0
    targets = {m.name: current_weights.get(m.name) or usual for m in free}
    return project_onto_bounds(targets, dict.fromkeys(targets, 0.0), dict.fromkeys(targets, most))


def _ranking_rows(
    view: ServiceView,
    weights: Mapping[str, float],
    reasons: Mapping[str, Reason],
    judged: Ejections,
    caches: Mapping[str, PrefixCacheState],
) -> tuple[RankedEndpoint, ...]:
    """Return a row for each addressable instance that is not terminating, by descending weight and then by name."""
    listed = [m for m in view.fleet if m.memory.endpoint is not None and not m.ending]
    # The fleet comes by name, and sorting keeps that order among equals.
    listed.sort(key=lambda m: -round(weights.get(m.name, 0.0), 12))
    rows, not_ready = [], Code.NotReady()
    for position, m in enumerate(listed, start=1):
        name, f = m.name, m.facts
        latency, cpu, memory = f.latency, f.cpu, f.memory
        if f.stale:
            latency = _last_signal_value(m, Signal.LATENCY) if latency is None else latency
            cpu = _last_signal_value(m, Signal.CPU) if cpu is None else cpu
            memory = _last_signal_value(m, Signal.MEMORY) if memory is None else memory
        state = EndpointState.SERVING
        if not m.routable:
            state = EndpointState.WARMING
        elif name in judged.ejected:
            state = EndpointState.EJECTED
        elif not view.trusted or m.seen is None or (f.no_fresh_rate and (m.memory.capacity is not None or f.stale)):
            state = EndpointState.STALE
        why = reasons[name] if m.routable else not_ready
        if not m.routable and _last_signal_value(m, Signal.AWAKE) == 0.0:
            why = Code.ServerAsleep()
        if m.seen is not None and m.seen.down:
            state = EndpointState.DOWN
            why = Code.ServerDown()
        endpoint, weight = m.memory.endpoint or "", weights.get(name, 0.0)
        row = RankedEndpoint(endpoint, name, position, weight, state, f.age, latency, cpu, memory, why)
        if cache := caches.get(name):
            engines = count_engines(m, view, cache)
            row = replace(row, cache_tokens=cache.tokens, serving_since=cache.serving_since, engines=engines)
        rows.append(row)
    return tuple(rows)


def _last_signal_value(m: Member, signal: Signal) -> float | None:
    """Return an instance's latest value of a signal, even if it is stale; None if there is none."""
    return None if m.seen is None or signal not in m.seen.signals else last_value(m.seen.signals[signal])
