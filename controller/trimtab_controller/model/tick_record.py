"""One tick of one policy as plain JSON types: all that log, journal, page and `trimtab status` tell of it is worded here."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import asdict, replace
from typing import Any

from trimtab_controller.model.codec import encode_snapshot
from trimtab_controller.model.plan import EndpointState, Plan, RankedEndpoint
from trimtab_controller.model.reason import AS_WANTED, WAITING, Code, plain
from trimtab_controller.model.redaction import SizeLimiter, redact
from trimtab_controller.model.sample import Fresh, Signal, fresh_of
from trimtab_controller.model.snapshot import Known, Reading, ServiceSnapshot, Unknown, known
from trimtab_controller.model.tick import PolicyTick

MOST_INSTANCES = 100
"""A larger fleet's record holds those that moved the most or are in trouble, and says how many are left out."""
MOST_NOTES = 8
_WHOLE_HPA = AS_WANTED | {Code.Refused, Code.Failed}
"""Holds of the HPA that stand for its bounds too."""


def decision(tick: PolicyTick) -> dict[str, Any]:
    """What the log says; the journal adds `detail`."""
    plan = tick.plan
    return {
        "policy": plan.policy,
        "sentence": plan.sentence(applied=tick.applied),
        "applied": tick.applied,
        "changes": plain(plan.changes),
        "holds": plain(plan.holds),
        "outcomes": [{"actuator": o.actuator, "result": o.result.value, "detail": o.detail} for o in tick.outcomes],
    }


def detail(tick: PolicyTick) -> dict[str, Any]:
    """What the decision saw, and how each number was made."""
    plan, service = tick.plan, tick.service
    rows = () if plan.publish is None else plan.publish.endpoints or ()
    shown = _chosen(plan, rows)
    named = {row.instance for row in shown}
    instances_shown = service.instances
    if len(instances_shown) > MOST_INSTANCES:
        instances_shown = tuple(i for i in instances_shown if not shown or i.name in named)[:MOST_INSTANCES]
    return {
        "inputs": _inputs(replace(service, instances=instances_shown)),
        "endpoints": [
            {
                "instance": row.instance,
                "rank": row.rank,
                "state": row.state.value,
                **({} if plan.breakdown is None else plan.breakdown.of(row.instance)),
                "why": str(row.why),
            }
            for row in shown
        ],
        "left_out": max(len(rows) - len(shown), len(service.instances) - len(instances_shown)),
        "panic": plan.publish is not None and plan.publish.panic,
        "proposals": _proposals(plan, service),
    }


def _inputs(service: ServiceSnapshot) -> dict[str, Any]:
    """Encode the snapshot for the journal, without secrets and within the size limits."""
    if (hpa := known(service.hpa)) is not None:
        service = replace(service, hpa=Known(redact(hpa)))
    encoded = encode_snapshot(service)
    del encoded["policy"], encoded["at"]  # the record has them at its top level
    limiter = SizeLimiter()
    inputs: dict[str, Any] = limiter.limit(encoded)
    published = known(service.published)
    inputs["limit"] = None if published is None else published.limit
    if limiter.dropped_entries:
        inputs["truncated"] = True
    return inputs


def _chosen(plan: Plan, rows: tuple[RankedEndpoint, ...]) -> tuple[RankedEndpoint, ...]:
    if len(rows) <= MOST_INSTANCES:
        return rows
    before = {} if plan.breakdown is None else plan.breakdown.before
    foremost = sorted(
        rows, key=lambda r: (r.state is EndpointState.SERVING, -abs(r.weight - before.get(r.instance, 0.0)))
    )
    return tuple(sorted(foremost[:MOST_INSTANCES], key=lambda row: row.rank))


def _proposals(plan: Plan, service: ServiceSnapshot) -> list[dict[str, Any]]:
    """What stands, what was asked for and what is set, of the limit and the bounds, moved or not."""
    stands: dict[str, int | None] = {}
    if plan.publish is not None and plan.publish.limit is not None:
        published = known(service.published)
        stands["limit"] = None if published is None else published.limit
    if (hpa := known(service.hpa)) is not None:
        stands |= {"minReplicas": hpa.spec.min_replicas, "maxReplicas": hpa.spec.max_replicas}
    changes = {change.field: change for change in plan.changes}
    holds = {hold.field: hold for hold in plan.holds}
    hpa_hold = next((hold for hold in plan.holds if hold.field == "hpa" and hold.reason.code in _WHOLE_HPA), None)
    proposals = []
    for name in ("limit", "minReplicas", "maxReplicas"):
        change, hold = changes.get(name), holds.get(name)
        hold = hpa_hold if hold is None and change is None and name != "limit" else hold
        if name not in stands and change is None:
            continue
        before = stands.get(name)
        decided = plan.publish.limit if name == "limit" and plan.publish else before
        after = decided if change is None else change.after
        asked = next((told.asked for told in (change, hold) if told is not None and told.asked is not None), after)
        why, held = (str(told.reason) if told is not None else "" for told in (change, hold))
        proposals.append({"field": name, "before": before, "asked": asked, "after": after, "reason": why, "held": held})
    return proposals


def reading(said: Reading[Any], shown: Callable[[Any], dict[str, Any]] = asdict) -> dict[str, Any] | None:
    """What a system answered, that there is none, or why it is not known; None when it was not asked."""
    match said:
        case Known(value=value):
            return {"absent": True} if value is None else shown(value)
        case Unknown(reason=reason):
            return {"unknown": reason}
        case _:
            return None


# The page


def figures(tick: PolicyTick) -> dict[str, float | None]:
    """The service in a few numbers; None where nothing is known."""
    plan, service = tick.plan, tick.service
    hpa, scale, queue = known(service.hpa), known(service.scale), known(service.queue)
    stands = known(service.published)
    limit = None if stands is None else stands.limit
    rate, failed = [], []
    for instance in service.instances:
        one, errors = fresh_of(instance.signals, Signal.RATE), fresh_of(instance.signals, Signal.ERRORS)
        if one is not None:
            rate.append(one)
            if errors is not None:
                failed.append(one * errors)
    return {
        "limit": limit if plan.publish is None or plan.publish.limit is None else plan.publish.limit,
        "in_flight": None if queue is None else queue.in_flight,
        "waiting": None if queue is None else queue.depth,
        "replicas": None if scale is None else scale.status_replicas,
        "desired_replicas": None if hpa is None else hpa.desired_replicas,
        "min_replicas": None if hpa is None else hpa.spec.min_replicas,
        "max_replicas": None if hpa is None else hpa.spec.max_replicas,
        "rate": sum(rate) if rate else None,
        "errors": sum(failed) if failed else None,
    }


def weights(tick: PolicyTick) -> Mapping[str, float]:
    """The share of each instance: what stands in Redis, and what this tick has decided."""
    stands, publish = known(tick.service.published), tick.plan.publish
    before = {} if stands is None else stands.weights
    if publish is None or publish.endpoints is None:
        return before
    return {**before, **{row.instance: row.weight for row in publish.endpoints}}


def instances(tick: PolicyTick) -> list[dict[str, Any]]:
    """A row for each instance: those in trouble first, then by share. What stands in Redis stays in sight."""
    service, shares = tick.service, weights(tick)
    ranked = {row.instance: row for row in (tick.plan.publish and tick.plan.publish.endpoints) or ()}
    rows = []
    for instance in service.instances:
        row = ranked.get(instance.name)
        signals = {signal.value: s.value for signal, s in instance.signals.items() if isinstance(s, Fresh)}
        rows.append(
            {
                "instance": instance.name,
                "endpoint": instance.endpoint,
                "state": None if row is None else row.state.value,
                "weight": shares.get(instance.name),
                "age": None if row is None else row.age,
                "why": "" if row is None else str(row.why),
                "latency": signals.get("latency"),
                "signals": signals,
            }
        )
    if not service.instances_complete:
        why = "not seen now; its weight stands in Redis"
        gone = {"endpoint": None, "state": EndpointState.STALE.value, "age": None, "why": why, "latency": None}
        unseen = shares.keys() - {instance.name for instance in service.instances}
        rows += [{"instance": name, "weight": shares[name], "signals": {}, **gone} for name in unseen]
    return sorted(
        rows, key=lambda r: (r["state"] in {None, EndpointState.SERVING}, -(r["weight"] or 0.0), r["instance"])
    )


def standing(tick: PolicyTick) -> tuple[str, str]:
    """How the service stands against its SLO, in one word and in a sentence."""
    scale, level, publish = known(tick.service.scale), tick.plan.level, tick.plan.publish
    if scale is not None and scale.spec_replicas == scale.status_replicas == 0:
        why = (str(hold.reason) for hold in tick.plan.holds if hold.reason.code is Code.Asleep)
        return "asleep", next(why, "no replica runs")
    if scale is not None and publish is not None and publish.asleep and tick.service.ready_pods == 0:
        return "asleep", "it wakes, and no server is ready yet"
    if level is None or (level.latency is None and level.missing):
        return "unknown", "; ".join(level.missing) if level else ""
    broken = [str(reason) for reason in (level.slow, level.failing) if reason is not None]
    if broken:
        return "over", "; ".join(broken)
    return ("idle", "no requests") if level.latency is None else ("kept", "")


def notes(tick: PolicyTick) -> list[dict[str, str]]:
    """What a person should know now, the worst first."""
    plan, notes = tick.plan, list[tuple[str, str]]()
    if tick.service.metrics_problem is not None:
        notes.append(("no data", f"Prometheus: {tick.service.metrics_problem}"))
    if plan.overload is not None:
        notes.append(("overloaded", str(plan.overload.reason)))
    rows = (plan.publish and plan.publish.endpoints) or ()
    notes += [("instance", f"{row.instance}: {row.why}") for row in rows if row.state is EndpointState.EJECTED]
    notes += [("held", f"{hold.field}: {hold.reason}") for hold in plan.holds if hold.reason.code not in WAITING]
    queue = known(tick.service.queue)
    if queue is not None and queue.due:
        hours = (queue.due[0].at - tick.service.at) / 3600.0
        when = f"the first are due in {hours:.1f} h" if hours > 0.0 else "the first are late"
        notes.append(("can wait", f"{sum(step.requests for step in queue.due)} requests; {when}"))
    return [{"is": kind, "text": text} for kind, text in notes[:MOST_NOTES]]
