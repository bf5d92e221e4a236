"""A service's SLO status, which the dashboard, the journal and the commands all report in the same way."""

from dataclasses import asdict
from typing import Any

from trimtab_common.signals import ERRORS
from trimtab_controller.model.objective import NO_LATENCY_TARGET, OLDEST_WAIT, WORKERS_NOT_LISTED, Objective
from trimtab_controller.model.plan import ServiceLevel


def slo_status(level: ServiceLevel | None) -> tuple[str, str]:
    """Return the SLO status and an explanation.

    The status is `over` (violated), `unknown`, `unset` (no latency target applies), `idle` or `kept` (met).
    """
    if level is None:
        return "unknown", ""
    violations = _describe_violations(level)
    if violations:
        return "over", "; ".join(violations)
    latencies = [objective for objective in level.objectives if objective.name != ERRORS]
    is_measured = any(objective.measured is not None or objective.violated is not None for objective in latencies)
    missing = [gap for gap in level.missing if gap != WORKERS_NOT_LISTED]
    if not is_measured and missing:
        return "unknown", _describe_oldest_wait(level) or "; ".join(missing)
    if not latencies:
        return "unset", NO_LATENCY_TARGET
    if not is_measured:
        return _status_without_latency(level)
    undecided = [
        f"no data for {objective.label}" if objective.measured is None else str(objective)
        for objective in level.objectives
        if objective.violated is None
    ]
    return ("unknown", "; ".join(undecided)) if undecided else ("kept", _describe_oldest_wait(level) or "")


def _describe_oldest_wait(level: ServiceLevel) -> str | None:
    """Return the note on a backlog's oldest wait; None if the service is not judged by that."""
    return next((objective.note for objective in level.objectives if objective.statistic == OLDEST_WAIT), None)


def _status_without_latency(level: ServiceLevel) -> tuple[str, str]:
    """Tell a service without requests from a busy one that has no response time to judge."""
    if (note := _describe_oldest_wait(level)) is not None:
        return ("unknown", note) if note else ("idle", "no tasks")
    if not (level.is_busy or any(wait.is_included for objective in level.objectives for wait in objective.waits)):
        return "idle", "no requests"
    if all(objective.is_default for objective in level.objectives if objective.name != ERRORS):
        return "unset", "requests are being served; set slo.latency to judge their latency"
    return "unknown", "work is running, but there is no recent latency sample"


def slo_report(level: ServiceLevel | None) -> dict[str, Any]:
    """Return the SLO status and each objective as JSON."""
    status, explanation = slo_status(level)
    objectives = () if level is None else level.objectives
    return {"status": status, "explanation": explanation, "objectives": [objective_as_json(o) for o in objectives]}


def objective_as_json(objective: Objective) -> dict[str, Any]:
    """Convert an objective to JSON, with its label and a one-line summary."""
    return {**asdict(objective), "label": objective.label, "summary": str(objective)}


def _describe_violations(level: ServiceLevel) -> list[str]:
    """Describe each violated objective. Without a stated latency target, the gateways' refusals stand alone."""
    violations = [str(objective) for objective in level.objectives if objective.violated]
    if level.shedding is not None and not any(str(level.shedding) in text for text in violations):
        violations.insert(0, str(level.shedding))
    return violations
