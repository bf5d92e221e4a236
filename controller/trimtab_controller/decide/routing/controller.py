"""The ranking of one tick: one row for each endpoint, with its state, its weight and the reason."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from math import fsum, inf, isclose

from trimtab_controller.decide.instances import UTILISATIONS, Facts, Member, estimate
from trimtab_controller.decide.outliers import slow_from
from trimtab_controller.decide.routing.ejection import Ejections, eject
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.plan import Breakdown, Change, EndpointState, Hold, Plan, Publish, RankedEndpoint
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.sample import Signal, last_value
from trimtab_controller.model.state import RoutingState
from trimtab_controller.policy.schema import Routing

VISIBLE = 0.01
"""Relative change of a weight that is worth a line in the plan."""
LEAST_FLOOR = 0.01
"""Floor of the floor, as a share of an equal share: an instance that gets nothing can never be measured again."""
TYPICAL = 3
"""Without `routing.maxShare` no instance gets more than so many usual ones would."""
MEMORY_FULL = 0.9
"""Memory use, ratio of the limit, from which an instance gets less, down to half at the limit."""
SLOW_START_LEAST = 0.1
"""What a new instance's weight begins with, as a share of its own (Envoy's default too)."""
NOTED = 0.05
"""A factor that changes a weight by less is left out of the reasons."""


def decide(view: ServiceView, state: RoutingState, plan: Plan) -> tuple[Plan, RoutingState]:
    """The plan with the ranking. Without one, the ranking that stands must stay; an empty one says that none serves."""
    if view.policy.spec.routing is None or plan.publish is None:
        return plan, state
    standing = view.ranking or state.weights
    judged = eject(view, state.records)
    state = RoutingState(standing, judged.records)
    publish = replace(plan.publish, panic=True) if judged.panic else plan.publish
    plan = replace(plan, publish=publish) if judged.panic else plan
    if view.service.instances_complete and all(m.ending for m in view.fleet):
        return _published(plan, state, standing, replace(publish, endpoints=()))
    ready = [m for m in view.fleet if m.routable]
    lost = [m.name for m in ready if m.memory.endpoint is None]
    free = tuple(m for m in ready if m.memory.endpoint is not None and m.name not in judged.ejected)
    if any(name in standing for name in lost):
        return _held(plan, Code.WeightsKept(why=str(Code.NoAddress(instances=", ".join(lost))))), state
    for name in lost:
        plan = _held(plan, Code.NoAddress(instances=name), f"weight {name}")
    if not free:
        return _held(plan, Code.NoInstance(what="ready" if view.fleet else "known")), state
    problem, made = view.service.metrics_problem, None
    if problem is not None:
        kept, most = Code.WeightsKept(why=f"Prometheus: {problem}"), most_share(view.policy.spec.routing, len(free))
        plan, weights = _held(plan, kept), _kept(free, standing, most)
        reasons: Mapping[str, Reason] = dict.fromkeys(weights, kept)
    elif judged.panic:
        weights = {m.name: 1.0 / len(free) for m in free}
        reasons = dict.fromkeys(weights, Code.Panic())
    else:
        made, reasons = weigh(view, free, judged.back_at, standing)
        weights = dict(made.weight)
    rows = _rows(view, weights, {**reasons, **judged.ejected}, judged)
    fault = _same_address(rows) if isclose(fsum(weights.values()), 1.0) else Code.NoSum()
    if fault is not None:
        return _held(plan, fault), state
    utilisations = [m.facts.utilisation for m in free if m.facts.utilisation is not None]
    utilisation = round(fsum(utilisations) / len(free), 3) if utilisations else None
    publish = replace(publish, endpoints=rows, utilisation=utilisation)
    return _published(replace(plan, breakdown=made), state, standing, publish)


def _same_address(rows: tuple[RankedEndpoint, ...]) -> Reason | None:
    """Clients refuse a ranking with one address for two instances: one of them would get no request."""
    names: dict[str, str] = {}
    for row in rows:
        one = names.setdefault(row.endpoint, row.instance)
        if one != row.instance:
            return Code.SameAddress(one=one, other=row.instance, endpoint=row.endpoint)
    return None


def _held(plan: Plan, why: Reason, field: str = "weights") -> Plan:
    return replace(plan, holds=(*plan.holds, Hold(field, why)))


def _published(
    plan: Plan, state: RoutingState, standing: Mapping[str, float], publish: Publish
) -> tuple[Plan, RoutingState]:
    rows = publish.endpoints or ()
    plan = replace(plan, publish=publish, changes=(*plan.changes, *_changes(standing, rows)))
    return plan, RoutingState({row.instance: row.weight for row in rows}, state.records)


def _kept(free: tuple[Member, ...], standing: Mapping[str, float], most: float) -> dict[str, float]:
    """The weights that stand, of those that are here, none above `most`; a new one gets what they have on average."""
    here = [standing[m.name] for m in free if standing.get(m.name)]
    usual = fsum(here) / len(here) if here else 1.0
    targets = {m.name: standing.get(m.name) or usual for m in free}
    return project(targets, dict.fromkeys(targets, 0.0), dict.fromkeys(targets, most))


def _rows(
    view: ServiceView, weights: Mapping[str, float], reasons: Mapping[str, Reason], judged: Ejections
) -> tuple[RankedEndpoint, ...]:
    """Heaviest first, then by name. A pod that is ending is not listed."""
    listed = [m for m in view.fleet if m.memory.endpoint is not None and not m.ending]
    # The fleet comes by name, and sorting keeps that order among equals.
    listed.sort(key=lambda m: -round(weights.get(m.name, 0.0), 12))
    rows, not_ready = [], Code.NotReady()
    for position, m in enumerate(listed, start=1):
        name, f = m.name, m.facts
        latency, cpu, memory = f.latency, f.cpu, f.memory
        if f.stale:
            latency = _last(m, Signal.LATENCY) if latency is None else latency
            cpu = _last(m, Signal.CPU) if cpu is None else cpu
            memory = _last(m, Signal.MEMORY) if memory is None else memory
        state = EndpointState.SERVING
        if not m.routable:
            state = EndpointState.WARMING
        elif name in judged.ejected:
            state = EndpointState.EJECTED
        elif not view.trusted or m.seen is None or (f.dark and (m.memory.capacity is not None or f.stale)):
            state = EndpointState.STALE
        why = reasons[name] if m.routable else not_ready
        if not m.routable and _last(m, Signal.AWAKE) == 0.0:
            why = Code.ServerAsleep()
        endpoint, weight = m.memory.endpoint or "", weights.get(name, 0.0)
        rows.append(RankedEndpoint(endpoint, name, position, weight, state, f.age, latency, cpu, memory, why))
    return tuple(rows)


def _changes(standing: Mapping[str, float], rows: tuple[RankedEndpoint, ...]) -> tuple[Change, ...]:
    """The weights that moved visibly against the ranking that stands."""
    changes = []
    for row in rows:
        before, weight = standing.get(row.instance, 0.0), row.weight
        if weight != before and abs(weight - before) >= VISIBLE * before:
            changes.append(Change(f"weight {row.instance}", before or None, weight, row.why))
    listed, gone = {row.instance for row in rows}, Code.Gone()
    ended = sorted(name for name, weight in standing.items() if weight > 0.0 and name not in listed)
    return (*changes, *(Change(f"weight {name}", standing[name], None, gone) for name in ended))


def _last(m: Member, signal: Signal) -> float | None:
    return None if m.seen is None or signal not in m.seen.signals else last_value(m.seen.signals[signal])


def most_share(rules: Routing, count: int) -> float:
    """The largest share that one of `count` instances may get."""
    share = TYPICAL / (TYPICAL + count - 1) if rules.maxShare is None else rules.maxShare
    return max(share, 1.0 / count)


def weigh(
    view: ServiceView, instances: tuple[Member, ...], back_at: Mapping[str, float], standing: Mapping[str, float]
) -> tuple[Breakdown, dict[str, Reason]]:
    """The weights, which sum to 1, with what made them, and the reasons.

    Args:
        instances: those that may get requests; at least one.
        back_at: when the ejections of those that come back slowly ended.
        standing: the weights that clients use now.
    """
    rules, equal = view.policy.spec.routing, 1.0 / len(instances)
    assert rules is not None  # noqa: S101  weights are decided only when the policy has the section
    facts = {m.name: m.facts for m in instances}
    capacities = estimate(instances)
    ramps = _ramps(instances, back_at, standing, rules.slowStart, view.now)
    overloaded = _seconds_inside(facts) > slow_from(view.policy.spec)
    # The others are full and the new ones are not, whatever their first samples say.
    needed = ramps.keys() - back_at.keys() if overloaded else frozenset()
    ramps = {name: ramp for name, ramp in ramps.items() if name not in needed}
    aims = {
        name: max(capacity * _memory(facts[name]) * ramps.get(name, 1.0), 1e-9) for name, capacity in capacities.items()
    }
    total = fsum(aims.values())
    by_capacity = {name: aim / total for name, aim in aims.items()}
    targets = _by_backlog(aims, by_capacity, facts, view.policy.spec.interval)
    floor, most = max(rules.floor, LEAST_FLOOR) * equal, most_share(rules, len(instances))
    low = {name: equal if name in needed else floor for name in aims}
    high = dict.fromkeys(aims, most)
    # The missing signal may be one that would lower the weight. So the instance keeps at most its present part among these instances.
    here = fsum(standing.get(name, 0.0) for name in aims) or 1.0
    gapped = {name for name, f in facts.items() if f.gaps and name in standing}
    high |= {name: max(low[name], min(most, standing[name] / here)) for name in gapped}
    if gapped and fsum(high.values()) < 1.0:  # the others get the most that one may, and these the rest
        low |= dict.fromkeys(low.keys() - gapped, most)
        high = dict.fromkeys(aims, most)
    weights = project(targets, low, high)
    made = Breakdown(facts, capacities, ramps, aims, by_capacity, targets, floor, most, standing, weights)
    return made, {m.name: _why(m, made) for m in instances}


def _memory(f: Facts) -> float:
    """The factor of an instance whose memory is nearly full."""
    return 1.0 if f.memory is None or f.memory <= MEMORY_FULL else max(1.0 - 5.0 * (f.memory - MEMORY_FULL), 0.5)


def _by_backlog(
    aims: Mapping[str, float], by_capacity: dict[str, float], facts: Mapping[str, Facts], seconds: float
) -> dict[str, float]:
    """Shares of the requests until the next ranking, so that each instance then has as much inside for its capacity.

    One that does not tell its rate or what is inside keeps its share by capacity: no data is not zero. So does one that tells no
    utilisation: its capacity is 1 / response time, and has fallen already. So do all while requests take longer than that time on each
    instance: what is inside is then told too late, and most requests would go to one instance and then to another.
    """
    inside = {
        name: f.in_flight
        for name, f in facts.items()
        if f.in_flight is not None and f.rate is not None and not UTILISATIONS.isdisjoint(f.fresh)
    }
    amount = seconds * fsum(facts[name].rate or 0.0 for name in inside)
    in_time = any(count <= seconds * (facts[name].rate or 0.0) for name, count in inside.items())
    if amount <= 0.0 or not any(inside.values()) or not in_time:
        return by_capacity
    total = fsum(by_capacity[name] for name in inside)
    filled = fill({name: aims[name] for name in inside}, inside, amount)
    return by_capacity | {name: total * share / amount for name, share in filled.items()}


def _why(m: Member, made: Breakdown) -> Reason:
    """What made its weight, in the order in which it was made."""
    name, f, more = m.name, m.facts, []
    if f.errors is not None and f.errors >= NOTED:
        more.append(Code.Errors(errors=f.errors))
    if f.memory is not None and f.memory > MEMORY_FULL:
        more.append(Code.MemoryFull(memory=f.memory))
    if f.gaps:
        more.append(Code.SignalsMissing(signals=", ".join(sorted(f.gaps))))
    if name in made.slow_start:
        more.append(Code.SlowStart(share=made.slow_start[name]))
    change = made.by_backlog[name] / made.by_capacity[name] - 1.0
    if abs(change) >= NOTED:
        more.append(Code.Backlog(in_flight=f.in_flight or 0.0, change=change))
    if made.weight[name] <= 1.001 * made.floor:
        more.append(Code.AtFloor())
    elif 1.0 > made.weight[name] >= 0.999 * made.most:
        more.append(Code.AtMaxShare())
    code = Code.Capacity if m.memory.capacity else Code.MedianCapacity
    return Reason(code, {"rate": made.capacity[name]}, tuple(more))


def _seconds_inside(facts: Mapping[str, Facts]) -> float:
    """How long requests take: what is inside now ÷ the rate. Response times lag; they count where nothing else is told."""
    rates = {name: f.rate or 0.0 for name, f in facts.items()}
    inside = fsum((f.latency or 0.0) * rates[n] if f.in_flight is None else f.in_flight for n, f in facts.items())
    return inside / rate if (rate := fsum(rates.values())) > 0.0 else 0.0


def _ramps(
    instances: tuple[Member, ...],
    back_at: Mapping[str, float],
    standing: Mapping[str, float],
    seconds: float,
    now: float,
) -> dict[str, float]:
    """The slow-start factor of those that began to serve within that time; none when all did, as it would change nothing."""
    ramps = {}
    for m in instances:
        since = back_at.get(m.name, m.memory.serving_since)
        if since is not None and 0.0 <= now - since < seconds:
            # What it has already it keeps; what stands at its first moment was another pod's.
            had = min(1.0, standing.get(m.name, 0.0) * len(instances)) if now > since else 0.0
            ramps[m.name] = max(SLOW_START_LEAST, (now - since) / seconds, had)
    return ramps if len(ramps) < len(instances) else {}


def project(targets: Mapping[str, float], low: Mapping[str, float], high: Mapping[str, float]) -> dict[str, float]:
    """Shares as proportional to `targets` as the bounds allow, summing to 1; bounds that cannot be kept give way.

    Whichever bound is broken by more in sum is settled first, and the rest shared anew: as CSS flexbox resolves lengths.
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


def fill(capacities: Mapping[str, float], backlogs: Mapping[str, float], amount: float) -> dict[str, float]:
    """Water-filling: `amount` poured over what each already holds, so that level ÷ capacity is the same wherever it flows.

    x_i = max(0, θ × capacity_i − backlog_i) with Σ x = amount (Dahlin 2000: load interpreted by its age). The greater the
    amount against the backlogs, the closer to shares by capacity.

    Args:
        capacities: above 0.
        backlogs: requests inside, by the same names.
        amount: requests to come, above 0.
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
