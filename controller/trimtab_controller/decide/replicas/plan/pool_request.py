"""Summarize a scaling decision for the GPU pool, which weighs it against those of the other members."""

from trimtab_controller.decide.replicas.measure.load import Load
from trimtab_controller.decide.replicas.plan import preconditions
from trimtab_controller.decide.replicas.plan.bounds import Assessment
from trimtab_controller.decide.replicas.plan.keda_metric import policy_minimum
from trimtab_controller.decide.replicas.size.demand import DemandEstimate
from trimtab_controller.decide.replicas.size.floor import Tick, highest_floor
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.hpa_documents.own_metric import reads_trimtab
from trimtab_controller.model.plan import ReplicaNeed
from trimtab_controller.model.reason import Code, Reason


def summarize_need(tick: Tick, assessment: Assessment, desired: int | None) -> ReplicaNeed:
    """Return what the service needs and wants, regardless of its current bounds.

    Args:
        desired: the value of `trimtab_desired_replicas`.
    """
    view, load, rules = tick.view, tick.load, tick.rules
    demand, signals, floors = assessment.demand, assessment.signals, assessment.floors
    required = highest_floor((floors.required, floors.trial))
    hpa = view.hpa
    needed = max(demand.load_replicas, 0 if required is None else required.replicas)
    wanted = min(signals.floor_replicas, rules.min.ceiling)
    follows_demand = rules.demand is not None or (hpa is not None and reads_trimtab(hpa))
    if follows_demand:
        wanted = max(wanted, desired or 0)
    is_under_pressure = signals.pressure is not None and signals.unhelpful is None
    if is_under_pressure and not signals.floor_covers_demand:
        needed = max(needed, len(view.serving) + 1)
    if hpa is not None and hpa.limited_by_max:  # the HPA does not say how many its own metrics ask for
        wanted = max(wanted, hpa.spec.max_replicas + rules.steps.of(hpa.spec.max_replicas))
    return ReplicaNeed(
        minimum=min(max(rules.min.floor, policy_minimum(view), 1), rules.max.ceiling),
        ceiling=rules.max.ceiling,
        load=needed,
        peak_load=demand.peak_replicas,
        scheduled=0 if floors.scheduled is None else floors.scheduled.replicas,
        wanted=wanted,
        why_not_lower=_why_not_lower(view, load, demand, follows_demand=follows_demand),
    )


def _why_not_lower(view: ServiceView, load: Load, demand: DemandEstimate, *, follows_demand: bool) -> Reason | None:
    """Return why no replica may be taken away: its load is unknown, or nothing would bring the replica back."""
    if missing := "; ".join(load.level.missing) or demand.missing:
        return Code.MissingData(what=missing)
    return None if follows_demand else preconditions.why_hpa_cannot_scale(view.hpa)
