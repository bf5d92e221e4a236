"""Text rendering of `trimtab status`."""

from typing import Any

from trimtab_controller.commands.slo_text import format_slo
from trimtab_controller.commands.table import format_number, table
from trimtab_controller.hpa_documents.patch import describe_target
from trimtab_controller.hpa_documents.triggers import PLACEHOLDERS
from trimtab_controller.model.snapshot import (
    ResourceTarget,
    UnschedulablePods,
)


def format_policy(state: dict[str, Any], now: float) -> str:
    """Render one policy's ranking, SLO, limit and autoscaler as lines of text."""
    age_seconds = state.get("observed_seconds_ago")
    age = "" if age_seconds is None else f", as observed {age_seconds:.0f} s ago"
    lines = [f"{state['policy']} ({state['mode']}){age}"]
    ranking = state["ranking"]
    if ranking is None:
        lines.append("  ranking  none published")
    else:
        panic = ", panic: unweighted" if ranking["panic"] else ""
        lines.append(
            f"  ranking  seq {ranking['seq']}, {state['age_seconds']:.0f} s old, "
            f"valid {ranking['valid_for']:.0f} s{panic}"
        )
        lines += _server_lines(ranking, state["traffic_share"])
    lines += [f"  slo      {line}" for line in format_slo(state["slo"])]
    lines += [
        f"  slo      {name}: has a target but cannot be measured: {why}" for name, why in state["not_measured"].items()
    ]
    if backlog := state.get("backlog"):
        lines.append(f"  backlog  {backlog['summary']}")
    if state["in_flight"] is not None:
        lines.append(f"  servers  {round(state['in_flight'], 1):g} in flight")
    why = f": {state['limit_reason']}" if "limit_reason" in state else ""
    lines.append(
        f"  limit    {'none' if state['limit'] is None else state['limit']}{why}{_format_queue(state['queue'], now)}"
    )
    if jobs := _format_jobs(state.get("jobs"), now):
        lines.append(f"  jobs     {jobs}")
    if state.get("admission"):
        lines += _admission_lines(state["admission"])
    if state["hpa"] is not None:
        lines.append(f"  hpa      {_format_hpa(state['hpa'])}")
    if unschedulable := (state["scale"] or {}).get("unschedulable"):
        lines.append(f"  pods     {UnschedulablePods(**unschedulable)}")
    return "\n".join(lines)


def _server_lines(ranking: dict[str, Any], traffic_share: dict[str, Any]) -> list[str]:
    """Render a ranking's servers. With cache-aware routing, add their measured shares, which the weights are not."""
    header = ["RANK", "INSTANCE", "ENDPOINT", "WEIGHT", "STATE", "LATENCY", "CPU", "WHY"]
    rows = [
        [row["rank"], row["instance"], row["endpoint"], format_number(row["weight"]), row["state"],
         format_number(row["latency"], " s"), format_number(row["cpu"]), row["why"]]
        for row in ranking["endpoints"]
    ]  # fmt: skip
    if not (ranking["prefix_aware"] and rows):
        return [table(header, rows, "  ")]
    column = header.index("WEIGHT") + 1
    header.insert(column, "SHARE")
    for cells, row in zip(rows, ranking["endpoints"], strict=True):
        share = traffic_share["by_instance"].get(row["instance"])
        cells.insert(column, None if share is None else f"{share:.0%}")
    reason = traffic_share["not_measured"]
    meaning = "the measured share of the requests" if reason is None else f"not measured: {reason}"
    return [table(header, rows, "  "), f"  routing  cache-aware, so WEIGHT is not the share. SHARE is {meaning}"]


def _admission_lines(admission: dict[str, Any]) -> list[str]:
    """Render the gateways' waiting requests and refusals, and the SLO violation if they amount to one."""
    if "unknown" in admission:
        return [f"  gateway  not known: {admission['unknown']}"]
    if "absent" in admission:
        return ["  gateway  no request has passed admission control yet"]
    violation = [f"  slo      violated: {admission['slo_violation']}"] if admission["slo_violation"] else []
    return [f"  gateway  {admission['summary']}", *violation]


def _format_queue(queue: dict[str, Any] | None, now: float) -> str:
    """Format a queue's in-flight, waiting and next-due counts as a line suffix; empty if they are unknown."""
    if not queue or "depth" not in queue:
        return ""
    return f"; queue: {queue['in_flight']} in flight, {queue['depth']} waiting{_format_next_due(queue, now)}"


def _format_jobs(jobs: dict[str, Any] | None, now: float) -> str:
    """Format the counts of HTTP jobs; empty if they are unknown.

    A gateway takes short jobs from Redis before a slot is free, so it can have more of them than the limit.
    """
    if not jobs or "depth" not in jobs:
        return ""
    state = "taken by gateways (running or next in line for a slot)" if jobs["in_flight"] else "in flight"
    return f"{jobs['in_flight']} {state}, {jobs['depth']} waiting in Redis{_format_next_due(jobs, now)}"


def _format_next_due(queue: dict[str, Any], now: float) -> str:
    """Format the deferred jobs that are due first as a line suffix; empty if there are none."""
    return "".join(f", {step['requests']} due in {(step['at'] - now) / 3600:.1f} h" for step in queue["due"][:1])


def _format_hpa(hpa: dict[str, Any]) -> str:
    """Summarize an autoscaler's bounds, replicas, targets and conditions in one line."""
    if "unknown" in hpa:
        return f"not known: {hpa['unknown']}"
    if "absent" in hpa:
        return f"none: {hpa['held']}" if hpa.get("held") else "none yet"
    all_targets = (ResourceTarget(**target) for target in hpa["targets"])
    targets = ", ".join(describe_target(target) for target in all_targets if target not in PLACEHOLDERS)
    notes = [f"owned by {hpa['foreign_owner']}"] if hpa["foreign_owner"] else []
    notes += [f"paused: {hpa['paused']}"] if hpa["paused"] else []
    notes += [f"asleep since {hpa['asleep_since']}, until the next request"] if hpa["asleep_since"] else []
    notes += ["scale-down held at the raised minimum"] if hpa.get("scale_down_held") else []
    notes += [hpa["held"]] if hpa.get("held") else []
    conditions = [f"{c['type']}: {c['reason']}" for c in hpa["conditions"] if c["reason"]]
    notes += [f"conditions: {', '.join(conditions)}"] if conditions else []
    current = "unknown" if hpa["current_replicas"] is None else hpa["current_replicas"]
    bounds = f"{hpa['min_replicas']}-{hpa['max_replicas']} replicas, now {current}"
    return "; ".join([f"{bounds}, {targets}" if targets else bounds, *notes])
