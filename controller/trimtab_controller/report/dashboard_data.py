"""The figures, server rows, status and notes that the dashboard shows for one tick of a policy."""

import re
from collections.abc import Iterable
from typing import Any

from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.signals import ERRORS, Signal
from trimtab_controller.decide.slo import list_instances
from trimtab_controller.decide.socket_wait import warn_scrape_timeouts
from trimtab_controller.model.objective import OLDEST_WAIT, Objective, measure_instance
from trimtab_controller.model.plan import EndpointState, RankedEndpoint
from trimtab_controller.model.problem import Problem
from trimtab_controller.model.reason import WAITING, Code
from trimtab_controller.model.sample import Fresh, Stale, fresh_signal_value
from trimtab_controller.model.slo_status import slo_status
from trimtab_controller.model.snapshot import ServiceSnapshot, Unknown, known, mean_cache_hit_rate, total_in_flight
from trimtab_controller.model.tick import PolicyTick
from trimtab_controller.report.in_force import InForce, find_publish_failure
from trimtab_controller.report.traffic_share import measure_shares

MAX_NOTES = 8
BACKLOG_UNREADABLE = "the backlog cannot be read"
SEE_TARGETS = "See the error under Status > Targets in Prometheus"
UNREACHABLE = f"scrapes fail, `up` is 0. No server is up, so none is taken out of use. {SEE_TARGETS}"


def dashboard_figures(tick: PolicyTick, in_force: InForce) -> dict[str, float | None]:
    """Return a service's key figures, such as its limit, replicas and request rate; None where unknown."""
    plan, service = tick.plan, tick.service
    hpa, scale, queue = known(service.hpa), known(service.scale), known(service.queue)
    jobs = known(service.jobs)
    rate, failed = [], []
    for instance in service.instances:
        one, errors = (
            fresh_signal_value(instance.signals, Signal.RATE),
            fresh_signal_value(instance.signals, Signal.ERRORS),
        )
        if one is not None:
            rate.append(one)
            if errors is not None:
                failed.append(one * errors)
    admission = None if plan.level is None else plan.level.admission
    admitted = None if queue is None else queue.in_flight
    waiting = None if queue is None else queue.depth
    if admission is not None:
        admitted = (admitted or 0) + admission.in_flight
        waiting = (waiting or 0) + admission.waiting
    objectives = () if plan.level is None else plan.level.objectives
    measured = {objective.name: objective.measured for objective in objectives}
    return {
        "limit": in_force.limit,
        "in_flight": requests_in_flight(tick),
        "admitted": admitted,
        "waiting": waiting,
        "queued_jobs": None if jobs is None else jobs.depth + sum(step.requests for step in jobs.due),
        "replicas": None if scale is None else scale.status_replicas,
        "ready_servers": ready_servers(service),
        "desired_replicas": None if hpa is None else hpa.desired_replicas,
        "min_replicas": None if hpa is None else hpa.spec.min_replicas,
        "max_replicas": None if hpa is None else hpa.spec.max_replicas,
        "rate": sum(rate) if rate else None,
        "errors": sum(failed) if failed else None,
        "refused": None if admission is None else admission.refused_rps,
        "late": None if admission is None else admission.late_rps,
        "cache_hit_rate": mean_cache_hit_rate(service.instances),
        **{f"slo_{name}": measured.get(name) for name in ("ttft", "itl", "latency")},
        "max_wait": next((_upper_bound(each) for each in objectives if each.statistic == OLDEST_WAIT), None),
    }


def _upper_bound(objective: Objective) -> float | None:
    """Return the most that an objective's true value can be; None if that is unknown."""
    return objective.upper_bound if objective.is_lower_bound else objective.measured


def requests_in_flight(tick: PolicyTick) -> float | None:
    """Return the requests in flight on the servers, or else those that the queue and the gateways have admitted.

    The servers' sum comes first, because requests can bypass the queue. A queue that was never used says nothing.
    """
    on_servers = total_in_flight(tick.service.instances)
    if on_servers is not None:
        return on_servers
    queue = known(tick.service.queue)
    admission = None if tick.plan.level is None else tick.plan.level.admission
    counts = [] if admission is None else [admission.in_flight]
    if queue is not None and (queue.has_counters or queue.in_flight):
        counts.append(queue.in_flight)
    if (backlog := known(tick.service.backlog)) is not None and backlog.running is not None:
        counts.append(backlog.running)
    return sum(counts) if counts else None


def is_in_flight_partial(service: ServiceSnapshot) -> bool:
    """Return whether the servers' sum of requests in flight is a lower bound, because only some of them report."""
    if total_in_flight(service.instances) is None:
        return False
    serving = (instance for instance in service.instances if instance.serving)
    return any(fresh_signal_value(instance.signals, Signal.IN_FLIGHT) is None for instance in serving)


def ready_servers(service: ServiceSnapshot) -> int | None:
    """Return how many servers take requests, or None if not all of them are known."""
    if not service.instances_complete or (service.metrics_problem is not None and service.ready_pods is None):
        return None
    return sum(instance.serving and not instance.unreachable for instance in service.instances)


def newest_sample_at(service: ServiceSnapshot) -> float | None:
    """Return when a service's newest sample was taken, or None without one. Having no servers is a current reading."""
    samples = (sample for instance in service.instances for sample in instance.signals.values())
    # If the query for the timestamps has failed, a stale sample's age is only an assumption.
    dated = (Fresh, Stale) if service.metrics_problem is None else (Fresh,)
    age_seconds = min((sample.age_seconds for sample in samples if isinstance(sample, dated)), default=None)
    if age_seconds is not None:
        return service.metrics_at - age_seconds
    needs_no_metrics = service.metrics_problem is None and not any(each.signals for each in service.instances)
    if known(service.backlog) is not None and needs_no_metrics:
        return service.at
    has_servers = any(instance.serving for instance in service.instances)
    return None if has_servers or service.metrics_problem is not None else service.at


def latency_objectives(tick: PolicyTick) -> tuple[str, ...]:
    """Return the names of the TTFT, ITL and end-to-end objectives that a tick was judged by."""
    objectives = () if tick.plan.level is None else tick.plan.level.objectives
    return tuple(objective.name for objective in objectives if objective.name != ERRORS)


def instance_rows(tick: PolicyTick, in_force: InForce) -> list[dict[str, Any]]:
    """Return the dashboard's row for each instance, with unhealthy ones first and then by descending weight."""
    service = tick.service
    weights = in_force.weights
    is_published = find_publish_failure(tick) is None
    shares = measure_shares(service).by_instance
    ranked = {row.instance: row for row in (tick.plan.publish and tick.plan.publish.endpoints) or ()}
    objectives = latency_objectives(tick)
    rows = []
    for instance in service.instances:
        row = ranked.get(instance.name)
        state = None if row is None else row.state.value
        why = "" if row is None else _explain_weight(row, is_published=is_published)
        if instance.unreachable:
            state = EndpointState.DOWN.value
            why = UNREACHABLE
        signals = {signal.value: s.value for signal, s in instance.signals.items() if isinstance(s, Fresh)}
        rows.append(
            {
                "instance": instance.name,
                "endpoint": instance.endpoint,
                "state": state,
                "weight": weights.get(instance.name),
                "share": shares.get(instance.name),
                "age": None if row is None else row.age,
                "why": why,
                "latency": signals.get("latency"),
                "cache_hit_rate": instance.cache_hit_rate,
                "signals": signals,
                "slo": {name: measure_instance(instance, name) for name in objectives},
            }
        )
    if not service.instances_complete:
        why = "not observed now; this is its last published weight"
        gone: dict[str, Any] = {"endpoint": None, "state": EndpointState.STALE.value, "age": None, "why": why}
        gone |= {"share": None, "latency": None, "cache_hit_rate": None, "slo": dict.fromkeys(objectives)}
        unseen = weights.keys() - {instance.name for instance in service.instances}
        rows += [{"instance": name, "weight": weights[name], "signals": {}, **gone} for name in unseen]
    return sorted(
        rows, key=lambda r: (r["state"] in {None, EndpointState.SERVING}, -(r["weight"] or 0.0), r["instance"])
    )


def _explain_weight(row: RankedEndpoint, *, is_published: bool) -> str:
    """Return the reason for a weight, with the planned weight if that is not the one in force."""
    return str(row.why) if is_published else f"planned {row.weight:.0%}, but not published: {row.why}"


def service_status(tick: PolicyTick) -> tuple[str, str]:
    """Return the service's SLO status, or `asleep` while it is scaled to zero, and an explanation."""
    scale, level, publish = known(tick.service.scale), tick.plan.level, tick.plan.publish
    if level is not None and level.shedding is not None:  # a violation even during a cold start
        return slo_status(level)
    if scale is not None and scale.spec_replicas == scale.status_replicas == 0:
        why = (str(hold.reason) for hold in tick.plan.holds if hold.reason.code is Code.Asleep)
        return "asleep", next(why, "no replica runs")
    if scale is not None and publish is not None and publish.asleep and tick.service.ready_pods == 0:
        return "asleep", "cold start in progress; no server is ready yet"
    status, explanation = slo_status(level)
    serving = [instance for instance in tick.service.instances if instance.serving]
    if status in {"kept", "idle"} and serving and all(instance.scrape_failed for instance in serving):
        return "unknown", "the last scrape of every server failed, so the figures are from before that"
    return status, shorten_backlog_error(explanation, tick.service)


def shorten_backlog_error(text: str, service: ServiceSnapshot) -> str:
    """Replace the error of an unreadable backlog with a reference to the note that has it."""
    error = _backlog_error(service)
    return re.sub(rf"((backlog|queue): )*{re.escape(error)}", BACKLOG_UNREADABLE, text) if error else text


def _backlog_error(service: ServiceSnapshot) -> str:
    """Return why the backlog cannot be read; empty if it can, or if there is none."""
    return service.backlog.reason.removeprefix("backlog: ") if isinstance(service.backlog, Unknown) else ""


def dashboard_notes(
    policy: LoadPolicy, tick: PolicyTick, problems: Iterable[Problem], in_force: InForce
) -> list[dict[str, str]]:
    """Return the notes about a service, such as missing data, overload and holds, the most severe first."""
    plan, notes = tick.plan, list[tuple[str, str]]()
    if tick.service.metrics_problem is not None:
        notes.append(("no data", f"Prometheus: {tick.service.metrics_problem}"))
    failure = find_publish_failure(tick)
    if failure is not None:
        notes.append(("not published", f"{str(failure.reason).rstrip('.')}. {_describe_published(in_force)}"))
    if timeouts := warn_scrape_timeouts(policy, tick.service.instances):
        notes.append(("warning", timeouts))
    notes += _scrape_notes(tick.service)
    if plan.overload is not None:
        notes.append(("overloaded", str(plan.overload.reason)))
    rows = (plan.publish and plan.publish.endpoints) or ()
    faulty = (row for row in rows if row.state in {EndpointState.EJECTED, EndpointState.DOWN})
    notes += [("instance", f"{row.instance}: {row.why}") for row in faulty]
    holds = (hold for hold in plan.holds if hold.reason.code not in WAITING and hold is not failure)
    notes += [("held", f"{hold.field}: {hold.reason}") for hold in holds]
    notes += [("warning", problem.replace(f"policy {problem.policy}: ", "", 1)) for problem in problems]
    queue = known(tick.service.queue)
    if queue is not None and queue.due:
        hours = (queue.due[0].at - tick.service.at) / 3600.0
        when = f"the first are due in {hours:.1f} h" if hours > 0.0 else "the first are late"
        requests = sum(step.requests for step in queue.due)
        notes.append(("can wait", f"{requests} {'request' if requests == 1 else 'requests'}; {when}"))
    if error := _backlog_error(tick.service):
        notes = [("backlog", error), *((kind, text) for kind, text in notes if error not in text)]
    return [{"is": kind, "text": text} for kind, text in notes[:MAX_NOTES]]


def _describe_published(in_force: InForce) -> str:
    """Say what is left in Redis after a publish has failed."""
    if in_force.has_expired:
        return "The last published limit and weights have expired."
    if in_force.limit is None and not in_force.weights:
        return "No published limit or weights are known."
    return "The limit and weights shown are the last published ones."


def _scrape_notes(service: ServiceSnapshot) -> list[tuple[str, str]]:
    """Return one note for all servers that stay in use although their scrapes fail, if there are any."""
    if unreachable := [instance.name for instance in service.instances if instance.unreachable]:
        return [("down", f"{list_instances(unreachable)}: {UNREACHABLE}")]
    failed = [instance.name for instance in service.instances if instance.serving and instance.scrape_failed]
    return [("warning", f"the last scrape of {list_instances(failed)} failed. {SEE_TARGETS}")] if failed else []
