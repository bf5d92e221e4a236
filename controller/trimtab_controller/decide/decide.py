"""The entry point of the decision logic. It is pure: the same arguments give the same plan.

Three controllers (concurrency, routing and replicas) read one view of the service. Each adds its part to the plan, and
has a state of its own.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

from trimtab_common.policy.gateway_settings import gateway_settings
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.policy.scrape_defaults import adapt_to_scrape_interval
from trimtab_controller.decide.concurrency import controller as concurrency
from trimtab_controller.decide.instances import build_members
from trimtab_controller.decide.low_priority_exclusion import without_low_priority
from trimtab_controller.decide.replicas.controller import decide_scaling
from trimtab_controller.decide.replicas.plan.startup_status import add_startup_status
from trimtab_controller.decide.routing import controller as routing
from trimtab_controller.decide.routing.gateway import amend_outdated_settings
from trimtab_controller.decide.slo import unmeasurable_objectives
from trimtab_controller.decide.view import ServiceView, build_view
from trimtab_controller.model.plan import Hold, Plan, Publish
from trimtab_controller.model.reason import Code
from trimtab_controller.model.snapshot import Known, Published, ServiceSnapshot, known
from trimtab_controller.model.state import PolicyState, read_only

type Controller = Callable[[ServiceView, Any, Plan], tuple[Plan, Any]]
"""Takes the view, its own state and the plan so far; returns the extended plan and its next state."""
CONTROLLERS: Mapping[str, Controller] = {
    "concurrency": concurrency.decide,
    "routing": routing.decide,
    "replicas": decide_scaling,
}
"""Keyed by the name of the controller's field in `PolicyState`."""


def decide(policy: LoadPolicy, service: ServiceSnapshot, memory: PolicyState) -> tuple[Plan, PolicyState]:
    """Decide one policy's weights, concurrency limit and replica bounds; return the plan and the next state.

    Current values are read from the snapshot rather than from the state, so a plan that was not applied leaves nothing
    wrong behind. The plan of a GPU pool's member ignores the pool, until `share_gpu_pools` has limited it.

    Args:
        policy: the service's policy. An omitted section does nothing.
        service: everything known at `service.at`. No other clock is read.
        memory: the state that the last call returned, or `PolicyState()`.
    """
    if memory.at is not None and memory.at > service.at:
        # The clock has stepped back. Timestamps in the future would block every cooldown, so start again.
        memory = PolicyState()
    policy = adapt_to_scrape_interval(policy, service.scraped_every)
    spec, view = policy.spec, build_view(policy, service, memory)
    publish = None
    if spec.routing is not None or spec.concurrency is not None:
        publish = Publish(None, None, False, spec.valid_for, settings=gateway_settings(spec))
    promises = () if view.has_only_backlog else unmeasurable_objectives(spec.slo, service).items()
    plan = Plan(
        policy.key,
        service.at,
        publish,
        holds=tuple(Hold(f"slo.{name}", Code.NotMeasured(why=why)) for name, why in promises),
        level=view.level,
    )
    states = {}
    demand_view = without_low_priority(view)
    views = {
        "concurrency": demand_view.without_socket_waits(),
        "routing": view,  # it compares the servers with each other, under all of their load
        "replicas": demand_view,
    }
    for name, controller in CONTROLLERS.items():
        plan, states[name] = controller(views[name], getattr(memory, name), plan)
    plan = concurrency.report_stopped_queue(view, plan)
    plan = amend_outdated_settings(view, plan)
    plan = add_startup_status(view, states["replicas"], plan)
    begun = service.instances_complete or (memory.at is not None and memory.begun)
    instances = read_only({m.name: m.memory for m in view.fleet})
    gpu_pool = None if policy.gpu_pool is None else memory.gpu_pool
    return plan, PolicyState(
        service.at,
        instances,
        begun=begun,
        gpu_pool=gpu_pool,
        clients=view.client_history,
        version=memory.version,
        **states,
    )


def rerank(
    policy: LoadPolicy, service: ServiceSnapshot, memory: PolicyState, publish: Publish
) -> tuple[Plan, PolicyState]:
    """Decide only the ranking again, after the pods have changed between two ticks; return the plan and the next state.

    Nothing is learned from the metrics, because the last tick has already done so.

    Args:
        service: the last tick's snapshot, with the current time and pods.
        publish: the last tick's publish. Its limit is renewed, and not written again.
    """
    weights = memory.routing.weights
    stored = known(service.published)
    published = Published(0, 0, None, weights) if stored is None else replace(stored, weights=weights)
    service = replace(service, published=Known(published))
    view = build_view(adapt_to_scrape_interval(policy, service.scraped_every), service, memory)
    publish = replace(publish, endpoints=None, limit_carried=True, amends_ranking=False, dropped=())
    plan, state = routing.rerank(view, memory.routing, Plan(policy.key, service.at, publish), publish)
    instances = {member.name: member.memory for member in build_members(service, memory, weights, None)}
    return plan, replace(memory, instances=read_only(instances), routing=state)
