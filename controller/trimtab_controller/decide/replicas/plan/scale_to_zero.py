"""Scale an idle service to zero ("sleep"), and wake it when a caller waits. This overrides the plan for the bounds.

Clients are told to wait one tick before the servers stop. A request that arrives in between is held by its client and
keeps the service awake, so no request reaches a stopping server. Only fresh data can prove that a service is idle, and
a workload that someone else scaled to zero stays there. The steps are the same under an HPA and under KEDA, but for the
last write: the workload's replicas, or the number that KEDA reads.

An HPA with `minReplicas: 0` may have stopped the workload itself. It is then woken through that HPA's minimum, with or
without `idleAfter`.
"""

from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from math import ceil

from trimtab_common.policy.scaling_section import Scaling
from trimtab_common.policy.schema import Mode
from trimtab_common.scaler_kinds import HPA
from trimtab_controller.decide.replicas.effective_spec import effective_scaling
from trimtab_controller.decide.replicas.measure import warmup
from trimtab_controller.decide.replicas.plan import backlog_usage, keda_metric, native_zero, preconditions, usage
from trimtab_controller.decide.replicas.plan.guards import MIN
from trimtab_controller.decide.replicas.plan.hpa_plan import with_hold
from trimtab_controller.decide.replicas.size import due_jobs, schedule
from trimtab_controller.decide.replicas.size.floor import Floor, highest_floor
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.hpa_documents import sleep_marks
from trimtab_controller.hpa_documents.parse import ASLEEP
from trimtab_controller.hpa_documents.write_checks import parse_pause
from trimtab_controller.model.plan import Actuator, Change, HpaWrite, Plan, ScaleWrite
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.replicas_state import CrashState, RecentDemandState, ReplicasState
from trimtab_controller.model.sleep_state import IdleState, SleepRecord, SleepState
from trimtab_controller.model.snapshot import HpaView, Known, Unknown, known

REPLICAS = "replicas"
MAX_ATTEMPTS = 4
"""The consecutive ticks in which stopping or waking a workload is attempted before giving up."""
MIN_NOTICE_SECONDS = 2.0
"""The least time for clients to learn of a sleep, since a tick out of turn may come just before a regular one."""
UNDONE_SECONDS = 60.0
"""A sleep that ends within this time and two intervals counts as reverted.
A longer time would also warn about deliberate starts."""


def plan_sleep_and_wake(
    view: ServiceView, state: ReplicasState, plan: Plan, warm_up_seconds: float
) -> tuple[Plan, ReplicasState]:
    """Override the autoscaler's plan to scale to zero and back, and to end a zero of the HPA's own."""
    state = backlog_usage.track_counted_tasks(view, state)
    plan, state = _plan_life_cycle(view, state, plan, warm_up_seconds)
    plan = _plan_native_zero(view, state, plan, warm_up_seconds)
    plan = replace(plan, desired_replicas=keda_metric.limit_desired(view, plan.desired_replicas))
    state = keda_metric.track_zero(view, state, plan.desired_replicas)
    if state.desired_rose_at is not None and view.serving and (rules := effective_scaling(view)):
        plan = _announce_asleep(_with_hold(plan, Code.LeavingSleep()), view, rules, state)
    return _with_hold(plan, keda_metric.why_sleep_is_impossible(view)), state


def _plan_life_cycle(
    view: ServiceView, state: ReplicasState, plan: Plan, warm_up_seconds: float
) -> tuple[Plan, ReplicasState]:
    """Plan the next step of a service that runs, starts or sleeps."""
    scale, hpa = view.scale, view.hpa
    is_marked = hpa is not None and ASLEEP in hpa.annotations
    if not (view.policy.spec.sleeps or is_marked or state.asleep):
        idle = native_zero.track_idle_time(view, state.idle)
        is_unchanged = idle == state.idle and state.sleep_backoff is None
        return plan, state if is_unchanged else replace(state, idle=idle, sleep_backoff=None)
    previous = state.asleep
    if scale is not None:
        state = replace(state, asleep=None) if scale.spec_replicas > 0 else replace(state, sleep_backoff=None)
    # Where others serve beside the workload, such as a canary, requests go to them.
    rules = None if view.service.others else effective_scaling(view)
    if rules is None or scale is None or not isinstance(view.service.hpa, Known):
        plan = _keep_one_replica(plan) if view.serving else plan
        return _keep_callers_waiting(plan, view, rules, state), replace(state, idle=None)
    scheduled = schedule.schedule_floor(rules, view.now, view.policy.spec.interval, warm_up_seconds)
    if scale.spec_replicas == 0:
        record = _current_record(view, rules, previous)
        if hpa is not None or record is not None:
            for_due_jobs = due_jobs.due_jobs_floor(view, 0.0, warm_up_seconds)
            plan = _plan_at_zero(plan, view, rules, state, highest_floor((scheduled, for_due_jobs)), record=record)
        if record is not None or rules.scaler != HPA:  # what the load needed before the sleep must not size the wake
            state = replace(state, recent_demand=RecentDemandState(), crashes=CrashState())
        return plan, replace(state, idle=None, request_count=None, asleep=_record_to_keep(plan, view, record, previous))
    if hpa is None:
        return plan, replace(state, idle=None)
    # One sync can replace the HPA, with its annotations, and start the workload.
    lost_mark = previous is not None and not previous.wake_attempts and not hpa.adopted
    if is_marked or lost_mark:
        plan = _started_by_others(plan, view, scale.spec_replicas, previous)
        state = replace(state, idle=None)
    if view.none_ready and rules.idleAfter is not None:  # a server is starting, so clients should wait
        plan = _announce_asleep(replace(plan, desired_replicas=plan.desired_replicas or 1), view, rules, state)
    return _plan_while_running(_clear_answered_wake_request(plan, view), view, rules, state, scheduled)


def _plan_native_zero(view: ServiceView, state: ReplicasState, plan: Plan, warm_up_seconds: float) -> Plan:
    """Let callers wait for a workload that its HPA has scaled to zero, from then until it serves again."""
    hpa, scale = view.hpa, view.scale
    if hpa is None or scale is None or not hpa.has_native_zero or state.asleep is not None:
        return plan
    rules = effective_scaling(view)
    if rules is None:
        return plan
    if scale.spec_replicas > 0:
        return _announce_asleep(plan, view, rules, state) if view.none_ready else plan
    obstacle = preconditions.first_obstacle(rules, view, sampled=state.sampled)
    if not hpa.has_scaled_to_zero or obstacle is None or obstacle.code is not Code.AtZero:
        return plan
    if (pause := parse_pause(hpa.paused, view.now)).raising:
        return _with_hold(plan, Code.Paused(why=f"asleep, and {pause.why}"))
    if not view.serving:  # a canary may serve beside the workload
        plan = _announce_asleep(plan, view, rules, state)
    need = _need_at_native_zero(view, rules, warm_up_seconds)
    return plan if need is None else _end_native_zero(plan, view, hpa, rules, need)


def _end_native_zero(plan: Plan, view: ServiceView, hpa: HpaView, rules: Scaling, need: Floor) -> Plan:
    """Raise the minimum of an HPA that has scaled its workload to zero, so that it starts the needed replicas."""
    replicas = max(min(need.replicas, rules.min.ceiling, hpa.spec.max_replicas), hpa.spec.min_replicas)
    holds = tuple(hold for hold in plan.holds if hold.reason.code is not Code.AtZero)
    plan = replace(plan, desired_replicas=replicas, holds=holds)
    # The HPA should start the workload itself, or it would still claim the next zero. Without a metric, it cannot.
    if hpa.spec.min_replicas > 0 and hpa.metrics_failure is not None:
        return _with_scale_write(plan, view, replicas, need.reason)
    return _with_minimum(plan, view, hpa, replicas, need.reason)


def _need_at_native_zero(view: ServiceView, rules: Scaling, warm_up_seconds: float) -> Floor | None:
    """Return the replicas that the policy's floor, a schedule or waiting work asks for; None if nothing does."""
    has_floor = rules.min.floor > 0 and rules.idleAfter is None
    evidence = usage.evidence_of_need(view)
    return highest_floor(
        (
            Floor(rules.min.floor, Code.BelowRange(floor=rules.min.floor)) if has_floor else None,
            None if evidence is None else Floor(1, evidence),
            schedule.schedule_floor(rules, view.now, view.policy.spec.interval, warm_up_seconds),
            due_jobs.due_jobs_floor(view, 0.0, warm_up_seconds),
        )
    )


def _clear_answered_wake_request(plan: Plan, view: ServiceView) -> Plan:
    """End a pool member's wake request once it has a server, or that would hold its GPUs until it expires."""
    callers = known(view.service.callers)
    is_requested = view.policy.gpu_pool is not None and callers is not None and callers.wait
    if not is_requested or plan.publish is None or not plan.publish.endpoints:
        return plan
    return replace(plan, publish=replace(plan.publish, clears_wake_request=True))


def _keep_callers_waiting(plan: Plan, view: ServiceView, rules: Scaling | None, state: ReplicasState) -> Plan:
    """Keep an empty ranking marked as asleep while the workload cannot be read, or a cold start's callers get 503."""
    is_unread = isinstance(view.service.scale, Unknown) or isinstance(view.service.hpa, Unknown)
    is_empty = view.none_ready or (plan.publish is not None and plan.publish.endpoints == ())
    if rules is None or not (is_unread and is_empty):
        return plan
    return _announce_asleep(plan, view, rules, state)


def _started_by_others(plan: Plan, view: ServiceView, replicas: int, record: SleepRecord | None) -> Plan:
    """Plan to remove the sleep annotations of a workload that runs again."""
    is_undone = False
    if record is not None and not record.wake_attempts:
        with suppress(ValueError):  # the annotation can be edited
            asleep_seconds = view.now - datetime.fromisoformat(record.since).timestamp()
            is_undone = asleep_seconds <= UNDONE_SECONDS + 2.0 * view.policy.spec.interval
    reason = Code.SleepUndone() if is_undone else Code.Started()
    return _with_scale_write(plan, view, replicas, reason)


def _new_record(view: ServiceView, rules: Scaling) -> SleepRecord:
    """Return a sleep record for the policy's workload, starting now."""
    target = rules.scaleTargetRef
    return SleepRecord(
        policy=view.policy.key,
        since=datetime.fromtimestamp(view.now, UTC).strftime("%Y-%m-%dT%H:%M:%SZ"),
        namespace=view.policy.metadata.namespace,
        api=target.api,
        kind=target.kind,
        name=target.name,
        workload_uid="" if view.scale is None else view.scale.uid,
    )


def _current_record(view: ServiceView, rules: Scaling, previous: SleepRecord | None) -> SleepRecord | None:
    """Return the sleep of a workload that is at zero; None if the zero is not Trimtab's."""
    hpa, fresh = view.hpa, _new_record(view, rules)
    if rules.scaler != HPA:
        return None
    if previous is not None and (previous.kind, previous.name) != (fresh.kind, fresh.name):
        previous = None
    if hpa is None:
        # Without an HPA, a wake that is refused leaves no annotation that would end the attempts.
        return previous if previous is not None and previous.wake_attempts < MAX_ATTEMPTS else None
    if not sleep_marks.has_marks(hpa):
        return previous if hpa.foreign_owner is None else None
    marked = sleep_marks.record_of(hpa)
    if marked is None:
        return None
    workload_uid = marked.workload_uid or (previous or fresh).workload_uid
    return replace(fresh, since=marked.since, workload_uid=workload_uid)


def _record_to_keep(
    plan: Plan, view: ServiceView, record: SleepRecord | None, previous: SleepRecord | None
) -> SleepRecord | None:
    """Return the record for the next tick."""
    if record is None:
        return None
    if view.policy.spec.mode is not Mode.ENFORCE:  # the annotations may be those of another installation
        return previous
    is_waking = plan.scale is not None and plan.scale.after > 0
    return replace(record, wake_attempts=record.wake_attempts + 1 if is_waking else 0)


def _plan_while_running(
    plan: Plan, view: ServiceView, rules: Scaling, state: ReplicasState, scheduled: Floor | None
) -> tuple[Plan, ReplicasState]:
    """Track how long a running service has been idle, and let it fall asleep after `idleAfter`."""
    missing = usage.describe_missing_data(view, state)
    count = None if missing or scheduled is not None else usage.count_requests(view)
    quiet_since = usage.find_quiet_since(view, state, count)
    use_evidence = usage.evidence_of_use(view) if quiet_since is None else None
    before = state.idle or (None if quiet_since is None else IdleState(quiet_since, quiet_since))
    idle = None if use_evidence is not None or scheduled is not None else _track_idle_time(view, state, before, missing)
    state = replace(state, request_count=count)
    if rules.idleAfter is not None and not view.none_ready:
        plan = _with_hold(plan, _why_awake_without_work(use_evidence, missing))
    if idle is None or rules.idleAfter is None or view.hpa is None or not keda_metric.may_sleep(view):
        return _keep_one_replica(plan), replace(state, idle=None)
    idle_seconds = max(view.service.metrics_at - idle.since, 0.0)  # a late store does not show the rest yet
    unused = Code.Unused(seconds=idle_seconds)
    is_due = idle_seconds >= rules.idleAfter
    is_dispensable = plan.need is not None and (is_due or _may_sleep_early(view, rules, state, idle_seconds))
    if (is_due or is_dispensable) and (obstacle := keda_metric.why_keda_would_not_stop(view, state)):
        # Without a backoff, a trigger that is active now and then would keep the ranking empty in between.
        if idle.announced_ticks:
            state = keda_metric.back_off(view, state)
        return _with_hold(_keep_one_replica(plan), obstacle), replace(state, idle=replace(idle, announced_ticks=0))
    if plan.need is not None and is_dispensable and not missing:
        plan = replace(plan, need=replace(plan.need, may_sleep=True))
        if idle.wanted_by:
            is_due = True
            unused = unused.and_(Code.GpusWanted(policy=idle.wanted_by))
    if missing or not is_due:
        plan = _with_hold(_keep_one_replica(plan), unused.and_(Code.SleepsAfter(seconds=rules.idleAfter)))
        return plan, replace(state, idle=replace(idle, announced_ticks=0))
    last_idle = replace(idle, seen_at=(before or idle).seen_at)
    plan, announced_ticks = _fall_asleep(plan, view, view.hpa, rules, state, idle=last_idle, unused=unused)
    if plan.scale is not None and plan.scale.after == 0 and view.policy.spec.mode is Mode.ENFORCE:
        state = replace(state, asleep=plan.scale.record)
    # A workload that cannot be stopped must serve again. The next attempt follows after another `idleAfter`.
    has_failed = announced_ticks > MAX_ATTEMPTS + ceil(keda_metric.stop_seconds(view) / view.policy.spec.interval)
    if has_failed:
        return plan, replace(keda_metric.back_off(view, state), idle=None)
    return plan, replace(state, idle=replace(idle, announced_ticks=announced_ticks))


def _why_awake_without_work(use_evidence: Reason | None, missing: str) -> Reason | None:
    """Return why a service does not count as idle although nothing seems to wait or run; None otherwise."""
    if use_evidence is not None:
        return use_evidence if use_evidence.code in {Code.TasksScheduled, Code.TasksAwaitWorker} else None
    return Code.MissingData(what=missing) if missing else None


def _fall_asleep(
    plan: Plan,
    view: ServiceView,
    hpa: HpaView,
    rules: Scaling,
    state: ReplicasState,
    *,
    idle: IdleState,
    unused: Reason,
) -> tuple[Plan, int]:
    """Tell clients to wait, and stop the servers from the next tick on. Also return the ticks announced so far."""
    pause = parse_pause(hpa.paused, view.now)
    obstacle = preconditions.first_obstacle(rules, view, sampled=state.sampled)
    may_write = obstacle is None and hpa.adopted
    if pause.lowering or not (may_write or keda_metric.allows_zero_now(hpa)):
        obstacle = obstacle or (Code.Paused(why=pause.why) if pause.lowering else None)
        return _with_hold(_keep_one_replica(plan), unused.and_(obstacle)), 0
    plan = _announce_asleep(replace(plan, changes=_hpa_changes(plan), breakdown=None), view, rules, state)
    if may_write:
        plan = _reset_minimum(plan, view, hpa, rules, unused)
    notice_seconds = min(MIN_NOTICE_SECONDS, view.policy.spec.interval / 2.0)
    is_too_soon = idle.announced_ticks == 1 and view.now - idle.seen_at < notice_seconds
    if not idle.announced_ticks or is_too_soon:
        plan = _with_hold(replace(plan, desired_replicas=1), unused.and_(Code.FallsAsleep()))
    elif hpa.scaler == HPA:
        plan = _with_scale_write(replace(plan, desired_replicas=0), view, 0, unused, _new_record(view, rules))
    else:
        plan = _with_hold(replace(plan, desired_replicas=0), unused.and_(Code.StoppedByKeda()))
    return plan, idle.announced_ticks + 1


def _may_sleep_early(view: ServiceView, rules: Scaling, state: ReplicasState, idle_seconds: float) -> bool:
    """Return whether the service has been idle for one startup time, and has no session or unfetched task."""
    traffic = known(view.service.traffic)
    if traffic is not None and not all(work.is_idle for work in traffic.endpoints.values()):
        return False
    startup_seconds = wake_seconds(rules, replace(state, warm_ups=warmup.without_pending(state.warm_ups)))
    return idle_seconds >= (warmup.DEFAULT_WARM_UP_SECONDS if startup_seconds is None else startup_seconds)


def _reset_minimum(plan: Plan, view: ServiceView, hpa: HpaView, rules: Scaling, reason: Reason) -> Plan:
    """Reset a raised minimum in one write, and hold it.

    An HPA would restart the workload with that many replicas, and KEDA scales to zero only from a minimum of 0.
    """
    return _with_minimum(plan, view, hpa, min(hpa.spec.min_replicas, rules.min.floor), reason)


def _with_minimum(plan: Plan, view: ServiceView, hpa: HpaView, minimum: int, reason: Reason) -> Plan:
    """Return the plan with this minReplicas in place of its changes to the HPA, regardless of steps and cooldowns."""
    before = hpa.spec
    changes = tuple(change for change in plan.changes if change.actuator is not Actuator.HPA)
    holds = tuple(hold for hold in plan.holds if hold.field != MIN)
    if minimum == before.min_replicas:
        return replace(plan, hpa=None, changes=changes, holds=holds)
    after = replace(before, min_replicas=minimum)
    write = HpaWrite(view.policy.metadata.namespace, plan.hpa_name, before, after, str(reason))
    change = Change(MIN, before.min_replicas, minimum, reason, minimum, Actuator.HPA)
    return replace(plan, hpa=write, changes=(*changes, change), holds=holds)


def _plan_at_zero(
    plan: Plan,
    view: ServiceView,
    rules: Scaling,
    state: ReplicasState,
    scheduled: Floor | None,
    *,
    record: SleepRecord | None,
) -> Plan:
    """Wake the workload when it is needed, if Trimtab put it to sleep. Under KEDA, only publish the number."""
    hpa = view.hpa
    pause = parse_pause(None if hpa is None else hpa.paused, view.now)
    reason = usage.evidence_of_need(view) or (None if scheduled is None else scheduled.reason)
    reason = reason or (Code.SleepsNoMore() if rules.idleAfter is None else None)
    minimum = 1 if hpa is None else max(1, hpa.spec.min_replicas)
    maximum = rules.max.ceiling if hpa is None else hpa.spec.max_replicas
    desired = 0 if reason is None else max(minimum, 0 if scheduled is None else scheduled.replicas)
    plan = replace(plan, desired_replicas=desired)
    if record is None and rules.scaler == HPA:
        return plan
    plan = replace(plan, holds=tuple(hold for hold in plan.holds if hold.reason.code is not Code.AtZero))
    if pause.raising:
        return _with_hold(plan, Code.Paused(why=f"asleep, and {pause.why}"))
    plan = _announce_asleep(plan, view, rules, state)
    if not keda_metric.may_sleep(view):  # nothing promises that a request wakes it
        return plan
    if reason is not None and rules.scaler == HPA:
        return _with_scale_write(plan, view, min(desired, maximum), reason, record)
    if record is not None and _was_replaced(view, record):
        plan = _with_scale_write(plan, view, 0, Code.StillAsleep(), record)
    if not isinstance(view.service.callers, Known):
        plan = _with_hold(plan, Code.MissingData(what=usage.UNKNOWN_CALLERS))
    elif isinstance(queue := view.service.queue, Unknown):
        plan = _with_hold(plan, Code.MissingData(what=f"whether a job waits ({queue.reason})"))
    seconds = wake_seconds(rules, state)
    return _with_hold(
        plan,
        Code.Asleep(since="KEDA scaled it to 0" if record is None else record.since).and_(
            None if seconds is None else Code.WakesIn(seconds=seconds)
        ),
    )


def _was_replaced(view: ServiceView, record: SleepRecord) -> bool:
    """Return whether the HPA has lost its annotations, or the workload was recreated, since the sleep was recorded."""
    if view.hpa is None or view.scale is None:
        return False
    return ASLEEP not in view.hpa.annotations or view.scale.uid not in {"", record.workload_uid}


def wake_seconds(rules: Scaling, state: ReplicasState) -> float | None:
    """Return how long a cold start takes, or None if no pod startup has been seen."""
    if rules.warmUp is None and len(state.warm_ups) < warmup.MIN_STARTUP_SAMPLES:
        return max((pod.seconds for pod in state.warm_ups), default=None)
    return warmup.warm_up_seconds(rules.warmUp, state.warm_ups)


def _track_idle_time(view: ServiceView, state: SleepState, before: IdleState | None, missing: str) -> IdleState | None:
    """Extend the idle period by this tick. A gap in the data restarts it, unless a rate window covers the gap."""
    if backlog_usage.may_have_missed_task(view, state):
        return None
    max_gap_seconds = max(view.policy.spec.signals.window, 2.0 * view.policy.spec.interval)
    if before is not None and view.now - before.seen_at > max_gap_seconds:
        before = None
    if missing:
        return before
    return IdleState(view.now, view.now) if before is None else replace(before, seen_at=view.now)


def _keep_one_replica(plan: Plan) -> Plan:
    """Return the plan with at least one desired replica, so that KEDA does not scale the service to zero yet."""
    return plan if plan.desired_replicas is None else replace(plan, desired_replicas=max(plan.desired_replicas, 1))


def _announce_asleep(plan: Plan, view: ServiceView, rules: Scaling, state: ReplicasState) -> Plan:
    """Publish an empty ranking marked as asleep and a limit of 0, so that clients and the queue hold their requests."""
    publish = plan.publish
    if publish is not None:
        publish = replace(
            publish,
            endpoints=None if view.policy.spec.routing is None else (),  # no server takes requests
            limit=None if publish.limit is None else 0,
            limit_carried=False,
            overload=None,
            asleep=True,
            wake_seconds=wake_seconds(rules, state),
        )
    return replace(plan, publish=publish, overload=None)


def _with_scale_write(
    plan: Plan, view: ServiceView, after: int, reason: Reason, record: SleepRecord | None = None
) -> Plan:
    """Add a write of the workload's replica count to the plan. Any HPA write is postponed to the next tick."""
    before = 0 if view.scale is None else view.scale.spec_replicas
    is_undone = reason.code is Code.SleepUndone
    write = ScaleWrite(view.policy.metadata.namespace, plan.hpa_name, before, after, str(reason), record, is_undone)
    others = tuple(change for change in plan.changes if change.actuator is not Actuator.HPA)
    change = Change(REPLICAS, before, after, reason, after, Actuator.HPA)
    if before == after:
        marked_before, marked_after = ("yes", "no") if after else (None, "yes")
        change = Change("asleep", marked_before, marked_after, reason, actuator=Actuator.HPA)
    return replace(plan, hpa=None, scale=write, changes=(*others, change))


def _hpa_changes(plan: Plan) -> tuple[Change, ...]:
    """Return the plan's changes that concern the HPA."""
    return tuple(change for change in plan.changes if change.actuator is Actuator.HPA)


def _with_hold(plan: Plan, reason: Reason | None) -> Plan:
    """Return the plan with a hold on the replica count for this reason, if there is one."""
    return with_hold(plan, reason, REPLICAS)
