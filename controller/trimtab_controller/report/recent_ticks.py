"""A bounded in-memory history of each policy's recent ticks, for the dashboard, metrics and logs.

Ticks write it and the HTTP thread reads it without a lock: each value is replaced whole, and copied in one call.
"""

from array import array
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from itertools import filterfalse
from math import isnan, nan
from typing import Any, NamedTuple

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.signals import Signal
from trimtab_controller.decide.slo import unmeasured_objectives
from trimtab_controller.model.backlog_report import backlog_report
from trimtab_controller.model.objective import measure_instance
from trimtab_controller.model.plan import Change, Plan
from trimtab_controller.model.problem import Problem
from trimtab_controller.model.sample import any_fresh, fresh_signal_value
from trimtab_controller.model.slo_status import objective_as_json
from trimtab_controller.model.snapshot import ServiceSnapshot, known
from trimtab_controller.model.tick import PolicyTick, TickReport
from trimtab_controller.model.tick_record import capacity_report, demand_report
from trimtab_controller.report.dashboard_data import (
    dashboard_figures,
    dashboard_notes,
    instance_rows,
    is_in_flight_partial,
    latency_objectives,
    newest_sample_at,
    service_status,
)
from trimtab_controller.report.dashboard_problems import DashboardProblems
from trimtab_controller.report.gpu_pools import GpuPoolHistory
from trimtab_controller.report.in_force import InForce, find_publish_failure, values_in_force
from trimtab_controller.report.recent_changes import RecentChange, RecentChanges, TickNews
from trimtab_controller.report.scale_up_status import scale_up_status
from trimtab_controller.report.traffic_share import measure_shares
from trimtab_controller.report.weight_shifts import is_weight

MAX_TICKS = 240
"""The ticks kept per policy: one hour at the default interval."""
MAX_TOTAL_TICKS = 120_000
"""The ticks kept across all policies, which bounds memory. With over 500 policies, each keeps fewer."""
MAX_CHARTED_INSTANCES = 40
"""The instances that get their own chart line: unhealthy ones first, then those with the largest weight."""
SCHEDULE_LOOKAHEAD_SECONDS = 86_400.0
FIGURES = tuple(dashboard_figures(PolicyTick(Plan("", 0.0), ServiceSnapshot("", 0.0, ())), InForce()))
CHANGE_KINDS = ("weight", "limit", "minReplicas", "maxReplicas")
"""Change counters that start at 0, so that an alert sees the first change as an increase."""


class _PackedTick(NamedTuple):
    """One tick's chart data.

    Args:
        values: FIGURES, then for each instance its weight, its mean latency and its value for each objective.
    """

    at: float
    instances: tuple[str, ...]
    objectives: tuple[str, ...]
    values: array[float]


@dataclass(slots=True)
class PolicyHistory:
    """One policy's recent ticks and reporting state.

    Args:
        past: each tick's chart data.
        data_at: when the newest sample was taken.
        problems: the last tick's warnings about this policy alone.
        standing: the service's SLO status, and when that began.
        changes_since_status: the net change of each value other than a weight since then.
        changed: the number of applied changes, by kind.
        limit: the concurrency limit that this replica last set.
        expires: when the ranking in Redis expires.
        journaled_at: when a journal record was last written.
        journaled_verdict: the SLO's verdict in that record; empty if there is none.
        limit_trial: the last trial of the concurrency limit that was journaled.
        reporting: the instances that have reported metrics.
        silent_instances: those of them that had no fresh sample in the last tick.
    """

    policy: LoadPolicy | None = None
    since: float = 0.0
    last: PolicyTick | None = None
    past: deque[_PackedTick] = field(default_factory=lambda: deque(maxlen=MAX_TICKS))
    changes: RecentChanges = field(default_factory=RecentChanges)
    in_force: InForce = field(default_factory=InForce)
    data_at: float | None = None
    problems: tuple[Problem, ...] = ()
    standing: tuple[str, float] = ("", 0.0)
    changes_since_status: tuple[RecentChange, ...] = ()
    changed: Counter[str] = field(default_factory=Counter)
    limit: int | None = None
    expires: float | None = None
    journaled_at: float = 0.0
    journaled_verdict: str = ""
    limit_trial: str = ""
    overloaded: bool = False
    reporting: set[str] = field(default_factory=set)
    silent_instances: set[str] = field(default_factory=set)

    def add(self, tick: PolicyTick) -> TickNews:
        """Record a tick in the charts' data, the recent changes, the status and the counters; return what to log."""
        self.in_force = values_in_force(tick, self.in_force)
        news = self.changes.record_tick(tick, self.in_force)
        tick = news.tick
        plan = tick.plan
        before = known(tick.service.published)
        # Only the journal needs the breakdown, which would double the memory held.
        self.last = replace(tick, plan=replace(plan, breakdown=None))
        self._track_status(tick)
        self._track_data_time(tick.service)
        self.past.append(self._pack_chart_values(tick))
        publish = plan.publish if tick.applied else None
        if find_publish_failure(tick) is None:
            self.limit = None if publish is None else publish.limit
        if before is not None and before.published_at > 0.0 and plan.publish is not None:
            self.expires = before.published_at + plan.publish.valid_for_seconds
        elif publish is None:  # else Redis has lost it, and does not say when
            self.expires = None
        if tick.applied:
            if not self.changed:
                self.changed.update(dict.fromkeys(CHANGE_KINDS, 0))
            self.changed.update([change_kind(change.field) for change in plan.changes])
        return news

    def add_republish(self, plan: Plan) -> None:
        """Record a ranking that was published between two ticks."""
        if plan.publish is not None and plan.publish.endpoints is not None:
            weights = {row.instance: row.weight for row in plan.publish.endpoints}
            self.changes.record_republish(plan, self.in_force._replace(weights=weights))

    def _track_status(self, tick: PolicyTick) -> None:
        """Update the SLO status, and the net changes other than weights since it began."""
        status, _ = service_status(tick)
        since_status = {each.change.field: each for each in self.changes_since_status}
        if status != self.standing[0]:
            self.standing = status, tick.plan.at
            since_status = {}
        for change in filterfalse(is_weight, tick.plan.changes):
            first = since_status[change.field].change if change.field in since_status else change
            since_status[change.field] = RecentChange(tick.plan.at, tick.applied, replace(change, before=first.before))
        self.changes_since_status = tuple(since_status.values())

    def _track_data_time(self, service: ServiceSnapshot) -> None:
        """Advance the time of the newest sample. An undated sample counts as old, which must not move it back."""
        times = (self.data_at, newest_sample_at(service))
        self.data_at = max((at for at in times if at is not None and at <= service.at), default=None)

    def _pack_chart_values(self, tick: PolicyTick) -> _PackedTick:
        """Pack a tick's figures and the values of its charted instances into one array."""
        shares = self.in_force.weights
        service = tick.service
        names = tuple([instance.name for instance in service.instances])
        if len(names) > MAX_CHARTED_INSTANCES or not service.instances_complete:
            names = tuple(row["instance"] for row in instance_rows(tick, self.in_force)[:MAX_CHARTED_INSTANCES])
        objectives = latency_objectives(tick)
        if self.past and (self.past[-1].instances, self.past[-1].objectives) == (names, objectives):
            _, names, objectives, _ = self.past[-1]  # many ticks share these tuples
        instances = {instance.name: instance for instance in service.instances}
        values = [*dashboard_figures(tick, self.in_force).values()]
        for name in names:
            values.append(shares.get(name))
            instance = instances.get(name)
            if instance is None:
                values += [None] * (1 + len(objectives))
                continue
            values.append(fresh_signal_value(instance.signals, Signal.LATENCY))
            values += [measure_instance(instance, objective) for objective in objectives]
        packed = array("f", [nan if value is None else value for value in values])
        return _PackedTick(tick.plan.at, names, objectives, packed)

    def latest(self) -> dict[str, Any]:
        """Return the policy's settings and the figures of its last tick as JSON for the dashboard."""
        if self.policy is None:
            return {}
        spec = self.policy.spec
        tick = self.last
        level = None if tick is None else tick.plan.level
        objectives = unmeasured_objectives(spec) if level is None else level.objectives
        targets = {objective.name: objective.target for objective in objectives}
        rules = {
            "policy": self.policy.key,
            "mode": spec.mode.value,
            "interval": spec.interval,
            "slo": {
                **{name: targets.get(name) for name in ("latency", "ttft", "itl")},
                "quantile": spec.slo.quantile,
                "objectives": [objective_as_json(objective) for objective in objectives],
            },
            "llm": spec.is_llm,
            "has_routing": spec.routing is not None,
            "prefix_aware": spec.is_prefix_aware,
        }
        if tick is None:
            return rules
        before = known(tick.service.published)
        now, text = service_status(tick)
        return {
            "at": tick.plan.at,
            "written": tick.applied,
            "published_at": None if before is None else before.published_at or None,
            "data_at": self.data_at,
            "has_fresh_data": self.data_at == tick.service.at
            or any(any_fresh(i.signals) for i in tick.service.instances),
            **dashboard_figures(tick, self.in_force),
            "in_flight_is_partial": is_in_flight_partial(tick.service),
            "capacity": capacity_report(tick.plan),
            "demand": demand_report(tick.plan.demand),
            "backlog": backlog_report(tick.service.backlog),
            "instances": instance_rows(tick, self.in_force),
            "share_not_measured": measure_shares(tick.service).not_measured,
            "notes": dashboard_notes(self.policy, tick, self.problems, self.in_force),
            "standing": {"is": now, "since": self.standing[1], "text": text},
            "changes_since_status": [_change_as_json(*each) for each in self.changes_since_status],
            "scale_up": scale_up_status(spec, tick),
            **rules,
        }


class RecentTicks:
    """The recent ticks of all active policies, by policy key."""

    def __init__(self, clock: Clock = SYSTEM_CLOCK) -> None:
        self.clock = clock
        self.services: dict[str, PolicyHistory] = {}
        self.gpu_pools = GpuPoolHistory()
        self.problems = DashboardProblems()
        self.elsewhere: Mapping[str, str] = {}
        """The replica that manages each policy that this one does not, by policy key."""

    def keep(self, policies: Iterable[LoadPolicy]) -> None:
        """Track exactly these policies, dropping others' history and resizing each buffer to fit the total limit."""
        active = {policy.key: policy for policy in policies}
        max_ticks = min(MAX_TICKS, max(1, MAX_TOTAL_TICKS // max(1, len(active))))
        services = {key: self.services.get(key) or self._new_service() for key in active}
        for key, service in services.items():
            service.policy = active[key]
            if service.past.maxlen != max_ticks:
                service.past = deque(service.past, max_ticks)
        self.services = services
        self.problems.retain_only(active)
        self.gpu_pools.keep({policy.gpu_pool.key for policy in active.values() if policy.gpu_pool})

    def _new_service(self) -> PolicyHistory:
        """Create an empty policy history whose counters start now."""
        return PolicyHistory(since=self.clock.time())

    def add(self, tick: TickReport) -> list[tuple[PolicyHistory, TickNews]]:
        """Record a finished tick for each of its policies, and return each one's history with what to log."""
        reports = []
        for part in tick.parts():
            service = self.services.setdefault(part.plan.policy, self._new_service())
            reports.append((service, service.add(part)))
        self.gpu_pools.add(tick.at, tick.plans)
        return reports

    def overview(self) -> list[dict[str, Any]]:
        """Return a short JSON summary of each policy, for the dashboard's front page."""
        return [
            {**_summarize(service), "own_dependencies": self.problems.own_as_json(key)}
            for key, service in tuple(self.services.items())
            if service.policy is not None
        ]

    def service(self, policy: str, now: float) -> dict[str, Any] | None:
        """Return one policy's dashboard details, or the name of the replica that handles it; None if it is unknown."""
        if policy in self.elsewhere:
            return {"replica": self.elsewhere[policy]}
        service = self.services.get(policy)
        if service is None or service.policy is None:
            return None
        return {
            **service.latest(),
            **self.problems.as_json(policy),
            "schedules": _upcoming_windows(service.policy, now),
            "moves": list(_changes_as_json(service)),
            "gpu_pools": self.gpu_pools.as_json(policy),
            "past": _unpack_series(tuple(service.past)),
        }


def change_kind(what: str) -> str:
    """Return the first word of a change's field, such as `weight`, which keeps instance names out of metric labels."""
    return what.partition(" ")[0]


def _summarize(service: PolicyHistory) -> dict[str, Any]:
    """Summarize a policy's last tick and last change for the overview, with fewer instances and columns."""
    latest = service.latest()
    rows = latest.get("instances")
    if rows is not None:
        columns = ("instance", "state", "weight", "share", "latency")
        latest |= {
            "instances": [{key: row[key] for key in columns} for row in rows[:MAX_CHARTED_INSTANCES]],
            "other_instances": {key: [row[key] for row in rows[MAX_CHARTED_INSTANCES:]] for key in ("weight", "share")},
            "count": len(rows),
            "addresses": [row[key] for row in rows for key in ("instance", "endpoint") if row[key]],
        }
    return {**latest, "move": next(_changes_as_json(service), None)}


def _changes_as_json(service: PolicyHistory) -> Iterator[dict[str, Any]]:
    """Yield the recent changes, the newest first.

    Small steps of a weight are not listed, so its last change also has the `current` weight, if a tick has followed.
    """
    last_tick_at = 0.0 if service.last is None else service.last.plan.at
    weights = service.in_force.by_field()
    seen_fields = set[str]()
    for at, written, change in reversed(service.changes.listed):
        row = _change_as_json(at, written, change)
        if is_weight(change) and change.field not in seen_fields and at < last_tick_at:
            row["current"] = weights.get(change.field)
        seen_fields.add(change.field)
        yield row


def _change_as_json(at: float, written: bool, change: Change) -> dict[str, Any]:
    """Convert a change, with its time, reason and whether it was written, to a JSON object."""
    why = {"why": str(change.reason), "code": change.reason.code.name}
    return {"at": at, "written": written, "field": change.field, "before": change.before, "after": change.after, **why}


def _upcoming_windows(policy: LoadPolicy, now: float) -> list[dict[str, Any]]:
    """List the policy's schedule windows that are open now or within the next 24 hours."""
    schedules = () if policy.spec.scaling is None else policy.spec.scaling.schedules
    return [
        {"name": s.name, "opens_at": w.opens_at, "closes_at": w.closes_at, "min_replicas": s.minReplicas}
        for s in schedules
        for w in s.windows(now, now + SCHEDULE_LOOKAHEAD_SECONDS)
    ]


def _unpack_series(ticks: tuple[_PackedTick, ...]) -> dict[str, Any]:
    """Convert packed ticks into one time series per figure and instance, with None for unknown values."""
    at = [tick.at for tick in ticks]
    own = {name: [_json_number(tick.values[place]) for tick in ticks] for place, name in enumerate(FIGURES)}
    lines: dict[str, dict[str, list[float | None]]] = {}
    for place, tick in enumerate(ticks):
        columns = ("weight", "latency", *(f"slo_{objective}" for objective in tick.objectives))
        values = iter(tick.values[len(FIGURES) :])
        for name in tick.instances:
            series = lines.setdefault(name, {})
            for column in columns:
                if column not in series:
                    series[column] = [None] * len(at)
                series[column][place] = _json_number(next(values))
    return {"at": at, **own, "instances": lines}


def _json_number(value: float) -> float | None:
    """Round a float to four decimals for JSON, converting NaN to None."""
    return None if isnan(value) else round(value, 4)
