"""Convert one policy's tick to plain JSON types, for the log, the journal and `trimtab status`."""

from dataclasses import asdict, replace
from typing import Any

from trimtab_controller.model.backlog_report import backlog_report
from trimtab_controller.model.codec import encode_snapshot
from trimtab_controller.model.gpu_pool import GpuAllocation
from trimtab_controller.model.plan import DemandCalculation, EndpointState, Plan, RankedEndpoint, ServiceLevel
from trimtab_controller.model.reason import AS_WANTED, Code, to_json_types
from trimtab_controller.model.redaction import SizeLimiter, redact
from trimtab_controller.model.slo_status import slo_report
from trimtab_controller.model.snapshot import Known, ServiceSnapshot, known
from trimtab_controller.model.tick import PolicyTick

MAX_RECORDED_INSTANCES = 100
"""A larger fleet's record keeps the instances that are in trouble or changed most, and counts the rest."""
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
    backlog = backlog_report(service.backlog)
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
        "slo": slo_report(plan.level),
        "capacity": capacity_report(plan),
        "demand": demand_report(plan.demand),
        "proposals": _proposal_rows(plan, service),
        **({} if backlog is None else {"backlog": backlog}),
        **({} if admission is None else {"admission": admission}),
        **({} if plan.gpu_pool is None else {"gpu_pool": gpu_pool_report(plan.gpu_pool)}),
    }


def gpu_pool_report(allocation: GpuAllocation) -> dict[str, Any]:
    """Return a GPU pool's allocation as JSON, with a summary."""
    held_gpus = sum(share.held_gpus for share in allocation.shares) + allocation.other_gpus
    size = "an unknown number of" if allocation.gpus is None else allocation.gpus
    parts = [f"GPU pool {allocation.pool}: {held_gpus} of {size} GPUs in use"]
    if allocation.other_gpus:
        parts.append(f"workloads outside the pool hold {allocation.other_gpus} of them")
    if allocation.missing_gpus:
        parts.append(f"the models need {allocation.missing_gpus} more than the pool has")
    if allocation.problem is not None:
        parts.append(str(allocation.problem))
    return {**to_json_types(allocation), "held_gpus": held_gpus, "summary": "; ".join(parts)}


def capacity_report(plan: Plan) -> dict[str, Any] | None:
    """Return what one replica is planned to serve as JSON, with a summary; None if that is unknown."""
    return None if plan.capacity is None else {**asdict(plan.capacity), "summary": str(plan.capacity)}


def demand_report(demand: DemandCalculation | None) -> dict[str, Any] | None:
    """Return how the demand becomes replicas as JSON, with a summary; None if that is unknown."""
    if demand is None:
        return None
    figures = asdict(demand)
    del figures["backlog"]  # the field `margin` includes it
    return {**figures, "summary": str(demand)}


def admission_status(level: ServiceLevel | None) -> dict[str, Any] | None:
    """Return the gateways' figures as JSON, with a summary and any SLO violation; None if there are none."""
    if level is None or level.admission is None:
        return None
    violation = "" if level.shedding is None else str(level.shedding)
    figures = {name: value for name, value in asdict(level.admission).items() if value or "low_priority" not in name}
    return {**figures, "summary": str(level.admission), "slo_violation": violation}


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
        if name == "limit" and plan.limit_trial not in why:
            why = "; ".join(filter(None, (why, plan.limit_trial)))
        proposals.append({"field": name, "before": before, "asked": asked, "after": after, "reason": why, "held": held})
    return proposals
