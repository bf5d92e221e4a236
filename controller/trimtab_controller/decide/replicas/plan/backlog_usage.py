"""What the workers of a `backlog` must show before they may sleep. An empty list alone proves nothing.

Either their metrics or the broker must show running tasks. A plain list cannot, so workers without metrics sleep once
nothing has touched it for `idleAfter`, which must exceed their longest task.
"""

from dataclasses import replace

from trimtab_common.signals import Signal
from trimtab_controller.decide.slo import list_instances
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.backlog import BacklogView
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.replicas_state import ReplicasState, SleepState
from trimtab_controller.model.snapshot import known


def evidence_of_use(view: ServiceView) -> Reason | None:
    """Return what keeps running workers awake although no task waits; None if nothing does."""
    backlog = known(view.service.backlog)
    if backlog is None:
        return None
    if backlog.running:
        return Code.RequestsWaiting(waiting=backlog.waiting, in_flight=backlog.running)
    if backlog.scheduled and _is_celery(backlog):  # the other frameworks keep them in Redis, where they become due
        return Code.TasksScheduled(tasks=backlog.scheduled)
    return Code.BacklogTouched() if backlog.was_touched else None


def evidence_of_need(view: ServiceView) -> Reason | None:
    """Return a reason to wake for tasks that stopped workers have left unfinished, which only a worker requeues."""
    backlog = known(view.service.backlog)
    if backlog is None or not backlog.running or _is_celery(backlog):  # a heartbeat shows a worker that still runs
        return None
    return Code.RequestsWaiting(waiting=backlog.waiting, in_flight=backlog.running)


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
        return _why_broker_is_blind(view, trusts_idle_after=spec.backlog.kind == "list")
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
        trusts_idle_after: whether a list that nothing has touched is enough, if it cannot show running tasks.
    """
    backlog = known(view.service.backlog)
    if not view.serving:
        return "no worker is ready"
    if backlog is None or backlog.was_touched is None:
        return "Redis does not show whether a task has come and gone"
    if backlog.reporting_workers is not None and backlog.reporting_workers < len(view.serving):
        return f"{backlog.reporting_workers} of {len(view.serving)} ready pods have sent a Celery heartbeat"
    return "" if backlog.running is not None or trusts_idle_after else "Redis does not show the running tasks"


def _is_celery(backlog: BacklogView) -> bool:
    """Return whether the workers are Celery's, also if the policy names their queue as a plain list."""
    return backlog.reporting_workers is not None
