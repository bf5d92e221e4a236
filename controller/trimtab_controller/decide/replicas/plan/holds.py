"""List what a tick reports although it changes nothing: why replicas are missing or stay, and what the user can do."""

from trimtab_controller.decide.replicas.measure.worker_queue import report_bottleneck
from trimtab_controller.decide.replicas.plan import cpu_target, preconditions
from trimtab_controller.decide.replicas.plan.bounds import Assessment
from trimtab_controller.decide.replicas.plan.concurrency_target import current_requests_target
from trimtab_controller.decide.replicas.plan.resize import sets_replicas
from trimtab_controller.decide.replicas.plan.scale_to_zero import REPLICAS
from trimtab_controller.decide.replicas.plan.surplus import explain_surplus
from trimtab_controller.decide.replicas.size.crashes import why_crashes_add_no_more
from trimtab_controller.decide.replicas.size.due_jobs import deadline_miss_reason
from trimtab_controller.decide.replicas.size.floor import Tick
from trimtab_controller.model.plan import Actuator, Hold
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.replicas_state import FloorStates

HPA = "hpa"


def list_holds(
    tick: Tick, states: FloorStates, assessment: Assessment, obstacle: Reason | None, *, is_adjusted: bool
) -> list[Hold]:
    """Return the holds of a tick, apart from those of the guards.

    Args:
        obstacle: why the autoscaler is left alone, or may only be raised.
        is_adjusted: whether an autoscaler exists, and may be changed.
    """
    view, load, rules = tick.view, tick.load, tick.rules
    demand = assessment.demand
    follows_targets = not sets_replicas(view, rules) and (obstacle is None or obstacle.code is Code.Refused)
    counts_low_priority = view.has_batch_load and current_requests_target(view) is not None
    lacks_demand = rules.demand is not None and demand.floor is None
    holds = (  # whether it applies, its field, and its reason
        (True, HPA, deadline_miss_reason(demand.due_jobs_floor, rules.max.ceiling)),
        (True, HPA, preconditions.schedule_override(rules, view.hpa)),
        (True, cpu_target.FIELD, cpu_target.why_cpu_target_prevents_combining(view)),
        (follows_targets, REPLICAS, explain_surplus(view, load, rules, assessment.signals, demand)),
        (is_adjusted and counts_low_priority, HPA, Code.ScalesOnLowPriority()),
        (is_adjusted and lacks_demand, HPA, Code.MissingData(what=demand.missing)),
        (is_adjusted, HPA, assessment.held or report_bottleneck(view, load.bottleneck)),
        (is_adjusted, HPA, why_crashes_add_no_more(tick, states.crashes)),
        (True, HPA, obstacle),
    )
    return [Hold(field, reason, actuator=Actuator.HPA) for applies, field, reason in holds if applies and reason]
