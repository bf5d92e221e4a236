"""Choose the sizing method of a tick, and the scaling rules that go with it."""

from trimtab_common.policy.scaling_section import Scaling
from trimtab_common.signals import Signal
from trimtab_controller.decide.replicas.effective_spec import effective_scaling, why_minimum_is_not_managed
from trimtab_controller.decide.replicas.measure.gateway_traffic import can_size_fleet, reports_own_rate
from trimtab_controller.decide.replicas.methods.backlog.method import ByBacklog
from trimtab_controller.decide.replicas.methods.capacity.method import ByCapacity
from trimtab_controller.decide.replicas.methods.interface import SizingMethod
from trimtab_controller.decide.replicas.methods.slots.limits import has_queue
from trimtab_controller.decide.replicas.methods.slots.method import BySlots
from trimtab_controller.decide.replicas.methods.slots.open_work import count_open_work
from trimtab_controller.decide.replicas.size.crashes import has_recent_crashes
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.replicas_state import ReplicasState
from trimtab_controller.model.snapshot import known


def choose_method(view: ServiceView, state: ReplicasState) -> tuple[SizingMethod, Scaling | None]:
    """Return the method that sizes the fleet, and the rules in force; no rules if the policy has no `scaling`."""
    slots = state.slots
    method: SizingMethod
    if is_sized_by_backlog(view, state):
        method = ByBacklog()
    elif slots is not None and can_size_fleet(view, slots, has_crashed=has_recent_crashes(state.crashes)):
        method = BySlots(slots)
    else:
        is_queued = slots is not None and has_queue(view, slots, count_open_work(view, slots))
        is_urgent = is_queued and view.policy.spec.follows_demand
        return ByCapacity(), effective_scaling(view, is_counted_exactly=is_urgent, has_gateways=slots is not None)
    rules = effective_scaling(view, is_counted_exactly=True, has_gateways=slots is not None)
    # A minimum that is not managed still leaves `trimtab_desired_replicas` to compute.
    has_demand = rules is not None and (rules.demand is not None or why_minimum_is_not_managed(view) is not None)
    return method if has_demand else ByCapacity(), rules


def is_sized_by_backlog(view: ServiceView, state: ReplicasState) -> bool:
    """Return whether a `backlog` is the best measure of the load. Metrics are better than a length alone."""
    spec = view.policy.spec
    if spec.backlog is None or spec.concurrency is not None:
        return False
    if view.has_only_backlog:
        return True
    if state.slots is not None:
        return False
    if not reports_own_rate(view):
        return True
    if spec.routing is not None or Signal.RATE not in spec.signals.model_fields_set:
        return False  # a preset counts a server's requests, of which some may never pass the backlog
    backlog = known(view.service.backlog)
    return state.backlog is not None if backlog is None else not backlog.why_only_length
