"""Compute the replicas for a fleet that is full or misses the SLO, whatever was learned about its capacity."""

from math import ceil

from trimtab_common.policy.scaling_section import Scaling
from trimtab_controller.decide.replicas.measure.admission_load import load_factor, overload_reason
from trimtab_controller.decide.replicas.measure.load import Load, has_standing_queue
from trimtab_controller.decide.replicas.measure.saturation import is_trying_replicas
from trimtab_controller.decide.replicas.methods.capacity.arrival_rate import arrival_rps
from trimtab_controller.decide.replicas.size.floor import Floor
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.replicas_state import CapacityModel

UTILISATION_TARGET = 0.8
"""The share of a full replica's throughput that the floor plans with. Higher saves replicas, but bursts are refused."""


def overload_floor(view: ServiceView) -> Floor | None:
    """Return the replicas that the offered load needs while the fleet is full, which shows what one replica serves."""
    overload = overload_reason(view)
    if view.admission is None or overload is None or not view.admission.warm.admitted:
        return None
    factor = load_factor(view)
    replicas = view.admission.warm.replicas
    needed = ceil(replicas * factor / UTILISATION_TARGET)
    return Floor(needed, overload.and_(Code.OfferedLoad(factor=factor, replicas=replicas, needed=needed)))


def queue_floor(view: ServiceView, load: Load, queue_since: float | None) -> Floor | None:
    """Return the replicas that a standing queue in the servers needs at least, or None without one."""
    is_only_stored = load.has_stored_backlog and not load.are_servers_full  # any new replica can take that
    if queue_since is None or not has_standing_queue(view, queue_since) or is_only_stored:
        return None
    replicas = len(view.serving)
    reason = Code.StandingQueue(waiting=load.in_servers, replicas=replicas, seconds=view.now - queue_since)
    return Floor(replicas + 1, reason)


def trial_floor(view: ServiceView, rules: Scaling, model: CapacityModel, pressure: Reason | None) -> Floor | None:
    """Return the replicas that a trial needs for the current load where demand is off, so without any forecast.

    Returns None if requests wait, since a queue is answered with steps.
    """
    if rules.demand is not None or pressure is None or not is_trying_replicas(view, rules, model):
        return None
    trial = None if model.capacity is None else model.capacity.trial
    has_queue = any(reason.code is Code.RequestsWaiting for reason in (pressure, *pressure.more))
    if trial is None or model.load is None or model.arrivals is None or has_queue:
        return None
    # Each rate is too high at times: the first while replicas join, and the second while a new load sets in.
    rps = min(len(view.serving) * model.load.served_rps, arrival_rps(model.arrivals))
    replicas = ceil(rps * model.request_cost / trial.target)
    return Floor(replicas, pressure.and_(Code.TryingReplicas(share=trial.target / trial.baseline)))
