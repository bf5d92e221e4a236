"""Turn the speeds of the instances into weights, and give the reason for each."""

from collections.abc import Iterator, Mapping
from math import fsum
from statistics import fmean, median_high, median_low

from trimtab_common.policy.schema import Routing
from trimtab_controller.decide.instances import MIN_REQUESTS_FOR_EVIDENCE, UTILISATIONS, InstanceMetrics, Member
from trimtab_controller.decide.outliers import slow_latency_seconds
from trimtab_controller.decide.request_speed import estimate_busy_shares
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.plan import Breakdown
from trimtab_controller.model.reason import Code, Reason

MIN_FLOOR_SHARE = 0.01
"""The lowest weight as a share of an equal share, since an instance without traffic cannot be measured."""
DEFAULT_MAX_SHARE_INSTANCES = 3
"""Without `routing.maxShare`, no instance gets more than this many typical instances would."""
MEMORY_FULL = 0.9
"""From this share of its memory limit on, an instance's weight falls, to half at the limit."""
MIN_SLOW_START_FACTOR = 0.1
"""The share of its weight that a new instance starts with. It is Envoy's default."""
BACKLOG_EXPONENT = 0.35
"""Twice a long backlog lowers a weight by a fifth. It is reported late, so a stronger response would oscillate."""
BACKLOG_SLACK_WINDOWS = 0.1
"""A backlog that a server clears within this share of a rate window hardly counts: it is gone when it is reported."""
MIN_REPORTED_FACTOR = 0.05
"""A factor that changes a weight by less than this is left out of its reason."""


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
    window = view.policy.spec.signals.window
    capacities = _speeds_or_median(instances)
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
    targets = by_capacity if is_llm else _nudge_by_backlog(by_capacity, facts, window)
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
    busy = dict.fromkeys(aims, 1.0) if is_llm else estimate_busy_shares(view.fleet, window)
    breakdown = Breakdown(
        facts, capacities, ramps, aims, by_capacity, targets, floor, most, current_weights, weights, is_llm, busy
    )
    per_request = not is_llm and _lacks_utilisation(instances, slots)
    return breakdown, {m.name: _weight_reason(m, breakdown, per_request=per_request) for m in instances}


def _was_starting(m: Member, view: ServiceView, rules: Routing) -> bool:
    """Return whether an instance's current weight may still be reduced by its slow start."""
    since = m.memory.serving_since
    weight_age = 2.0 * view.policy.spec.interval  # allows for a late tick
    return since is not None and 0.0 <= view.now - since < rules.slowStart + weight_age


def _lacks_utilisation(instances: tuple[Member, ...], slots: int | None) -> bool:
    """Return whether speeds rest on response times alone, because nothing tells how full an instance is."""
    return slots is None and all(UTILISATIONS.isdisjoint(m.memory.known) for m in instances)


def _memory_factor(f: InstanceMetrics) -> float:
    """Return the factor, from 1 down to 0.5, that reduces the weight of an instance whose memory is nearly full."""
    return 1.0 if f.memory is None or f.memory <= MEMORY_FULL else max(1.0 - 5.0 * (f.memory - MEMORY_FULL), 0.5)


def _speeds_or_median(instances: tuple[Member, ...]) -> dict[str, float]:
    """Return each instance's speed. An unknown one gets the fleet's median, or 1 if none is known."""
    typical = median_low([m.memory.capacity for m in instances if m.memory.capacity] or [1.0])
    return {m.name: typical if m.memory.capacity is None else m.memory.capacity for m in instances}


def _nudge_by_backlog(
    shares: Mapping[str, float], facts: Mapping[str, InstanceMetrics], window: float
) -> Mapping[str, float]:
    """Move a little of the shares to the instances with fewer requests in flight. An unknown count is the median."""
    backlogs = {name: backlog for name, f in facts.items() if (backlog := f.backlog) is not None and f.rate is not None}
    if not backlogs:
        return shares
    mean_rps = fmean(facts[name].rate or 0.0 for name in backlogs)
    slack = MIN_REQUESTS_FOR_EVIDENCE + BACKLOG_SLACK_WINDOWS * window * mean_rps
    usual = median_high([backlog for name, backlog in backlogs.items() if facts[name].served] or [0.0])
    nudged = {name: shares[name] / (1.0 + backlogs.get(name, usual) / slack) ** BACKLOG_EXPONENT for name in shares}
    total = fsum(nudged.values())
    return {name: share / total for name, share in nudged.items()}


def _weight_reason(m: Member, breakdown: Breakdown, *, per_request: bool) -> Reason:
    """Return the reason for an instance's weight: its capacity, then each adjustment in the order it was applied."""
    name, f, more = m.name, m.facts, []
    if per_request and m.memory.capacity:
        more.append(Code.PerRequestInFlight())
    more += _health_reasons(f)
    if name in breakdown.slow_start:
        more.append(Code.SlowStart(share=breakdown.slow_start[name]))
    change = breakdown.by_backlog[name] / breakdown.by_capacity[name] - 1.0
    if f.backlog is not None and abs(change) >= MIN_REPORTED_FACTOR:
        more.append(Code.Backlog(in_flight=f.backlog, change=change))
    if breakdown.weight[name] <= 1.001 * breakdown.floor:
        more.append(Code.AtFloor())
    elif 1.0 > breakdown.weight[name] >= 0.999 * breakdown.most:
        more.append(Code.AtMaxShare())
    if breakdown.is_relative:
        code = Code.TokenSpeed if m.memory.capacity else Code.MedianTokenSpeed
        return Reason(code, {"share": breakdown.capacity[name]}, tuple(more))
    code = Code.Capacity if m.memory.capacity else Code.MedianCapacity
    return Reason(code, {"rate": breakdown.capacity[name]}, tuple(more))


def _health_reasons(f: InstanceMetrics) -> Iterator[Reason]:
    """Yield what lowers or caps a weight in an instance's own metrics."""
    if f.errors is not None and f.errors >= MIN_REPORTED_FACTOR:
        yield Code.Errors(errors=f.errors)
    if f.rejections is not None and f.rejections >= MIN_REPORTED_FACTOR:
        yield Code.Rejections(share=f.rejections)
    if f.memory is not None and f.memory > MEMORY_FULL:
        yield Code.MemoryFull(memory=f.memory)
    if f.gaps:
        yield Code.SignalsMissing(signals=", ".join(sorted(f.gaps)))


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
