"""What the workers of a `backlog` must show before they may sleep. An empty list alone proves nothing.

Either their metrics or the broker must show running tasks. Where a kind of queue cannot, workers without metrics sleep
once nothing has touched it for `idleAfter`, which must exceed their longest task.
"""

from dataclasses import replace

from trimtab_common.signals import Signal
from trimtab_controller.decide.slo import list_instances
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.replicas_state import ReplicasState
from trimtab_controller.model.sleep_state import SleepState
from trimtab_controller.model.snapshot import known


def evidence_of_use(view: ServiceView) -> Reason | None:
    """Return what keeps running workers awake although no task waits; None if nothing does."""
    backlog = known(view.service.backlog)
    if backlog is None:
        return None
    if backlog.running:
        return Code.RequestsWaiting(waiting=backlog.waiting, in_flight=backlog.running)
    if backlog.scheduled and backlog.is_scheduled_in_workers:
        return Code.TasksScheduled(tasks=backlog.scheduled)
    if backlog.awaiting_worker:
        return Code.TasksAwaitWorker(tasks=backlog.awaiting_worker)
    return Code.BacklogTouched() if backlog.was_touched else None


def evidence_of_need(view: ServiceView) -> Reason | None:
    """Return a reason to wake for tasks that do not wait, but that only a worker can return to the queue."""
    backlog = known(view.service.backlog)
    if backlog is None or not backlog.awaiting_worker:
        return None
    return Code.TasksAwaitWorker(tasks=backlog.awaiting_worker)


def track_counted_tasks(view: ServiceView, state: ReplicasState) -> ReplicasState:
    """Remember that the metrics of a backlog's workers have counted a task."""
    if state.has_counted_task or view.policy.spec.backlog is None or not view.policy.spec.has_signals:
        return state
    has_counted = any(member.facts.rate or member.facts.in_flight for member in view.serving)
    return replace(state, has_counted_task=has_counted)


def why_running_tasks_are_unseen(view: ServiceView, state: SleepState) -> str:
    """Describe why neither the metrics nor the broker would show a running task; empty if one of them would."""
    spec = view.policy.spec
    if spec.backlog is None:
        return ""
    if not spec.has_signals:
        return _why_broker_is_blind(view, trusts_idle_after=True)
    in_metrics = _why_metrics_are_blind(view, state)
    in_broker = _why_broker_is_blind(view, trusts_idle_after=False)
    return f"{in_metrics}, and {in_broker}" if in_metrics and in_broker else ""


def may_have_missed_task(view: ServiceView, state: SleepState) -> bool:
    """Return whether a task may have started unnoticed since the last tick. Rates would show it later."""
    if view.policy.spec.backlog is None or state.has_counted_task:
        return False
    backlog = known(view.service.backlog)
    return backlog is None or backlog.was_touched is None


def _why_metrics_are_blind(view: ServiceView, state: SleepState) -> str:
    """Describe why the workers' own metrics do not show their running tasks; empty if they do."""
    if silent := [m.name for m in view.serving if Signal.IN_FLIGHT not in m.facts.fresh]:
        return f"no fresh inFlight from {list_instances(silent)}"
    return "" if state.has_counted_task else "the workers' metrics have never counted a task"


def _why_broker_is_blind(view: ServiceView, *, trusts_idle_after: bool) -> str:
    """Describe why the broker does not show that no task runs; empty if it does.

    Args:
        trusts_idle_after: whether a queue that nothing has touched is enough, if it cannot show running tasks.
    """
    backlog = known(view.service.backlog)
    if not view.serving:
        return "no worker is ready"
    if backlog is None or backlog.was_touched is None:
        return "the broker does not show whether a task has come and gone"
    if backlog.why_running_unknown:
        return backlog.why_running_unknown
    is_shown = trusts_idle_after if backlog.hides_running_tasks else backlog.running is not None
    return "" if is_shown else "the broker does not show the running tasks"
