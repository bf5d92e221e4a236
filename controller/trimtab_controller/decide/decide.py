"""One decision: what is known of a service, and its policy, become a plan. Pure: the same arguments give the same plan.

Three controllers of equal rank look at one view. Each adds its own part to the plan, and keeps a state of its own that no other reads.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from trimtab_controller.decide.concurrency import controller as concurrency
from trimtab_controller.decide.replicas import scale_to_zero
from trimtab_controller.decide.routing import controller as routing
from trimtab_controller.decide.slo import unmeasurable_objectives
from trimtab_controller.decide.view import ServiceView, view_of
from trimtab_controller.model.plan import Hold, Plan, Publish
from trimtab_controller.model.reason import Code
from trimtab_controller.model.snapshot import ServiceSnapshot
from trimtab_controller.model.state import PolicyState, read_only
from trimtab_controller.policy.schema import LoadPolicy
from trimtab_controller.policy.scrape_defaults import adapt_to_scrape_interval

Controller = Callable[[ServiceView, Any, Plan], tuple[Plan, Any]]
"""(view, its state, plan so far) -> the plan with its part, and its next state."""
CONTROLLERS: Mapping[str, Controller] = {
    "concurrency": concurrency.decide,
    "routing": routing.decide,
    "replicas": scale_to_zero.decide,
}
"""By the name of its state in `PolicyState`."""


def decide(policy: LoadPolicy, service: ServiceSnapshot, memory: PolicyState) -> tuple[Plan, PolicyState]:
    """What to do now, and what to remember.

    What stands (weights, limit, bounds) is read from the snapshot where it answers, so that a plan that was not carried
    out (a dry run, a failed write) leaves nothing wrong behind in the memory.

    Args:
        policy: the service's policy; a section that is omitted does nothing.
        service: everything known at `service.at`; no other clock is read.
        memory: as returned by the last call, or `PolicyState()`.
    """
    if memory.at is not None and memory.at > service.at:
        # The clock went back: what it has stamped would lie in the future and hold up everything until then.
        memory = PolicyState()
    policy = adapt_to_scrape_interval(policy, service.scraped_every)
    spec, view = policy.spec, view_of(policy, service, memory)
    publishes = spec.routing is not None or spec.concurrency is not None
    promises = unmeasurable_objectives(spec.slo, service).items()
    plan = Plan(
        policy.key,
        service.at,
        Publish(None, None, False, spec.valid_for) if publishes else None,
        holds=tuple(Hold(f"slo.{name}", Code.NotMeasured(why=why)) for name, why in promises),
        level=view.level,
    )
    states = {}
    for name, controller in CONTROLLERS.items():
        plan, states[name] = controller(view, getattr(memory, name), plan)
    plan = concurrency.overload(view, plan)
    begun = service.instances_complete or (memory.at is not None and memory.begun)
    return plan, PolicyState(service.at, read_only({m.name: m.memory for m in view.fleet}), begun=begun, **states)
