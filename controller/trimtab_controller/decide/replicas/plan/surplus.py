"""Name the autoscaler's targets that keep or add replicas which the load does not need."""

from math import ceil

from trimtab_common.policy.scaling_section import Scaling
from trimtab_controller.decide.replicas.measure.load import Load
from trimtab_controller.decide.replicas.plan.bounds import ScalingSignals
from trimtab_controller.decide.replicas.size.demand import DemandEstimate
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.hpa_documents.metric_status import MetricStatus, metric_statuses
from trimtab_controller.hpa_documents.own_metric import reads_trimtab
from trimtab_controller.hpa_documents.triggers import RESOURCES
from trimtab_controller.hpa_model.behavior import parse_tolerance
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.snapshot import HpaView


def needed_replicas(rules: Scaling, signals: ScalingSignals) -> int | None:
    """Return the fewest replicas that a scale-down could leave; None if the load is unknown, or presses for more."""
    if signals.min_replicas_for_load is None or signals.pressure is not None:
        return None
    for_open_work = 0 if signals.scale_in_floor is None else signals.scale_in_floor.replicas
    for_load = max(signals.min_replicas_for_load, signals.floor_replicas, signals.stabilized_replicas)
    return max(1, rules.min.floor, for_load, for_open_work)


def explain_surplus(
    view: ServiceView, load: Load, rules: Scaling, signals: ScalingSignals, demand: DemandEstimate
) -> Reason | None:
    """Return which targets hold the replicas above the need, and the edit that ends it; None if none does."""
    hpa = view.hpa
    needed = needed_replicas(rules, signals)
    if hpa is None or view.scale is None or needed is None or load.level.missing:
        return None
    # The signals leave out the demand if the minimum does not follow it.
    needed = max(needed, demand.state.stabilized_replicas, 0 if demand.floor is None else demand.floor.replicas)
    replicas = view.scale.spec_replicas
    if replicas <= needed:
        return None
    statuses = metric_statuses(hpa)
    if hpa.metrics_failure is not None:
        causes = [status for status in statuses if status.ratio is None] or statuses
    else:
        needed = max(needed, hpa.spec.min_replicas)
        if reads_trimtab(hpa) and sum(not status.resource for status in statuses) == 1:
            statuses = [status for status in statuses if status.resource]
        measured_replicas = hpa.current_replicas or replicas
        causes = [status for status in statuses if _proposed_replicas(hpa, status, measured_replicas) > needed]
        proposed = max((_proposed_replicas(hpa, status, measured_replicas) for status in causes), default=0)
        replicas = min(replicas, proposed)
    if not causes or replicas <= needed:
        return None
    return Code.SurplusReplicas(
        metric=" and ".join(status.name for status in causes),
        surplus=replicas - needed,
        needed=needed,
        state="unreadable" if hpa.metrics_failure else "; ".join(status.description for status in causes),
        edit=_describe_edit(hpa, causes),
    )


def _proposed_replicas(hpa: HpaView, status: MetricStatus, current: int) -> int:
    """Return the replicas that a metric asks for, if it was measured with `current` replicas."""
    if status.ratio is None:
        return 0
    return current if parse_tolerance(hpa.behavior).within(status.ratio) else ceil(status.ratio * current)


def _describe_edit(hpa: HpaView, causes: list[MetricStatus]) -> str:
    """Return the edit that keeps these metrics from holding replicas."""
    names = [status.name for status in causes]
    if hpa.created and all(name in RESOURCES and hpa.spec.target(name) for name in names):
        edit = f"set {' and '.join(f'scaling.{name}: null' for name in names)} in the policy"
    elif len(causes) < len(metric_statuses(hpa)):
        edit = f"remove {' and '.join(names)} from the {hpa.scaler.metrics} of {hpa.scaler.word} {hpa.name}"
    else:  # without any metric, it would scale on CPU
        remedy = "replace" if hpa.metrics_failure else "raise"
        edit = f"{remedy} the {' and '.join(names)} target of {hpa.scaler.word} {hpa.name}"
    if hpa.metrics_failure is None:
        return edit
    if resources := " and ".join(status.resource for status in causes if status.resource):
        return f"run metrics-server and request {resources} in every container, or {edit}"
    return f"repair the metric's source, or {edit}"
