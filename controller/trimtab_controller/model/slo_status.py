"""A service's SLO status, which the dashboard, the journal and the commands all report in the same way."""

from __future__ import annotations

from dataclasses import asdict
from typing import Any

from trimtab_common.signals import ERRORS
from trimtab_controller.model.objective import NO_LATENCY_TARGET, Objective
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
    if level.latency is None and level.missing:
        return "unknown", "; ".join(level.missing)
    if not _has_latency_target(level):
        return "unset", NO_LATENCY_TARGET
    if level.latency is None:
        return _status_without_latency(level)
    unmeasured = [objective.label for objective in level.objectives if objective.measured is None]
    return ("unknown", f"no data for {' and '.join(unmeasured)}") if unmeasured else ("kept", "")


def _status_without_latency(level: ServiceLevel) -> tuple[str, str]:
    """Tell a service without requests from a busy one that has no response time to judge."""
    if not level.is_busy:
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


def _has_latency_target(level: ServiceLevel) -> bool:
    """Return whether the SLO has a target for TTFT, ITL or end-to-end latency."""
    return any(objective.name != ERRORS for objective in level.objectives)


def _describe_violations(level: ServiceLevel) -> list[str]:
    """Describe each violation of the SLO: at the gateways, of a latency target, and of the error target."""
    violations = [] if level.shedding is None else [str(level.shedding)]
    if level.slow is not None and _has_latency_target(level):
        violations.append(str(level.slow))
    else:
        # If only some instances report an objective, it can be violated although the combined latency is not.
        violations += [str(o) for o in level.objectives if o.violated and o.name != ERRORS]
    if level.failing is not None:
        violations.append(str(level.failing))
    return violations
