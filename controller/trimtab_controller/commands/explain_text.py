"""Text rendering of a decision record: tables where they fit the terminal, and one block per row otherwise."""

import math
import os
import shutil
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from textwrap import indent
from typing import Any, TextIO

from trimtab_controller.commands.gpu_pool_text import format_gpu_pool
from trimtab_controller.commands.slo_text import format_slo
from trimtab_controller.commands.table import format_number, format_value, table
from trimtab_controller.commands.time_args import format_age
from trimtab_controller.decide.replicas.plan.guards import replicas_forced_by_bounds
from trimtab_controller.model.codec import ALWAYS_WRITTEN
from trimtab_controller.model.plan import format_rounded
from trimtab_controller.model.snapshot import HpaView, UnschedulablePods

type Row = Mapping[str, Any]
MAX_LATER_CHANGES = 12
"""The number of later changes that are listed before the rest is summarized."""
UNITS = {"latency": " s", "latencyQuantile": " s", "ttft": " s", "itl": " s", "itlMean": " s", "rate": "/s"}
SHOWN_FIELDS = {
    "queue": ("depth", "in_flight", "due"),
    "jobs": ("depth", "in_flight", "due"),
    "hpa": ("target", "min", "max", "targets", *ALWAYS_WRITTEN[HpaView]),
    "scale": ("spec_replicas", "status_replicas", "creation_failure"),
}
"""The fields of each system's reading that the text shows. The JSON output has all of them."""
PERCENT_SIGNALS = ("errors", "cpu", "memory", "utilisation")


@dataclass(frozen=True, slots=True)
class Style:
    """The output width, and whether headings may be bold."""

    width: int = 160
    colour: bool = False

    @classmethod
    def of(cls, stream: TextIO) -> Style:
        """Choose the style for a stream: the terminal's width and bold headings unless NO_COLOR is set; else wide
        and plain.
        """
        if not stream.isatty():
            return cls()
        return cls(shutil.get_terminal_size().columns, not os.environ.get("NO_COLOR"))

    def heading(self, words: str) -> str:
        """Format a heading, in bold if the style allows it."""
        return f"\x1b[1m{words}\x1b[0m" if self.colour else words


def format_explanation(explanation: Mapping[str, Any], style: Style) -> str:
    """Render the full output of `trimtab explain` as text, without a trailing newline."""
    record = explanation["record"]
    blocks = [
        _title(explanation),
        _section(style, "SIGNALS", _signals_section(record, style)),
        _section(style, "SLO", _slo_section(record)),
        _section(style, "WEIGHTS", _weights_section(record, style)),
        _section(style, "REPLICA CAPACITY", _capacity_section(record)),
        _section(style, "DEMAND", _demand_section(record)),
        _section(style, "GPU POOL", _gpu_pool_section(record)),
        _section(style, "LIMIT AND BOUNDS", _proposals_section(record, style)),
        _section(style, "CHANGED" if record["applied"] else "WOULD CHANGE", _changes_section(record, style)),
        _section(style, "HELD: WHY NOT", _holds_section(record, style)),
        _section(style, "WRITTEN", _writes_section(record, style)),
        _section(style, "SCALING UNTIL THEN", _scaling_section(explanation)),
        _section(style, "SINCE THEN", _later_changes_section(explanation)),
    ]
    return "\n\n".join(block for block in blocks if block)


def _title(explanation: Mapping[str, Any]) -> str:
    """Format the heading line with the record's policy, time and age."""
    record = explanation["record"]
    at = _format_time(record["at"])
    return f"{record['policy']}  {at}  from the journal, {format_age(explanation['age_seconds'])} ago"


def _format_time(timestamp: float) -> str:
    """Format a time in UTC, rounded up to the second so that `--at` with that time includes the record."""
    return datetime.fromtimestamp(math.ceil(timestamp), UTC).isoformat().replace("+00:00", "Z")


def _section(style: Style, title: str, body: str) -> str:
    """Put a heading above a section's body; return an empty string if the body is empty."""
    return f"{style.heading(title)}\n{body}" if body else ""


def _table_or_blocks(header: Sequence[str], rows: Sequence[Sequence[object]], style: Style) -> str:
    """Render rows as a table or, if that is too wide, as a block of `name: value` lines per row."""
    as_table = table(header, rows, indent="  ")
    if max(map(len, as_table.splitlines())) <= style.width:
        return as_table
    lines = []
    for first, *rest in rows:
        lines.append(f"  {'-' if first is None else first}")
        lines += [
            f"    {h.lower()}: {cell}" for h, cell in zip(header[1:], rest, strict=True) if cell not in (None, "")
        ]
    return "\n".join(lines)


def _signals_section(record: Row, style: Style) -> str:
    """Render a record's inputs: each instance's signals, and the queue, HPA and scale readings."""
    inputs = record.get("inputs")
    if not inputs:
        return "  this record holds no inputs"
    instances = inputs["instances"]
    names = list(dict.fromkeys(signal for instance in instances.values() for signal in instance["signals"]))
    rows = [
        (name, _readiness(instance), *(_format_sample(signal, instance["signals"].get(signal)) for signal in names))
        for name, instance in instances.items()
    ]
    lines = [f"  metrics: {inputs['metrics_problem']}"] if inputs["metrics_problem"] else []
    lines += [] if inputs["instances_complete"] else ["  not every instance is known"]
    lines += (
        [_table_or_blocks(("INSTANCE", "READY", *(n.upper() for n in names)), rows, style)]
        if rows
        else ["  no instance"]
    )
    lines += [f"  {line}" for line in _reading_lines(inputs)]
    if unschedulable := (inputs.get("scale") or {}).get("unschedulable"):
        lines.append(f"  pods: {UnschedulablePods(**unschedulable)}")
    if backlog := record.get("backlog"):
        lines.append(f"  backlog: {backlog['summary']}")
    if admission := record.get("admission"):
        lines.append(f"  gateway: {admission['summary']}")
        lines += [f"  SLO violated: {admission['slo_violation']}"] if admission["slo_violation"] else []
    elif reason := (inputs.get("admission") or {}).get("unknown"):
        lines.append(f"  gateway: not known: {reason}")
    return "\n".join(lines)


def _slo_section(record: Row) -> str:
    """Render each objective's measured value and target; empty for a record from a release that did not store them."""
    report = record.get("slo")
    return "\n".join(f"  {line}" for line in format_slo(report)) if report else ""


def _capacity_section(record: Row) -> str:
    """Render what one replica is planned to serve; empty if the record does not say."""
    capacity = record.get("capacity")
    return f"  one replica is planned to serve {capacity['summary']}" if capacity else ""


def _demand_section(record: Row) -> str:
    """Render how the demand becomes replicas; empty if the record does not say."""
    demand = record.get("demand")
    return f"  {demand['summary']}" if demand else ""


def _gpu_pool_section(record: Row) -> str:
    """Render how the policy's GPU pool was divided; empty if it is in none."""
    report = record.get("gpu_pool")
    return indent(format_gpu_pool(report), "  ") if report else ""


def _readiness(instance: Row) -> str | None:
    """Return an instance's READY cell: `yes`, `no`, `ending` while it terminates, or None if unknown."""
    if instance.get("terminating"):
        return "ending"
    return {True: "yes", False: "no", None: None}[instance["ready"]]


def _format_sample(signal: str, sample: Row | None) -> str | None:
    """Format a recorded sample: its value, with its age if stale, or the reason why it has none."""
    if sample is None:
        return None
    if "value" not in sample:
        return f"{sample['is']}: {sample['reason']}"
    value = sample["value"]
    shown = (
        f"{value:.3g} = {value:.0%}"
        if signal in PERCENT_SIGNALS and value > 1.0
        else _format_signal_value(signal, value)
    )
    return shown if sample["is"] == "fresh" else f"{shown}, {sample['is']} {format_age(sample['age'])}"


def _format_signal_value(signal: str, value: float) -> str:
    """Format a signal's value as a percentage or with its unit."""
    return f"{value:.1%}" if signal in PERCENT_SIGNALS else format_rounded(value) + UNITS.get(signal, "")


def _reading_lines(inputs: Row) -> Iterator[str]:
    """Yield one summary line each for the queue, HPA and scale readings in a record's inputs."""
    for name, keys in SHOWN_FIELDS.items():
        reading = inputs.get(name)
        if reading is None:
            continue
        if "unknown" in reading:
            yield f"{name}: not known: {reading['unknown']}"
        elif "absent" in reading:
            yield f"{name}: there is none"
        else:
            shown = {key: reading.get(key) for key in keys}
            values = {key: value for key, value in shown.items() if value not in (None, "") and value is not False}
            if name == "jobs" and values.get("in_flight"):  # some may still wait for a slot
                values["taken_by_gateways"] = values.pop("in_flight")
            if can_wait := values.pop("due", None):
                values["can_wait"] = sum(step["requests"] for step in can_wait)
            yield f"{name}: " + ", ".join(
                f"{key.replace('_', ' ')} {_format_inline(value)}".strip() for key, value in values.items()
            )


def _format_inline(value: object) -> str:
    """Format a value to follow its key on a line: nothing for True, and `key value` pairs for a mapping."""
    if value is True:
        return ""
    return " ".join(f"{k} {v}" for k, v in value.items()) if isinstance(value, Mapping) else str(value)


def _weights_section(record: Row, style: Style) -> str:
    """Render how each endpoint's weight was derived from speed, errors, memory, slow start, backlog and bounds."""
    endpoints = record.get("endpoints") or []
    if not endpoints:
        return ""
    steps = ("SPEED", "ERRORS", "MEMORY", "START", "SHARE", "BACKLOG", "FLOOR", "MAX")
    rows = [
        (
            row["instance"],
            row["state"],
            *_weight_step_cells(row),
            _format_transition(row.get("before"), row.get("weight")),
        )
        for row in endpoints
    ]
    lines = [
        _table_or_blocks(("INSTANCE", "STATE", *steps, "WEIGHT"), rows, style),
        *(f"  {row['instance']}: {row['why']}" for row in endpoints),
    ]
    if record.get("left_out"):
        lines.append(f"  and {record['left_out']} more with smaller changes")
    if record.get("panic"):
        lines.append("  panic: more than half of the instances fail, all weights are equal")
    return "\n".join(lines)


def _weight_step_cells(row: Row) -> tuple[str | None, ...]:
    """Format the intermediate values of one endpoint's weight calculation as table cells."""
    in_flight = row.get("in_flight")
    errors = row.get("errors")
    spread = row.get("share_by_backlog")
    share = row.get("share_by_capacity")
    speed = row.get("speed")
    return (
        format_number(row.get("capacity"), "/s") if speed is None else f"{speed:.0%}",
        None if errors is None else f"{errors:.1%}{_format_factor(row.get('errors_factor'))}",
        _format_factor(row.get("memory_factor")).strip() or None,
        _format_factor(row.get("slow_start_factor")).strip() or None,
        format_number(share),
        None if spread is None else f"{spread:.3g}" + ("" if in_flight is None else f" ({in_flight:.3g} in flight)"),
        format_number(row.get("floor")),
        format_number(row.get("most")),
    )


def _format_factor(value: float | None) -> str:
    """Format a multiplier as ` x0.5`; return an empty string if it is missing or about 1."""
    return "" if value is None or abs(value - 1.0) < 0.0005 else f" x{value:.3g}"


def _format_transition(before: object, after: object) -> str:
    """Format a change as `old -> new`, or as just the value if both print the same."""
    old, new = format_value(before), format_value(after)
    return new if old == new else f"{old} -> {new}"


def _proposals_section(record: Row, style: Style) -> str:
    """Render the current, requested and final value of the limit and each replica bound, with the reason."""
    rows = [
        (
            p["field"],
            format_value(p["before"]),
            format_value(p["asked"]),
            format_value(p["after"]),
            p["held"] or p["reason"] or "no change needed",
        )
        for p in record.get("proposals") or []
    ]
    if not rows:
        return ""
    sync = _immediate_effect(record)
    shown = _table_or_blocks(("WHAT", "CURRENT", "REQUESTED", "ALLOWED", "WHY"), rows, style)
    return f"{shown}\n  {sync}" if sync else shown


def _immediate_effect(record: Row) -> str:
    """Describe how the record's new bounds change the replica count regardless of metrics; empty if unknown."""
    new_values = {p["field"]: p["after"] for p in record.get("proposals") or []}
    low, high = new_values.get("minReplicas"), new_values.get("maxReplicas")
    replicas = ((record.get("inputs") or {}).get("scale") or {}).get("spec_replicas")
    if low is None or high is None or replicas is None:
        return ""
    forced_replicas = replicas_forced_by_bounds(low, high, replicas)
    if forced_replicas == replicas:
        return f"these bounds start or stop no pods; the workload has {replicas} replicas set"
    return f"these bounds change the workload's replicas at once: {replicas} -> {forced_replicas}"


def _changes_section(record: Row, style: Style) -> str:
    """Render a record's changes with their old value, new value and reason."""
    rows = [(c["field"], _format_transition(c["before"], c["after"]), c["reason"]) for c in record["changes"]]
    return _table_or_blocks(("WHAT", "OLD -> NEW", "WHY"), rows, style) if rows else "  nothing"


def _holds_section(record: Row, style: Style) -> str:
    """Render the changes that were blocked, with their reasons; empty if there are none."""
    rows = [(hold["field"], hold["reason"]) for hold in record["holds"]]
    return _table_or_blocks(("WHAT", "WHY"), rows, style) if rows else ""


def _writes_section(record: Row, style: Style) -> str:
    """Render the result of each write in a record, or the reason why nothing was written."""
    rows = [(o["actuator"], o["result"], o["detail"] or None) for o in record["outcomes"]]
    if rows:
        return _table_or_blocks(("WHAT", "RESULT", "DETAIL"), rows, style)
    return (
        "  no write was needed"
        if record["applied"]
        else "  nothing: the policy is in mode observe, this is a dry run, or another replica is the leader"
    )


def _scaling_section(explanation: Mapping[str, Any]) -> str:
    """Render the last changes to the replicas or their bounds, with times and reasons; empty if there are none."""
    lines = []
    for change in explanation.get("scaling", ()):
        transition = _format_transition(change["before"], change["after"])
        lines.append(f"  {_format_time(change['at'])}  {change['field']} {transition}: {change['reason']}")
    return "\n".join(lines)


def _later_changes_section(explanation: Mapping[str, Any]) -> str:
    """Render the net changes made since the explained decision, truncating a long list."""
    changes = explanation["since"]
    if not changes:
        return "  nothing has changed"
    lines = [
        f"  {move['field']} {_format_transition(move['before'], move['after'])}"
        + (f" in {move['times']} steps" if move["times"] > 1 else "")
        for move in changes[:MAX_LATER_CHANGES]
    ]
    return "\n".join(
        [*lines, *([f"  and {len(changes) - MAX_LATER_CHANGES} more"] if len(changes) > MAX_LATER_CHANGES else [])]
    )
