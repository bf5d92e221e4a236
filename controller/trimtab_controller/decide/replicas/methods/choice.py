"""Choose the sizing method of a tick, and the scaling rules that go with it."""

from trimtab_common.policy.scaling_section import Scaling
from trimtab_controller.decide.replicas.effective_spec import effective_scaling, why_minimum_is_not_managed
from trimtab_controller.decide.replicas.measure.gateway_traffic import can_size_fleet
from trimtab_controller.decide.replicas.measure.open_work import count_open_work
from trimtab_controller.decide.replicas.methods.backlog import ByBacklog
from trimtab_controller.decide.replicas.methods.capacity import ByCapacity
from trimtab_controller.decide.replicas.methods.interface import SizingMethod
from trimtab_controller.decide.replicas.methods.slots import BySlots
from trimtab_controller.decide.replicas.size.crashes import has_recent_crashes
from trimtab_controller.decide.replicas.size.slot_limits import has_queue
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.replicas_state import ReplicasState


def choose_method(view: ServiceView, state: ReplicasState) -> tuple[SizingMethod, Scaling | None]:
    """Return the method that sizes the fleet, and the rules in force; no rules if the policy has no `scaling`."""
    slots = state.slots
    if slots is None and view.policy.spec.backlog is not None and not view.policy.spec.has_signals:
        return ByBacklog(), effective_scaling(view, is_counted_by_gateways=True)
    if slots is None:
        return ByCapacity(), effective_scaling(view)
    if not can_size_fleet(view, slots, has_crashed=has_recent_crashes(state.crashes)):
        is_urgent = view.policy.spec.follows_demand and has_queue(view, slots, count_open_work(view, slots))
        return ByCapacity(), effective_scaling(view, is_counted_by_gateways=is_urgent, has_gateways=True)
    rules = effective_scaling(view, is_counted_by_gateways=True, has_gateways=True)
    # A minimum that is not managed still leaves `trimtab_desired_replicas` to compute.
    has_demand = rules is not None and (rules.demand is not None or why_minimum_is_not_managed(view) is not None)
    return BySlots(slots) if has_demand else ByCapacity(), rules
