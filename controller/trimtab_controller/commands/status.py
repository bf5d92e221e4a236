"""`trimtab status`: the current state in Redis and Kubernetes, as clients and the HPA see it."""

import json
import sys
from dataclasses import asdict, replace
from typing import Any

from redis import Redis

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab.contract import InvalidDocument, Keys, Ranking, parse_ranking
from trimtab_common.deadline import Deadline
from trimtab_common.errors import DependencyError
from trimtab_common.logs import configure
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.settings import Settings
from trimtab_common.terminal import print_safe
from trimtab_controller.app import App, build
from trimtab_controller.clients.redis import redis_errors
from trimtab_controller.clients.state_codec import decode_state
from trimtab_controller.commands.gpu_pool_text import format_gpu_pool, pool_reports
from trimtab_controller.commands.slo_text import format_slo
from trimtab_controller.commands.table import format_number, table
from trimtab_controller.decide.replicas.plan.preconditions import why_replicas_are_contested
from trimtab_controller.decide.slo import unmeasurable_objectives
from trimtab_controller.decide.view import build_view
from trimtab_controller.hpa_documents.advice import minimum_warnings
from trimtab_controller.hpa_documents.parse import ASLEEP
from trimtab_controller.hpa_documents.patch import describe_target
from trimtab_controller.hpa_documents.triggers import PLACEHOLDERS
from trimtab_controller.hpa_documents.write_checks import describe_holder
from trimtab_controller.model.backlog_report import backlog_report
from trimtab_controller.model.codec import encode_reading
from trimtab_controller.model.objective import OLDEST_WAIT
from trimtab_controller.model.plan import ServiceLevel
from trimtab_controller.model.reason import Code
from trimtab_controller.model.slo_status import slo_report
from trimtab_controller.model.snapshot import (
    FieldOwner,
    HpaView,
    Known,
    ResourceTarget,
    ServiceSnapshot,
    Snapshot,
    UnschedulablePods,
    known,
    total_in_flight,
)
from trimtab_controller.model.state import PolicyState
from trimtab_controller.model.tick_record import admission_status
from trimtab_controller.observe.skew_reader import MEASURED_SKEW, SkewReader
from trimtab_controller.report.traffic_share import measure_shares

READ_TIMEOUT_SECONDS = 6.0


def status(
    settings: Settings,
    *,
    as_json: bool,
    watch_seconds: float | None,
    clock: Clock = SYSTEM_CLOCK,
    skew: SkewReader = MEASURED_SKEW,
) -> int:
    """Print every policy's current state, repeatedly if `watch_seconds` is set.

    Return 1 if a policy is invalid or a system failed, else 0.
    """
    configure("console", "critical", sys.stderr)
    with build(settings, dry_run=True, daemon=False, clock=clock, skew=skew) as app:
        while True:
            app.store.refresh()
            state, problems, about_manifests = _collect_status(app)
            warnings = [*map(str, app.store.current.warnings), *app.loop.observer.metric_warnings.texts()]
            warnings += about_manifests
            members = [policy for policy in app.store.policies if policy.gpu_pool is not None]
            pools = pool_reports(app.once(members).plans) if members else []  # only a decision knows what they want
            document = {"policies": state, "gpu_pools": pools, "problems": problems, "warnings": warnings}
            text = json.dumps(document, indent=2) if as_json else _format_status(state, pools, app.clock.time())
            if watch_seconds is not None and sys.stdout.isatty():
                sys.stdout.write("\x1b[H\x1b[2J")
            print_safe(text)
            sys.stdout.flush()
            for problem in (*warnings, *problems):
                print_safe(f"trimtab: {problem}", sys.stderr)
            if watch_seconds is None:
                return 1 if problems else 0
            app.clock.sleep(watch_seconds)


def _collect_status(app: App) -> tuple[list[dict[str, Any]], list[str], list[str]]:
    """Read each policy's ranking, limit, autoscaler and queue; return them as dicts, with problems and warnings."""
    now = app.clock.time()
    snapshot = app.loop.observer.observe(app.store.policies, now, Deadline.after(READ_TIMEOUT_SECONDS, app.clock))
    problems = [*(f"rejected: {fault}" for fault in app.store.current.faults), *snapshot.problems]
    states = []
    for policy in app.store.policies:
        service = snapshot.services[policy.key]
        ranking = _read_ranking(app.redis, policy.key, problems)
        published = known(service.published)
        state: dict[str, Any] = {
            "policy": policy.key,
            "mode": policy.spec.mode.value,
            "ranking": None if ranking is None else asdict(ranking),
            "age_seconds": None if ranking is None else max(0.0, app.clock.time() - ranking.published_at),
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
        level = _service_level(policy, snapshot, app.clock.time())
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
        states.append(state)
    return states, list(dict.fromkeys(problems)), minimum_warnings(snapshot)


def _service_level(policy: LoadPolicy, snapshot: Snapshot, now: float) -> ServiceLevel:
    """Measure a service against its SLO. The gateways' rates continue from the readings in the leader's state."""
    service = snapshot.services[policy.key]
    # The leader may have had a tick during the read, and this machine's clock may be behind.
    stored = decode_state(snapshot.states.get(policy.key, ""), policy.key, now + policy.spec.interval) or PolicyState()
    service = replace(service, at=max(service.at, stored.at or 0.0))
    return build_view(policy, service, stored).level


def _unmeasurable_objectives(policy: LoadPolicy, service: ServiceSnapshot, level: ServiceLevel) -> dict[str, str]:
    """Return the stated objectives that nothing measures, each with advice. A backlog's wait needs no signal."""
    by_backlog = {objective.name for objective in level.objectives if objective.statistic == OLDEST_WAIT}
    reasons = unmeasurable_objectives(policy.spec.slo, service)
    return {name: why for name, why in reasons.items() if name not in by_backlog}


def _read_ranking(redis: Redis, policy: str, problems: list[str]) -> Ranking | None:
    """Read a policy's published ranking from Redis; return None if there is none, and add any error to `problems`."""
    try:
        with redis_errors():
            text = redis.get(Keys(policy).ranking)
        return parse_ranking(str(text)) if text is not None else None
    except (DependencyError, InvalidDocument) as error:
        problems.append(str(error) if isinstance(error, DependencyError) else f"{policy}: {error}")
        return None


def _hpa_status(view: HpaView) -> dict[str, Any]:
    """Convert an autoscaler's spec, replica counts and conditions to a JSON-ready dict."""
    return {**asdict(view.spec), "current_replicas": view.current_replicas, "desired_replicas": view.desired_replicas,
            "foreign_owner": view.foreign_owner, "paused": view.paused, "asleep_since": view.annotations.get(ASLEEP),
            "scale_down_held": view.is_scale_down_held,
            "conditions": [asdict(condition) for condition in view.conditions]}  # fmt: skip


def _format_status(states: list[dict[str, Any]], pools: list[dict[str, Any]], now: float) -> str:
    """Render the status of all policies and GPU pools as text, separated by blank lines."""
    return "\n\n".join([*("\n".join(_policy_lines(state, now)) for state in states), *map(format_gpu_pool, pools)])


def _policy_lines(state: dict[str, Any], now: float) -> list[str]:
    """Render one policy's ranking, SLO, limit and autoscaler as lines of text."""
    lines = [f"{state['policy']} ({state['mode']})"]
    ranking = state["ranking"]
    if ranking is None:
        lines.append("  ranking  none published")
    else:
        panic = ", panic: unweighted" if ranking["panic"] else ""
        lines.append(
            f"  ranking  seq {ranking['seq']}, {state['age_seconds']:.0f} s old, "
            f"valid {ranking['valid_for']:.0f} s{panic}"
        )
        lines += _server_lines(ranking, state["traffic_share"])
    lines += [f"  slo      {line}" for line in format_slo(state["slo"])]
    lines += [
        f"  slo      {name}: has a target but cannot be measured: {why}" for name, why in state["not_measured"].items()
    ]
    if backlog := state.get("backlog"):
        lines.append(f"  backlog  {backlog['summary']}")
    if state["in_flight"] is not None:
        lines.append(f"  servers  {round(state['in_flight'], 1):g} in flight")
    why = f": {state['limit_reason']}" if "limit_reason" in state else ""
    lines.append(
        f"  limit    {'none' if state['limit'] is None else state['limit']}{why}{_format_queue(state['queue'], now)}"
    )
    if jobs := _format_jobs(state.get("jobs"), now):
        lines.append(f"  jobs     {jobs}")
    if state.get("admission"):
        lines += _admission_lines(state["admission"])
    if state["hpa"] is not None:
        lines.append(f"  hpa      {_format_hpa(state['hpa'])}")
    if unschedulable := (state["scale"] or {}).get("unschedulable"):
        lines.append(f"  pods     {UnschedulablePods(**unschedulable)}")
    return lines


def _server_lines(ranking: dict[str, Any], traffic_share: dict[str, Any]) -> list[str]:
    """Render a ranking's servers. With cache-aware routing, add their measured shares, which the weights are not."""
    header = ["RANK", "INSTANCE", "ENDPOINT", "WEIGHT", "STATE", "LATENCY", "CPU", "WHY"]
    rows = [
        [row["rank"], row["instance"], row["endpoint"], format_number(row["weight"]), row["state"],
         format_number(row["latency"], " s"), format_number(row["cpu"]), row["why"]]
        for row in ranking["endpoints"]
    ]  # fmt: skip
    if not (ranking["prefix_aware"] and rows):
        return [table(header, rows, "  ")]
    column = header.index("WEIGHT") + 1
    header.insert(column, "SHARE")
    for cells, row in zip(rows, ranking["endpoints"], strict=True):
        share = traffic_share["by_instance"].get(row["instance"])
        cells.insert(column, None if share is None else f"{share:.0%}")
    reason = traffic_share["not_measured"]
    meaning = "the measured share of the requests" if reason is None else f"not measured: {reason}"
    return [table(header, rows, "  "), f"  routing  cache-aware, so WEIGHT is not the share. SHARE is {meaning}"]


def _admission_lines(admission: dict[str, Any]) -> list[str]:
    """Render the gateways' waiting requests and refusals, and the SLO violation if they amount to one."""
    if "unknown" in admission:
        return [f"  gateway  not known: {admission['unknown']}"]
    if "absent" in admission:
        return ["  gateway  no request has passed admission control yet"]
    violation = [f"  slo      violated: {admission['slo_violation']}"] if admission["slo_violation"] else []
    return [f"  gateway  {admission['summary']}", *violation]


def _format_queue(queue: dict[str, Any] | None, now: float) -> str:
    """Format a queue's in-flight, waiting and next-due counts as a line suffix; empty if they are unknown."""
    if not queue or "depth" not in queue:
        return ""
    return f"; queue: {queue['in_flight']} in flight, {queue['depth']} waiting{_format_next_due(queue, now)}"


def _format_jobs(jobs: dict[str, Any] | None, now: float) -> str:
    """Format the counts of HTTP jobs; empty if they are unknown.

    A gateway takes short jobs from Redis before a slot is free, so it can have more of them than the limit.
    """
    if not jobs or "depth" not in jobs:
        return ""
    state = "taken by gateways (running or next in line for a slot)" if jobs["in_flight"] else "in flight"
    return f"{jobs['in_flight']} {state}, {jobs['depth']} waiting in Redis{_format_next_due(jobs, now)}"


def _format_next_due(queue: dict[str, Any], now: float) -> str:
    """Format the deferred jobs that are due first as a line suffix; empty if there are none."""
    return "".join(f", {step['requests']} due in {(step['at'] - now) / 3600:.1f} h" for step in queue["due"][:1])


def _format_hpa(hpa: dict[str, Any]) -> str:
    """Summarize an autoscaler's bounds, replicas, targets and conditions in one line."""
    if "unknown" in hpa:
        return f"not known: {hpa['unknown']}"
    if "absent" in hpa:
        return f"none: {hpa['held']}" if hpa.get("held") else "none yet"
    all_targets = (ResourceTarget(**target) for target in hpa["targets"])
    targets = ", ".join(describe_target(target) for target in all_targets if target not in PLACEHOLDERS)
    notes = [f"owned by {hpa['foreign_owner']}"] if hpa["foreign_owner"] else []
    notes += [f"paused: {hpa['paused']}"] if hpa["paused"] else []
    notes += [f"asleep since {hpa['asleep_since']}, until the next request"] if hpa["asleep_since"] else []
    notes += ["scale-down held at the raised minimum"] if hpa.get("scale_down_held") else []
    notes += [hpa["held"]] if hpa.get("held") else []
    conditions = [f"{c['type']}: {c['reason']}" for c in hpa["conditions"] if c["reason"]]
    notes += [f"conditions: {', '.join(conditions)}"] if conditions else []
    current = "unknown" if hpa["current_replicas"] is None else hpa["current_replicas"]
    bounds = f"{hpa['min_replicas']}-{hpa['max_replicas']} replicas, now {current}"
    return "; ".join([f"{bounds}, {targets}" if targets else bounds, *notes])
