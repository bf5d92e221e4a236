"""The value of `trimtab_desired_replicas`, on which KEDA can scale a workload."""

from dataclasses import replace

from trimtab_common.policy.scaling_section import Scaling
from trimtab_common.policy.schema import Mode
from trimtab_common.scaler_kinds import HPA
from trimtab_controller.decide.replicas.measure.load import Load
from trimtab_controller.decide.replicas.size.demand import DemandEstimate
from trimtab_controller.decide.replicas.size.floor import Floor
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.hpa_documents import own_metric
from trimtab_controller.hpa_documents.patch import running_replicas
from trimtab_controller.hpa_documents.write_checks import parse_pause
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.replicas_state import ReplicasState
from trimtab_controller.model.sleep_state import SleepBackoff, SleepState
from trimtab_controller.model.snapshot import HpaView

STANDBY_LAG_INTERVALS = 0.9
"""A standby publishes a new value within an interval. With a whole one, jitter would cost a request another tick."""
FIRST_BACKOFF_SECONDS = 300.0
"""The wait after the first stop that did not come. It doubles with each further one."""
MAX_BACKOFF_SECONDS = 3600.0
"""A longer wait would delay fewer requests, but keep idle servers for longer after the other trigger has ended."""


def desired_replicas(
    view: ServiceView,
    load: Load,
    rules: Scaling,
    demand: DemandEstimate,
    required: Floor | None,
    *,
    scale_in_floor: Floor | None,
    under_pressure: bool,
) -> int | None:
    """Return the replicas that the service needs now, or None if neither demand nor the replica count is known.

    KEDA treats a missing series as an error or as zero, so missing data must not remove the value. It then stays at the
    current replica count or above.

    Args:
        required: the replicas that a schedule or an overload at the gateways asks for.
        scale_in_floor: the replicas that stay for their open work or their prefix caches.
        under_pressure: whether the SLO is being missed in a way that more replicas would fix.
    """
    required_replicas = 0 if required is None else required.replicas
    needed = max(required_replicas, 0 if demand.floor is None else demand.floor.replicas)
    if demand.is_complete:
        kept = max(demand.state.stabilized_replicas, 0 if scale_in_floor is None else scale_in_floor.replicas)
        return _clamp(max(needed, kept), view, rules)
    if view.scale is None:
        return None
    if view.scale.spec_replicas == 0:
        return _desired_at_zero(view, load, rules, required_replicas)
    if under_pressure and view.ready is not None:
        # Counted from the ready replicas, so that the next step waits until this one has arrived.
        needed = max(needed, view.ready + rules.steps.of(view.ready))
    return _clamp(max(needed, view.scale.spec_replicas), view, rules)


def keep_during_backlog(
    view: ServiceView, load: Load, rules: Scaling, desired: int | None, previous: int | None
) -> int | None:
    """Return the desired replicas, which do not fall while requests queue up in the servers."""
    if desired is None or previous is None or not load.has_server_backlog:
        return desired
    return _clamp(max(desired, previous), view, rules)


def limit_desired(view: ServiceView, desired: int | None) -> int | None:
    """Return the value for KEDA to act on, which respects a pause, and is 0 only if a request can raise it again."""
    hpa = view.hpa
    if hpa is None or not _is_read_by_keda(view):
        return desired
    replicas = running_replicas(hpa) if view.scale is None else view.scale.spec_replicas
    if not _can_be_woken(view) and (desired == 0 or replicas == 0):
        desired = desired or 1
    if desired is None or replicas is None:
        return desired
    pause = parse_pause(hpa.paused, view.now)
    if pause.lowering:
        desired = max(desired, replicas)
    return min(desired, replicas) if pause.raising else desired


def why_sleep_is_impossible(view: ServiceView) -> Reason | None:
    """Return what a ScaledObject lacks for the policy's `idleAfter`; None if it lacks nothing, or there is none."""
    hpa = view.hpa
    if hpa is None or hpa.scaler == HPA or not view.policy.spec.sleeps:
        return None
    lacking = []
    if not _is_read_by_keda(view):
        lacking.append(f'a trigger on trimtab_desired_replicas{{policy="{view.policy.key}"}}')
    if hpa.idle_min_replicas != 0 and not allows_zero_now(hpa):
        lacking.append(f"{hpa.scaler.min}: 0")
    return Code.CannotSleep(scaler=f"{hpa.scaler.word} {hpa.name}", what=" and ".join(lacking)) if lacking else None


def may_sleep(view: ServiceView) -> bool:
    """Return whether a value of 0 would stop the workload until a request comes. An HPA does not depend on it."""
    if view.hpa is None or view.hpa.scaler == HPA:
        return True
    return _can_be_woken(view) and why_sleep_is_impossible(view) is None


def why_keda_would_not_stop(view: ServiceView, state: SleepState) -> Reason | None:
    """Return why the servers would probably keep running at a value of 0, and so must stay ranked; otherwise None."""
    if view.hpa is None or view.hpa.scaler == HPA:
        return None
    if triggers := own_metric.other_active_triggers(view.hpa, view.policy.key):
        return Code.KeptByTrigger(triggers=", ".join(triggers))
    backoff = state.sleep_backoff
    if backoff is not None and view.now - backoff.since < backoff.seconds:
        return Code.SleepPostponed(minutes=backoff.seconds / 60.0)
    return None


def back_off(view: ServiceView, state: ReplicasState) -> ReplicasState:
    """Postpone the next sleep, for twice as long as the last time, because KEDA has not stopped the workload."""
    if not _is_read_by_keda(view):
        return state
    previous = state.sleep_backoff
    seconds = FIRST_BACKOFF_SECONDS if previous is None else min(2.0 * previous.seconds, MAX_BACKOFF_SECONDS)
    return replace(state, sleep_backoff=SleepBackoff(view.now, seconds))


def allows_zero_now(hpa: HpaView) -> bool:
    """Return whether KEDA can scale to zero without any write: `minReplicaCount` or `idleReplicaCount` is 0."""
    return hpa.scaler != HPA and (hpa.spec.min_replicas == 0 or hpa.idle_min_replicas == 1)


def stop_seconds(view: ServiceView) -> float:
    """Return how long to wait for KEDA to stop the workload after a value of 0; 0 if KEDA does not read it.

    A ScaledObject that is still active after KEDA has read the 0 has not begun its cooldown, so that is not awaited.
    """
    hpa = view.hpa
    if hpa is None or not _is_read_by_keda(view):
        return 0.0
    seconds = _lag_seconds(view) + hpa.deactivation_seconds
    return seconds - hpa.cooldown_seconds if hpa.is_active else seconds


def track_zero(view: ServiceView, state: ReplicasState, desired: int | None) -> ReplicasState:
    """Keep the time at which a sleeping service's value rose, for as long as KEDA may still read the earlier 0."""
    is_zero = desired == 0 and view.policy.spec.sleeps and _is_read_by_keda(view)
    rose_at = view.now if state.is_desired_zero else state.desired_rose_at
    if desired == 0 or (rose_at is not None and view.now - rose_at >= _lag_seconds(view)):
        rose_at = None
    if (is_zero, rose_at) == (state.is_desired_zero, state.desired_rose_at):
        return state
    return replace(state, is_desired_zero=is_zero, desired_rose_at=rose_at)


def _lag_seconds(view: ServiceView) -> float:
    """Return how old a value may be when KEDA reads it. Prometheus is assumed to scrape it as often as the servers."""
    spec = view.policy.spec
    seconds = STANDBY_LAG_INTERVALS * spec.interval
    if view.hpa is not None and own_metric.reads_directly(view.hpa):
        return seconds
    return seconds + view.service.store_lag_seconds + (view.service.scraped_every or spec.signals.window)


def _is_read_by_keda(view: ServiceView) -> bool:
    return view.hpa is not None and own_metric.reads_policy(view.hpa, view.policy.key)


def _can_be_woken(view: ServiceView) -> bool:
    """Return whether requests can wait for a workload at zero: in its queue, or for a ranking that says `asleep`."""
    spec = view.policy.spec
    has_used_queue = view.queue is not None and view.queue.has_counters
    return has_used_queue or (spec.sleeps and spec.mode is Mode.ENFORCE)


def _desired_at_zero(view: ServiceView, load: Load, rules: Scaling, scheduled_replicas: int) -> int | None:
    """Return the value for a workload without replicas, where only waiting requests can show demand."""
    queued = load.queued > 0 or load.at_gateways > 0
    needed = max(int(queued or view.low_priority is not None), scheduled_replicas)
    is_woken_by_keda = rules.scaler != HPA  # under an HPA, zero is a person's decision
    if needed or (is_woken_by_keda and policy_minimum(view)):
        return _clamp(needed, view, rules)
    return None if view.queue is None else 0


def _clamp(replicas: int, view: ServiceView, rules: Scaling) -> int:
    """Limit a replica count to the policy's range."""
    return min(max(replicas, rules.min.floor, policy_minimum(view)), rules.max.ceiling)


def policy_minimum(view: ServiceView) -> int:
    """Return the minimum that the policy itself names, or 0.

    The rules in force let a ScaledObject's own minimum of 0 override it, which is right for its bounds only.
    """
    spec = view.policy.spec
    if spec.scaling is None or spec.sleeps or "minReplicas" not in spec.scaling.model_fields_set:
        return 0
    return spec.scaling.min.floor
