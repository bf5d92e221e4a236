"""The document of `trimtab status`: from an observation of its own, or from a running controller's last ticks."""

from collections.abc import Sequence
from dataclasses import asdict, replace
from typing import Any

from redis import Redis

from trimtab.contract import InvalidDocument, Keys, Ranking, parse_ranking
from trimtab_common.deadline import Deadline
from trimtab_common.errors import DependencyError
from trimtab_common.policy.schema import LoadPolicy
from trimtab_controller.app import App
from trimtab_controller.clients.redis import redis_errors, translate_redis_error
from trimtab_controller.clients.state_codec import decode_state
from trimtab_controller.commands.gpu_pool_text import format_gpu_pool, pool_reports
from trimtab_controller.commands.status_text import format_policy
from trimtab_controller.decide.replicas.plan.preconditions import why_replicas_are_contested
from trimtab_controller.decide.slo import unmeasurable_objectives
from trimtab_controller.decide.view import build_view
from trimtab_controller.hpa_documents.advice import minimum_warnings
from trimtab_controller.hpa_documents.parse import ASLEEP
from trimtab_controller.hpa_documents.write_checks import describe_holder
from trimtab_controller.model.backlog_report import backlog_report
from trimtab_controller.model.codec import encode_reading
from trimtab_controller.model.objective import OLDEST_WAIT
from trimtab_controller.model.outcome import Outcome, Result
from trimtab_controller.model.plan import Actuator, ServiceLevel
from trimtab_controller.model.reason import Code
from trimtab_controller.model.slo_status import slo_report
from trimtab_controller.model.snapshot import (
    FieldOwner,
    HpaView,
    Known,
    ServiceSnapshot,
    Snapshot,
    known,
    total_in_flight,
)
from trimtab_controller.model.state import PolicyState
from trimtab_controller.model.tick import PolicyTick
from trimtab_controller.model.tick_record import admission_status
from trimtab_controller.observe.kubernetes.reader import read_autoscalers
from trimtab_controller.observe.redis import read_redis
from trimtab_controller.report.traffic_share import measure_shares

READ_TIMEOUT_SECONDS = 6.0


def observe_status(app: App) -> dict[str, Any]:
    """Read each policy's ranking, limit, autoscaler and queue now."""
    app.store.refresh()
    policies = app.store.policies
    snapshot = app.loop.observer.observe(policies, app.clock.time(), Deadline.after(READ_TIMEOUT_SECONDS, app.clock))
    rankings, ranking_problems = _read_rankings(app.redis, [policy.key for policy in policies])
    now = app.clock.time()
    states = []
    for policy in policies:
        level = _service_level(policy, snapshot, now)
        states.append(_describe_policy(policy, snapshot.services[policy.key], level, rankings.get(policy.key), now))
    findings = _list_findings(app, snapshot, ranking_problems)
    members = [policy for policy in policies if policy.gpu_pool is not None]
    pools = pool_reports(app.once(members).plans) if members else []  # only a decision knows what they want
    return {"policies": states, "gpu_pools": pools, **findings}


def recall_status(app: App) -> dict[str, Any]:
    """Describe a running controller's policies as of their last ticks, with what those have written.

    Observing everything again would double the controller's memory, at the request of anyone who reaches its port.
    """
    ticks = app.last_ticks()
    rankings, ranking_problems = _read_rankings(app.redis, [policy.key for policy, _ in ticks])
    services = _with_written_values(app, ticks)
    now = app.clock.time()
    states = {}
    for policy, tick in ticks:
        state = _describe_policy(policy, services[policy.key], tick.plan.level, rankings.get(policy.key), now)
        state["observed_seconds_ago"] = max(0.0, now - tick.service.at)
        states[policy.key] = {"state": state, "text": format_policy(state, now)}
    pools = pool_reports(tick.plan for _, tick in ticks)
    problems = tuple(problem for key in services for problem in app.last_problems.get(key, ()))
    return {
        "policies": states,
        "all_policies": [policy.key for policy in app.store.policies],
        "gpu_pools": {pool["pool"]: {"state": pool, "text": format_gpu_pool(pool)} for pool in pools},
        **_list_findings(app, Snapshot(now, services, problems), ranking_problems),
    }


def _with_written_values(app: App, ticks: Sequence[tuple[LoadPolicy, PolicyTick]]) -> dict[str, ServiceSnapshot]:
    """Return the ticks' snapshots with the current limits and autoscalers, since a tick observes before it writes."""
    services = {policy.key: tick.service for policy, tick in ticks}
    views, _ = read_redis(app.redis, [policy for policy, _ in ticks], services)  # the rankings show an outage
    services = {key: replace(service, published=views[key].published) for key, service in services.items()}
    if app.kube is None:
        return services
    written = [policy for policy, tick in ticks if any(map(_has_written_autoscaler, tick.outcomes))]
    deadline = Deadline.after(app.settings.kubernetes_timeout_seconds, app.clock)
    autoscalers = read_autoscalers(app.kube, written, deadline)
    return services | {key: replace(services[key], hpa=hpa) for key, hpa in autoscalers.items()}


def _has_written_autoscaler(outcome: Outcome) -> bool:
    """Return whether an outcome is that of a change to an autoscaler."""
    return outcome.actuator == Actuator.HPA and outcome.result is Result.DONE


def _list_findings(app: App, snapshot: Snapshot, more_problems: Sequence[str]) -> dict[str, list[str]]:
    """Return the problems and the warnings of the policy files and of an observation."""
    files = app.store.current
    problems = [*(f"rejected: {fault}" for fault in files.faults), *snapshot.problems, *more_problems]
    warnings = [*map(str, files.warnings), *app.loop.observer.metric_warnings.texts(), *minimum_warnings(snapshot)]
    return {"problems": list(dict.fromkeys(problems)), "warnings": warnings}


def _describe_policy(
    policy: LoadPolicy, service: ServiceSnapshot, level: ServiceLevel | None, ranking: Ranking | None, now: float
) -> dict[str, Any]:
    """Return one policy's ranking, limit, autoscaler, SLO and queues as JSON."""
    published = known(service.published)
    state: dict[str, Any] = {
        "policy": policy.key,
        "mode": policy.spec.mode.value,
        "ranking": None if ranking is None else asdict(ranking),
        "age_seconds": None if ranking is None else max(0.0, now - ranking.published_at),
        "limit": None if published is None else published.limit,
    }
    if state["limit"] == 0:
        confirmed = service.ready_pods == 0
        state["limit_reason"] = str(Code.NoneReady()) if confirmed else "until the next tick sees a ready server"
    state["hpa"] = encode_reading(service.hpa, _hpa_status)
    match service.hpa:
        case Known(value=HpaView(name=name, holder=FieldOwner() as holder, foreign_owner=None) as hpa):
            state["hpa"]["held"] = describe_holder(holder, hpa, name, policy.metadata.namespace)
    if policy.spec.scaling and (contested := why_replicas_are_contested(policy.spec.scaling, service)):
        state["hpa"]["held"] = "; ".join(filter(None, (state["hpa"].get("held"), str(contested))))
    state["slo"] = slo_report(level)
    state["in_flight"] = total_in_flight(service.instances)
    state["traffic_share"] = asdict(measure_shares(service))
    state["not_measured"] = _unmeasurable_objectives(policy, service, level)
    state["scale"] = encode_reading(service.scale)
    state["queue"] = encode_reading(service.queue)
    if policy.spec.backlog is not None:
        state["backlog"] = backlog_report(service.backlog)
    if policy.spec.jobs is not None:
        state["jobs"] = encode_reading(service.jobs)
    if policy.spec.queues_at_gateways:
        has_counters = known(service.admission) is not None
        state["admission"] = admission_status(level) if has_counters else encode_reading(service.admission)
    return state


def _service_level(policy: LoadPolicy, snapshot: Snapshot, now: float) -> ServiceLevel:
    """Measure a service against its SLO. The gateways' rates continue from the readings in the leader's state."""
    service = snapshot.services[policy.key]
    # The leader may have had a tick during the read, and this machine's clock may be behind.
    stored = decode_state(snapshot.states.get(policy.key, ""), policy.key, now + policy.spec.interval) or PolicyState()
    service = replace(service, at=max(service.at, stored.at or 0.0))
    return build_view(policy, service, stored).level


def _unmeasurable_objectives(
    policy: LoadPolicy, service: ServiceSnapshot, level: ServiceLevel | None
) -> dict[str, str]:
    """Return the stated objectives that nothing measures, each with advice. A backlog's wait needs no signal."""
    objectives = level.objectives if level else ()
    by_backlog = {objective.name for objective in objectives if objective.statistic == OLDEST_WAIT}
    reasons = unmeasurable_objectives(policy.spec.slo, service)
    return {name: why for name, why in reasons.items() if name not in by_backlog}


def _read_rankings(redis: Redis, policies: Sequence[str]) -> tuple[dict[str, Ranking], list[str]]:
    """Read the published rankings in one pipeline. Return them by policy, and the problems."""
    pipeline = redis.pipeline(transaction=False)
    for policy in policies:
        pipeline.get(Keys(policy).ranking)
    try:
        with redis_errors():
            replies = pipeline.execute(raise_on_error=False)
    except DependencyError as error:
        return {}, [str(error)]
    rankings = {}
    problems = []
    for policy, reply in zip(policies, replies, strict=True):
        if isinstance(reply, Exception):
            problems.append(str(translate_redis_error(reply)))
        elif reply is not None:
            try:
                rankings[policy] = parse_ranking(str(reply))
            except InvalidDocument as error:
                problems.append(f"{policy}: {error}")
    return rankings, problems


def _hpa_status(view: HpaView) -> dict[str, Any]:
    """Convert an autoscaler's spec, replica counts and conditions to a JSON-ready dict."""
    return {**asdict(view.spec), "current_replicas": view.current_replicas, "desired_replicas": view.desired_replicas,
            "foreign_owner": view.foreign_owner, "paused": view.paused, "asleep_since": view.annotations.get(ASLEEP),
            "scale_down_held": view.is_scale_down_held,
            "conditions": [asdict(condition) for condition in view.conditions]}  # fmt: skip
