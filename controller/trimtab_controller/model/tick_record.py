"""Convert one policy's tick to plain JSON types, for the log, the journal, the dashboard and `trimtab status`."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import asdict, replace
from typing import Any

from trimtab_controller.model.codec import encode_snapshot
from trimtab_controller.model.plan import EndpointState, Plan, RankedEndpoint, ServiceLevel
from trimtab_controller.model.reason import AS_WANTED, WAITING, Code, to_json_types
from trimtab_controller.model.redaction import SizeLimiter, redact
from trimtab_controller.model.sample import Fresh, Signal, fresh_signal_value
from trimtab_controller.model.snapshot import Known, Reading, ServiceSnapshot, Unknown, known, mean_cache_hit_rate
from trimtab_controller.model.tick import PolicyTick

MAX_RECORDED_INSTANCES = 100
"""A larger fleet's record keeps the instances that are in trouble or changed most, and counts the rest."""
MAX_NOTES = 8
_WHOLE_HPA = AS_WANTED | {Code.Refused, Code.Failed}
"""Holds on the whole HPA, which therefore also explain why its bounds stay."""


def decision_summary(tick: PolicyTick) -> dict[str, Any]:
    """Return a tick's changes, holds and outcomes as JSON, for the log and the journal."""
    plan = tick.plan
    return {
        "policy": plan.policy,
        "sentence": plan.sentence(applied=tick.applied),
        "applied": tick.applied,
        "changes": to_json_types(plan.changes),
        "holds": to_json_types(plan.holds),
        "outcomes": [{"actuator": o.actuator, "result": o.result.value, "detail": o.detail} for o in tick.outcomes],
    }


def decision_detail(tick: PolicyTick) -> dict[str, Any]:
    """Return a tick's inputs and the derivation of each weight and bound as JSON, for the journal."""
    plan, service = tick.plan, tick.service
    rows = () if plan.publish is None else plan.publish.endpoints or ()
    shown = _rows_to_record(plan, rows)
    named = {row.instance for row in shown}
    admission = admission_status(plan.level)
    instances_shown = service.instances
    if len(instances_shown) > MAX_RECORDED_INSTANCES:
        instances_shown = tuple(i for i in instances_shown if not shown or i.name in named)[:MAX_RECORDED_INSTANCES]
    return {
        "inputs": _encode_inputs(replace(service, instances=instances_shown)),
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
        "proposals": _proposal_rows(plan, service),
        **({} if admission is None else {"admission": admission}),
    }


def admission_status(level: ServiceLevel | None) -> dict[str, Any] | None:
    """Return the gateways' figures as JSON, with a summary and any SLO violation; None if there are none."""
    if level is None or level.admission is None:
        return None
    violation = "" if level.shedding is None else str(level.shedding)
    return {**asdict(level.admission), "summary": str(level.admission), "slo_violation": violation}


def _encode_inputs(service: ServiceSnapshot) -> dict[str, Any]:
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


def _rows_to_record(plan: Plan, rows: tuple[RankedEndpoint, ...]) -> tuple[RankedEndpoint, ...]:
    """Return the ranking rows that fit into a journal record, preferring unhealthy ones and the largest changes."""
    if len(rows) <= MAX_RECORDED_INSTANCES:
        return rows
    before = {} if plan.breakdown is None else plan.breakdown.before
    foremost = sorted(
        rows, key=lambda r: (r.state is EndpointState.SERVING, -abs(r.weight - before.get(r.instance, 0.0)))
    )
    return tuple(sorted(foremost[:MAX_RECORDED_INSTANCES], key=lambda row: row.rank))


def _proposal_rows(plan: Plan, service: ServiceSnapshot) -> list[dict[str, Any]]:
    """Return the current, proposed and decided value of the limit and of both bounds, with the reasons."""
    current: dict[str, int | None] = {}
    if plan.publish is not None and plan.publish.limit is not None:
        published = known(service.published)
        current["limit"] = None if published is None else published.limit
    if (hpa := known(service.hpa)) is not None:
        current |= {"minReplicas": hpa.spec.min_replicas, "maxReplicas": hpa.spec.max_replicas}
    changes = {change.field: change for change in plan.changes}
    holds = {hold.field: hold for hold in plan.holds}
    hpa_hold = next((hold for hold in plan.holds if hold.field == "hpa" and hold.reason.code in _WHOLE_HPA), None)
    proposals = []
    for name in ("limit", "minReplicas", "maxReplicas"):
        change, hold = changes.get(name), holds.get(name)
        hold = hpa_hold if hold is None and change is None and name != "limit" else hold
        if name not in current and change is None:
            continue
        before = current.get(name)
        decided = plan.publish.limit if name == "limit" and plan.publish else before
        after = decided if change is None else change.after
        asked = next((entry.asked for entry in (change, hold) if entry is not None and entry.asked is not None), after)
        why, held = (str(entry.reason) if entry is not None else "" for entry in (change, hold))
        proposals.append({"field": name, "before": before, "asked": asked, "after": after, "reason": why, "held": held})
    return proposals


def encode_reading(reading: Reading[Any], encode: Callable[[Any], dict[str, Any]] = asdict) -> dict[str, Any] | None:
    """Convert a reading to JSON: its value, `absent`, or `unknown` with the reason; None if it was not requested."""
    match reading:
        case Known(value=value):
            return {"absent": True} if value is None else encode(value)
        case Unknown(reason=reason):
            return {"unknown": reason}
        case _:
            return None


# The page


def dashboard_figures(tick: PolicyTick) -> dict[str, float | None]:
    """Return a service's key figures for the dashboard, such as its limit, replicas and request rate; None if
    unknown.
    """
    plan, service = tick.plan, tick.service
    hpa, scale, queue = known(service.hpa), known(service.scale), known(service.queue)
    current = known(service.published)
    limit = None if current is None else current.limit
    rate, failed = [], []
    for instance in service.instances:
        one, errors = (
            fresh_signal_value(instance.signals, Signal.RATE),
            fresh_signal_value(instance.signals, Signal.ERRORS),
        )
        if one is not None:
            rate.append(one)
            if errors is not None:
                failed.append(one * errors)
    admission = None if plan.level is None else plan.level.admission
    in_flight = None if queue is None else queue.in_flight
    waiting = None if queue is None else queue.depth
    if admission is not None:
        in_flight = (in_flight or 0) + admission.in_flight
        waiting = (waiting or 0) + admission.waiting
    return {
        "limit": limit if plan.publish is None or plan.publish.limit is None else plan.publish.limit,
        "in_flight": in_flight,
        "waiting": waiting,
        "replicas": None if scale is None else scale.status_replicas,
        "desired_replicas": None if hpa is None else hpa.desired_replicas,
        "min_replicas": None if hpa is None else hpa.spec.min_replicas,
        "max_replicas": None if hpa is None else hpa.spec.max_replicas,
        "rate": sum(rate) if rate else None,
        "errors": sum(failed) if failed else None,
        "refused": None if admission is None else admission.refused_rps,
        "late": None if admission is None else admission.late_rps,
        "cache_hit_rate": mean_cache_hit_rate(service.instances),
    }


def current_weights(tick: PolicyTick) -> Mapping[str, float]:
    """Return each instance's weight: this tick's if it has decided one, or else the published one."""
    current, publish = known(tick.service.published), tick.plan.publish
    before = {} if current is None else current.weights
    if publish is None or publish.endpoints is None:
        return before
    return {**before, **{row.instance: row.weight for row in publish.endpoints}}


def instance_rows(tick: PolicyTick) -> list[dict[str, Any]]:
    """Return the dashboard's row for each instance, with unhealthy ones first and then by descending weight."""
    service, shares = tick.service, current_weights(tick)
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
                "cache_hit_rate": instance.cache_hit_rate,
                "signals": signals,
            }
        )
    if not service.instances_complete:
        why = "not seen now; its weight stands in Redis"
        gone = {"endpoint": None, "state": EndpointState.STALE.value, "age": None, "why": why}
        gone |= {"latency": None, "cache_hit_rate": None}
        unseen = shares.keys() - {instance.name for instance in service.instances}
        rows += [{"instance": name, "weight": shares[name], "signals": {}, **gone} for name in unseen]
    return sorted(
        rows, key=lambda r: (r["state"] in {None, EndpointState.SERVING}, -(r["weight"] or 0.0), r["instance"])
    )


def slo_status(tick: PolicyTick) -> tuple[str, str]:
    """Return the service's SLO status (`asleep`, `unknown`, `over`, `idle` or `kept`) and an explanation."""
    scale, level, publish = known(tick.service.scale), tick.plan.level, tick.plan.publish
    if level is not None and level.shedding is not None:  # also during a cold start, and without server metrics
        return "over", "; ".join(str(reason) for reason in (level.shedding, level.slow, level.failing) if reason)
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


def dashboard_notes(tick: PolicyTick) -> list[dict[str, str]]:
    """Return the dashboard's notices about a service, such as missing data, overload and holds, the most severe
    first.
    """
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
    return [{"is": kind, "text": text} for kind, text in notes[:MAX_NOTES]]
