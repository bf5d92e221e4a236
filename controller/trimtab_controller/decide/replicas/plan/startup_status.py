"""Tell gateways how long a service's pods take to start, and whether one is loading.

A gateway sees only ready pods, so it cannot tell a slow start from a shortage of nodes by itself.
"""

from dataclasses import replace

from trimtab_controller.decide.replicas.measure.warmup import STUCK_WARM_UP_FACTOR
from trimtab_controller.decide.replicas.plan.scale_to_zero import wake_seconds
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.plan import Plan
from trimtab_controller.model.replicas_state import ReplicasState
from trimtab_controller.model.snapshot import Instance

CRASH_LOOP_RESTARTS = 2
"""A pod with this many restarts is not expected to become ready. A single one may be a failed download."""
MIN_LOADING_TIMEOUT_SECONDS = 1800.0
"""A pod may load for at least this long, as the startup time may be unknown or that of a smaller model.
A longer time lets a pod that hangs, or cannot pull its image, hide a shortage for longer."""


def add_startup_status(view: ServiceView, state: ReplicasState, plan: Plan) -> Plan:
    """Add the startup time, and whether a pod is loading, to the plan's ranking."""
    if plan.publish is None:
        return plan
    rules = view.policy.spec.scaling
    startup_seconds = None if rules is None else wake_seconds(rules, state)
    timeout_seconds = max(MIN_LOADING_TIMEOUT_SECONDS, STUCK_WARM_UP_FACTOR * (startup_seconds or 0.0))
    unready = [instance for instance in view.service.instances if instance.ready is False]
    loading = any(_is_loading(instance, view.now, timeout_seconds) for instance in unready)
    return replace(plan, publish=replace(plan.publish, startup_seconds=startup_seconds, loading=loading))


def _is_loading(unready: Instance, now: float, timeout_seconds: float) -> bool:
    """Return whether an instance that is not ready has a node, and can be expected to become ready."""
    if unready.scheduled_at is None or unready.terminating:
        return False
    return unready.restarts < CRASH_LOOP_RESTARTS and now - unready.scheduled_at <= timeout_seconds
