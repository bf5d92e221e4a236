"""Compute the ranking: each endpoint's state, weight and reason."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from math import fsum, inf, isclose

from trimtab_common.policy.schema import Routing
from trimtab_common.signals import Signal
from trimtab_controller.decide.instances import UTILISATIONS, InstanceMetrics, Member, estimate_capacities
from trimtab_controller.decide.outliers import slow_latency_seconds
from trimtab_controller.decide.routing.ejection import Ejections, ejections_in_force, update_ejections
from trimtab_controller.decide.routing.engines import count_engines
from trimtab_controller.decide.routing.prefix_cache import track_prefix_caches
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.plan import Breakdown, Change, EndpointState, Hold, Plan, Publish, RankedEndpoint
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.sample import last_value
from trimtab_controller.model.state import PrefixCacheState, RoutingState

MIN_REPORTED_CHANGE = 0.01
"""The smallest relative change of a weight that the plan reports."""
MIN_FLOOR_SHARE = 0.01
"""The lowest weight as a share of an equal share, since an instance without traffic cannot be measured."""
DEFAULT_MAX_SHARE_INSTANCES = 3
"""Without `routing.maxShare`, no instance gets more than this many typical instances would."""
MEMORY_FULL = 0.9
"""From this share of its memory limit on, an instance's weight falls, to half at the limit."""
MIN_SLOW_START_FACTOR = 0.1
"""The share of its weight that a new instance starts with. It is Envoy's default."""
MIN_REPORTED_FACTOR = 0.05
"""A factor that changes a weight by less than this is left out of its reason."""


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
        return _with_ranking(plan, state, current_weights, replace(publish, endpoints=()))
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
        return _with_ranking(_with_hold(plan, none_ready), state, current_weights, replace(publish, endpoints=()))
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
    return _with_ranking(replace(plan, breakdown=breakdown), state, current_weights, publish)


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


def _with_ranking(
    plan: Plan, state: RoutingState, current_weights: Mapping[str, float], publish: Publish
) -> tuple[Plan, RoutingState]:
    """Add a ranking and its weight changes to the plan, and remember the weights in the state."""
    rows = publish.endpoints or ()
    plan = replace(plan, publish=publish, changes=(*plan.changes, *_weight_changes(current_weights, rows)))
    return plan, replace(state, weights={row.instance: row.weight for row in rows})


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


def _weight_changes(current_weights: Mapping[str, float], rows: tuple[RankedEndpoint, ...]) -> tuple[Change, ...]:
    """Return a change for each weight that differs noticeably from the published ranking."""
    changes = []
    for row in rows:
        before, weight = current_weights.get(row.instance, 0.0), row.weight
        if weight != before and abs(weight - before) >= MIN_REPORTED_CHANGE * before:
            changes.append(Change(f"weight {row.instance}", before or None, weight, row.why))
    listed, gone = {row.instance for row in rows}, Code.Gone()
    ended = sorted(name for name, weight in current_weights.items() if weight > 0.0 and name not in listed)
    return (*changes, *(Change(f"weight {name}", current_weights[name], None, gone) for name in ended))


def _last_signal_value(m: Member, signal: Signal) -> float | None:
    """Return an instance's latest value of a signal, even if it is stale; None if there is none."""
    return None if m.seen is None or signal not in m.seen.signals else last_value(m.seen.signals[signal])


def max_share(rules: Routing, count: int) -> float:
    """Return the largest weight that one of `count` instances may get."""
    share = (
        DEFAULT_MAX_SHARE_INSTANCES / (DEFAULT_MAX_SHARE_INSTANCES + count - 1)
        if rules.maxShare is None
        else rules.maxShare
    )
    return max(share, 1.0 / count)


def compute_weights(
    view: ServiceView, instances: tuple[Member, ...], back_at: Mapping[str, float], current_weights: Mapping[str, float]
) -> tuple[Breakdown, dict[str, Reason]]:
    """Compute weights that sum to 1 from capacity, memory, slow start and backlog; return their breakdown and reasons.

    Args:
        instances: the instances that may get requests; at least one.
        back_at: when the ejection of each returning instance ended.
        current_weights: the weights that clients use now.
    """
    rules, equal = view.policy.spec.routing, 1.0 / len(instances)
    assert rules is not None  # noqa: S101  weights are decided only when the policy has the section
    facts = {m.name: m.facts for m in instances}
    is_llm = view.policy.spec.is_llm
    concurrency = view.policy.spec.concurrency
    slots = None if concurrency is None else concurrency.perInstance
    capacities = estimate_capacities(instances, slots, is_relative=is_llm)
    ramps = _slow_start_factors(instances, back_at, current_weights, rules.slowStart, view.now)
    overloaded = _mean_response_seconds(facts) > slow_latency_seconds(view.policy.spec)
    # The others are full and the new ones are not, whatever their first samples say.
    needed = ramps.keys() - back_at.keys() if overloaded else frozenset()
    ramps = {name: ramp for name, ramp in ramps.items() if name not in needed}
    aims = {
        name: max(capacity * _memory_factor(facts[name]) * ramps.get(name, 1.0), 1e-9)
        for name, capacity in capacities.items()
    }
    total = fsum(aims.values())
    by_capacity = {name: aim / total for name, aim in aims.items()}
    # An LLM server's requests in flight reflect the length of its responses, and are no backlog.
    targets = by_capacity if is_llm else _balance_backlogs(aims, by_capacity, facts, view.policy.spec.interval)
    floor, most = max(rules.floor, MIN_FLOOR_SHARE) * equal, max_share(rules, len(instances))
    low = {name: equal if name in needed else floor for name in aims}
    high = dict.fromkeys(aims, most)
    # A missing signal might have lowered the weight, so such an instance keeps at most its current share.
    here = fsum(current_weights.get(name, 0.0) for name in aims) or 1.0
    gapped = {
        m.name for m in instances if m.facts.gaps and m.name in current_weights and not _was_starting(m, view, rules)
    }
    high |= {name: max(low[name], min(most, current_weights[name] / here)) for name in gapped}
    if gapped and fsum(high.values()) < 1.0:  # the others get the most that one may, and these the rest
        low |= dict.fromkeys(low.keys() - gapped, most)
        high = dict.fromkeys(aims, most)
    weights = project_onto_bounds(targets, low, high)
    breakdown = Breakdown(
        facts, capacities, ramps, aims, by_capacity, targets, floor, most, current_weights, weights, is_llm
    )
    per_request = not is_llm and _lacks_utilisation(instances, slots)
    return breakdown, {m.name: _weight_reason(m, breakdown, per_request=per_request) for m in instances}


def _was_starting(m: Member, view: ServiceView, rules: Routing) -> bool:
    """Return whether an instance's current weight may still be reduced by its slow start."""
    since = m.memory.serving_since
    weight_age = 2.0 * view.policy.spec.interval  # allows for a late tick
    return since is not None and 0.0 <= view.now - since < rules.slowStart + weight_age


def _lacks_utilisation(instances: tuple[Member, ...], slots: int | None) -> bool:
    """Return whether capacities are only 1 / latency, because nothing tells how full an instance is."""
    return slots is None and all(UTILISATIONS.isdisjoint(m.memory.known) for m in instances)


def _memory_factor(f: InstanceMetrics) -> float:
    """Return the factor, from 1 down to 0.5, that reduces the weight of an instance whose memory is nearly full."""
    return 1.0 if f.memory is None or f.memory <= MEMORY_FULL else max(1.0 - 5.0 * (f.memory - MEMORY_FULL), 0.5)


def _balance_backlogs(
    aims: Mapping[str, float], by_capacity: dict[str, float], facts: Mapping[str, InstanceMetrics], seconds: float
) -> dict[str, float]:
    """Adjust the shares so that after `seconds` each instance has the same backlog relative to its capacity.

    An instance keeps its share by capacity if it lacks a rate, an in-flight count or a utilisation. So do all instances
    if requests outlast `seconds`, because the delayed counts would make the weights oscillate.
    """
    in_flight = {
        name: f.in_flight
        for name, f in facts.items()
        if f.in_flight is not None and f.rate is not None and not UTILISATIONS.isdisjoint(f.fresh)
    }
    amount = seconds * fsum(facts[name].rate or 0.0 for name in in_flight)
    in_time = any(count <= seconds * (facts[name].rate or 0.0) for name, count in in_flight.items())
    if amount <= 0.0 or not any(in_flight.values()) or not in_time:
        return by_capacity
    total = fsum(by_capacity[name] for name in in_flight)
    filled = water_fill({name: aims[name] for name in in_flight}, in_flight, amount)
    return by_capacity | {name: total * share / amount for name, share in filled.items()}


def _weight_reason(m: Member, breakdown: Breakdown, *, per_request: bool) -> Reason:
    """Return the reason for an instance's weight: its capacity, then each adjustment in the order it was applied."""
    name, f, more = m.name, m.facts, []
    if per_request and m.memory.capacity:
        more.append(Code.PerRequestInFlight())
    if f.errors is not None and f.errors >= MIN_REPORTED_FACTOR:
        more.append(Code.Errors(errors=f.errors))
    if f.memory is not None and f.memory > MEMORY_FULL:
        more.append(Code.MemoryFull(memory=f.memory))
    if f.gaps:
        more.append(Code.SignalsMissing(signals=", ".join(sorted(f.gaps))))
    if name in breakdown.slow_start:
        more.append(Code.SlowStart(share=breakdown.slow_start[name]))
    change = breakdown.by_backlog[name] / breakdown.by_capacity[name] - 1.0
    if abs(change) >= MIN_REPORTED_FACTOR:
        more.append(Code.Backlog(in_flight=f.in_flight or 0.0, change=change))
    if breakdown.weight[name] <= 1.001 * breakdown.floor:
        more.append(Code.AtFloor())
    elif 1.0 > breakdown.weight[name] >= 0.999 * breakdown.most:
        more.append(Code.AtMaxShare())
    if breakdown.is_relative:
        code = Code.TokenSpeed if m.memory.capacity else Code.MedianTokenSpeed
        return Reason(code, {"share": breakdown.capacity[name]}, tuple(more))
    code = Code.Capacity if m.memory.capacity else Code.MedianCapacity
    return Reason(code, {"rate": breakdown.capacity[name]}, tuple(more))


def _mean_response_seconds(facts: Mapping[str, InstanceMetrics]) -> float:
    """Return the fleet's mean response time by Little's law, falling back to the slower-moving latency metric."""
    rates = {name: f.rate or 0.0 for name, f in facts.items()}
    in_flight = fsum((f.latency or 0.0) * rates[n] if f.in_flight is None else f.in_flight for n, f in facts.items())
    return in_flight / rate if (rate := fsum(rates.values())) > 0.0 else 0.0


def _slow_start_factors(
    instances: tuple[Member, ...],
    back_at: Mapping[str, float],
    current_weights: Mapping[str, float],
    seconds: float,
    now: float,
) -> dict[str, float]:
    """Return the slow-start factor of each instance that began to serve within `seconds`; empty if all of them did."""
    ramps = {}
    for m in instances:
        since = back_at.get(m.name, m.memory.serving_since)
        if since is not None and 0.0 <= now - since < seconds:
            # It keeps the weight that it already has, unless that was published for a previous pod.
            had = min(1.0, current_weights.get(m.name, 0.0) * len(instances)) if now > since else 0.0
            ramps[m.name] = max(MIN_SLOW_START_FACTOR, (now - since) / seconds, had)
    return ramps if len(ramps) < len(instances) else {}


def project_onto_bounds(
    targets: Mapping[str, float], low: Mapping[str, float], high: Mapping[str, float]
) -> dict[str, float]:
    """Return shares that sum to 1 and are as proportional to `targets` as each one's lower and upper bound allow.

    As in CSS flexbox, the side with the larger total violation is fixed first, and the rest is redistributed.
    """
    shares: dict[str, float] = {}
    free = {name: max(target, 1e-12) for name, target in targets.items()}
    while free:
        scale = max(0.0, 1.0 - fsum(shares.values())) / fsum(free.values())
        bounded = {name: min(max(scale * target, low[name]), high[name]) for name, target in free.items()}
        over = fsum(bounded.values()) - scale * fsum(free.values())
        done = {n: x for n, x in bounded.items() if (x - scale * free[n]) * over > 0.0}
        if abs(over) <= 1e-12 or not done:
            shares |= bounded
            break
        shares |= done
        free = {name: target for name, target in free.items() if name not in done}
    total = fsum(shares.values())
    return {name: shares[name] / total if total > 0.0 else 1.0 / len(targets) for name in targets}


def water_fill(capacities: Mapping[str, float], backlogs: Mapping[str, float], amount: float) -> dict[str, float]:
    """Distribute `amount` new requests so that backlog / capacity becomes equal on every instance that gets any.

    x_i = max(0, level * capacity_i - backlog_i), with the x_i summing to `amount` (Dahlin 2000).

    Args:
        capacities: positive, by instance.
        backlogs: the requests in flight, by instance.
        amount: positive.
    """
    width = held = 0.0
    level = inf
    for mark, name in sorted((backlogs[name] / capacity, name) for name, capacity in capacities.items()):
        if level <= mark:
            break
        width += capacities[name]
        held += backlogs[name]
        level = (amount + held) / width
    return {name: max(0.0, level * capacity - backlogs[name]) for name, capacity in capacities.items()}
