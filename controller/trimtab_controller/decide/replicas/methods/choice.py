"""Choose the sizing method of a tick, and the scaling rules that go with it."""

from trimtab_common.policy.scaling_section import Scaling
from trimtab_controller.decide.replicas.effective_spec import effective_scaling, why_minimum_is_not_managed
from trimtab_controller.decide.replicas.measure.gateway_traffic import can_size_fleet, reports_own_rate
from trimtab_controller.decide.replicas.measure.open_work import count_open_work
from trimtab_controller.decide.replicas.methods.backlog import ByBacklog
from trimtab_controller.decide.replicas.methods.capacity import ByCapacity
from trimtab_controller.decide.replicas.methods.interface import SizingMethod
from trimtab_controller.decide.replicas.methods.slots import BySlots
from trimtab_controller.decide.replicas.size.crashes import has_recent_crashes
from trimtab_controller.decide.replicas.size.slot_limits import has_queue
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.replicas_state import ReplicasState
from trimtab_controller.model.slots_state import SlotsState


def choose_method(view: ServiceView, state: ReplicasState) -> tuple[SizingMethod, Scaling | None]:
    """Return the method that sizes the fleet, and the rules in force; no rules if the policy has no `scaling`."""
    slots = state.slots
    method: SizingMethod
    if _is_backlog_the_only_measure(view, slots):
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


def _is_backlog_the_only_measure(view: ServiceView, slots: SlotsState | None) -> bool:
    """Return whether only a `backlog` shows the load. Metrics take precedence, as some lists show only a length."""
    spec = view.policy.spec
    if spec.backlog is None or spec.concurrency is not None:
        return False
    return view.has_only_backlog or (slots is None and not reports_own_rate(view))
