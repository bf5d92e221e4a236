"""Text rendering of a GPU pool's allocation, for `plan`, `status` and `explain`."""

from collections.abc import Iterable, Mapping
from typing import Any

from trimtab_controller.commands.table import table
from trimtab_controller.model.plan import Plan
from trimtab_controller.model.tick_record import gpu_pool_report

COLUMNS = {
    "MODEL": "policy",
    "PRIORITY": "priority",
    "GPUS/REPLICA": "gpus_per_replica",
    "MIN": "minimum",
    "NEEDS": "needed",
    "WANTS": "wanted",
    "GRANTED": "granted",
    "GPUS HELD": "held_gpus",
}


def pool_reports(plans: Iterable[Plan]) -> list[dict[str, Any]]:
    """Return the report of each pool that these plans belong to."""
    allocations = {plan.gpu_pool.pool: plan.gpu_pool for plan in plans if plan.gpu_pool}
    return [gpu_pool_report(allocation) for _, allocation in sorted(allocations.items())]


def format_gpu_pool(report: Mapping[str, Any]) -> str:
    """Render a pool's summary, each model's replicas, and why a model gets fewer than it wants."""
    rows = [[share[field] for field in COLUMNS.values()] for share in report["shares"]]
    reasons = [f"  {share['policy']}: {share['reason']}" for share in report["shares"] if share["reason"]]
    return "\n".join([report["summary"], table(list(COLUMNS), rows, indent="  "), *reasons])
