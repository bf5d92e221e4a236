"""Choose the form of the placeholder target: a number of cores, or a percentage of the CPU request.

An HPA can read cores without a CPU request, and then scales down by itself. Without pod metrics it reads neither form,
and Trimtab lowers the replicas. Release 0.8 does that only for the percentage, which therefore stays on such clusters,
so that their fleets still shrink after a rollback. A new HPA starts with it too, since only its status tells which kind
of cluster this is.
"""

from __future__ import annotations

from collections.abc import Iterable

from trimtab_controller.decide.proposal import Move, TargetMove
from trimtab_controller.decide.replicas.default_targets import has_other_metrics
from trimtab_controller.decide.replicas.plan.guards import GuardContext
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.reason import Code
from trimtab_controller.model.snapshot import HpaView
from trimtab_controller.scaler.triggers import CORES_PLACEHOLDER, PERCENT_PLACEHOLDER

METRICS_OUTAGE_SECONDS = 600.0
"""How long pod metrics may be missing before the percentage returns. A restart of metrics-server must fit in it."""


def has_lost_pod_metrics(view: ServiceView) -> bool:
    """Return whether the HPA cannot read the placeholder in cores, although pods are ready."""
    hpa = view.hpa
    if hpa is None or CORES_PLACEHOLDER not in hpa.spec.targets:
        return False
    return hpa.metrics_failure is not None and not hpa.has_pod_metrics and bool(view.serving)


def placeholder_percent(hpa: HpaView, context: GuardContext) -> int | None:
    """Return the `cpu` target of an HPA that needs a placeholder; None if the one in cores takes its place."""
    if CORES_PLACEHOLDER in hpa.spec.targets:
        missing_since = context.state.pod_metrics_missing_since
        uses_cores = missing_since is None or context.now - missing_since < METRICS_OUTAGE_SECONDS
    else:
        uses_cores = hpa.has_pod_metrics
    return None if uses_cores else PERCENT_PLACEHOLDER.percent


def propose_cores_placeholder(hpa: HpaView, targets: Iterable[Move]) -> Move:
    """Give Trimtab's own HPA the placeholder in cores exactly if these moves leave it no other metric."""
    is_needed = hpa.created and not has_other_metrics(hpa) and all(move.after is None for move in targets)
    name = CORES_PLACEHOLDER.name
    cores = CORES_PLACEHOLDER.percent if is_needed else None
    return TargetMove(f"{name} target", hpa.spec.target(name), cores, Code.Placeholder())
