"""The summary of several services' backtests, with their total."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from trimtab_controller.commands.replay.report import Direction, Report
from trimtab_controller.commands.replay.tables import Table, format_number


@dataclass(frozen=True, slots=True)
class ServiceSummary:
    """One service's main figures. A service that could not be simulated has its actual figures for the policy too.

    Args:
        direction: how the policy changes the violation minutes; None if it was not simulated.
        counts_gpus: whether the hours are GPU-hours; otherwise they are replica-hours.
    """

    policy: str
    actual_violation_minutes: float
    policy_violation_minutes: float
    actual_hours: float
    policy_hours: float
    saving_dollars: float | None
    direction: Direction | None
    counts_gpus: bool


def summarize(report: Report) -> ServiceSummary:
    """Take a service's main figures from its report."""
    actual = report.runs["ran"]
    policy = report.runs.get("policy", actual)
    return ServiceSummary(
        policy=report.result.policy.key,
        actual_violation_minutes=actual.violation_minutes.value,
        policy_violation_minutes=policy.violation_minutes.value,
        actual_hours=actual.hours.value,
        policy_hours=policy.hours.value,
        saving_dollars=actual.cost.value - policy.cost.value if actual.cost and policy.cost else None,
        direction=report.direction(policy) if "policy" in report.runs else None,
        counts_gpus=report.gpus is not None,
    )


def total(services: Sequence[ServiceSummary]) -> ServiceSummary:
    """Add up the services' figures. The total has a direction only if no service is uncertain or opposes it."""
    directions = {service.direction for service in services} - {None, Direction.SAME} or {Direction.SAME}
    savings = [service.saving_dollars for service in services if service.saving_dollars is not None]
    return ServiceSummary(
        policy="total",
        actual_violation_minutes=sum(service.actual_violation_minutes for service in services),
        policy_violation_minutes=sum(service.policy_violation_minutes for service in services),
        actual_hours=round(sum(service.actual_hours for service in services), 2),
        policy_hours=round(sum(service.policy_hours for service in services), 2),
        saving_dollars=sum(savings) if savings else None,
        direction=directions.pop() if len(directions) == 1 else Direction.UNCERTAIN,
        counts_gpus=any(service.counts_gpus for service in services),
    )


def summary_table(services: Sequence[ServiceSummary], failed_policies: Sequence[str]) -> Table:
    """Build the table with a row for each service, also for one that could not be evaluated, and the total."""
    overall = total(services)
    unit = "GPU-hours" if overall.counts_gpus else "replica-hours"
    header = ["service", "violation minutes", "minutes with policy", "change", unit, "hours with policy"]
    header += [] if overall.saving_dollars is None else ["saving, $"]
    rows = [_summary_row(service, mark_unknown_gpus=overall.counts_gpus) for service in services]
    rows += [[policy, "not evaluated", *[""] * (len(header) - 2)] for policy in failed_policies]
    return Table(header, [*rows, _summary_row(overall, mark_unknown_gpus=False)])


def _summary_row(service: ServiceSummary, *, mark_unknown_gpus: bool) -> list[str]:
    """Format one service's figures."""
    assumption = " (1 GPU per replica assumed)" if mark_unknown_gpus and not service.counts_gpus else ""
    return [
        service.policy,
        format_number(service.actual_violation_minutes),
        format_number(service.policy_violation_minutes),
        service.direction or "not simulated",
        format_number(service.actual_hours) + assumption,
        format_number(service.policy_hours),
        *([] if service.saving_dollars is None else [format_number(service.saving_dollars)]),
    ]


def total_as_json(services: Sequence[ServiceSummary]) -> dict[str, Any]:
    """Convert the total of all services to a JSON object."""
    overall = total(services)
    return {
        "minutes_over_slo": {"ran": overall.actual_violation_minutes, "policy": overall.policy_violation_minutes},
        "direction": overall.direction,
        "hours": {"ran": overall.actual_hours, "policy": overall.policy_hours},
        "saving_dollars": overall.saving_dollars,
    }
