"""Run one fuzzing round: generate policies and responses from a seed, tick the real loop, and check invariants."""

import contextlib
import io
import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, fields, is_dataclass
from functools import cache, partial
from math import fsum, isfinite
from random import Random
from typing import Any, cast

import structlog
from support.fuzz.cluster import FakeKubeApi
from support.fuzz.policies import BENIGN_POLICIES, build_benign_policies, build_hostile_policy, serialize_policy
from support.fuzz.prometheus import SHARED, FakePrometheus, patch_prometheus
from support.fuzz.store import FakeRedis

from lab.clock import VirtualClock
from trimtab.contract import Keys
from trimtab_common.deadline import Deadline
from trimtab_common.kubernetes.client import KubeApi
from trimtab_common.logs import configure
from trimtab_common.policy.files import PolicyFile
from trimtab_common.policy.load import load_files
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.settings import Settings
from trimtab_controller.act.actor import Actor
from trimtab_controller.election.single import SingleLeader
from trimtab_controller.limiter.loop import LimitLoop, LimitReporter
from trimtab_controller.limiter.redis import LimitWriter, read_counters
from trimtab_controller.loop import Loop
from trimtab_controller.model.plan import Plan
from trimtab_controller.model.snapshot import Snapshot, known
from trimtab_controller.model.tick import TickReport, apply_outcomes
from trimtab_controller.observe.observer import Observer
from trimtab_controller.report.health import Health
from trimtab_controller.report.metrics import Metrics
from trimtab_controller.report.tick_reporter import TickReporter

START, INTERVAL_SECONDS = 1_800_000_000.0, 15.0
HPA = "HorizontalPodAutoscaler"
TICKS, TEAMS = 20, 30
"""The ticks in a round, and the hostile policies that run alongside the well-behaved ones."""


class InvariantError(AssertionError):
    """An invariant was violated."""


@dataclass(frozen=True)
class RoundCounts:
    """The numbers of responses, files, decisions and writes that a round exercised."""

    answers: int = 0
    files: int = 0
    decisions: int = 0
    writes: int = 0

    def __add__(self, other: RoundCounts) -> RoundCounts:
        return RoundCounts(*(getattr(self, f.name) + getattr(other, f.name) for f in fields(RoundCounts)))


@contextlib.contextmanager
def discard_logs() -> Iterator[None]:
    """Configure production logging, but discard its output."""
    import logging  # noqa: PLC0415

    root = logging.getLogger()
    before = (list(root.handlers), root.level)
    with open("/dev/null", "w", encoding="utf-8") as sink:  # noqa: PTH123
        configure("json", "info", cast("io.TextIOBase", sink))  # type: ignore[arg-type]
        try:
            yield
        finally:
            root.handlers, _ = before
            root.setLevel(before[1])
            structlog.reset_defaults()


def run_round(seed: int, *, teams: int = TEAMS, ticks: int = TICKS) -> RoundCounts:
    """Run the fuzzing round for a seed, and return its counts.

    Raises:
        Broken: an invariant was violated; the message includes the seed.
    """
    baseline_plans(ticks)
    try:
        return _Round(seed, teams, ticks).run()
    except Exception as error:
        raise InvariantError(f"seed {seed}: {error}") from error


@cache
def baseline_plans(ticks: int) -> tuple[dict[str, Plan], ...]:
    """Return each tick's plans for the well-behaved policies when no other policies exist."""
    round_ = _Round(0, 0, ticks)
    round_.run()
    return tuple(round_.plans)


class _Round:
    def __init__(self, seed: int, teams: int, ticks: int) -> None:
        # Sources are read from several threads, so each needs its own generator to be reproducible.
        self.rngs = {name: Random(f"{seed} {name}") for name in ("files", "redis", "kubernetes")}
        self.ticks = ticks
        self.clock = VirtualClock(START)
        benign_files = [
            PolicyFile(f"{n}.yaml", json.dumps(document).encode()) for n, document in enumerate(build_benign_policies())
        ]
        last = load_files(benign_files).policies
        files = self.rngs["files"]
        hostile_files = [
            PolicyFile(f"odd{n}.yaml", serialize_policy(files, build_hostile_policy(files, n))) for n in range(teams)
        ]
        loaded = load_files([*hostile_files, *benign_files], last)
        self.files = len(hostile_files)
        self.policies = [item.policy for item in loaded.policies]
        in_force = {policy.key: policy for policy in self.policies}
        _require(all(in_force.get(item.policy.key) == item.policy for item in last), "a benign policy was not loaded")
        self.hostile = frozenset(in_force) - set(BENIGN_POLICIES)
        self.number = {key: n for n, key in enumerate([*BENIGN_POLICIES, *sorted(self.hostile)])}
        self.cluster = FakeKubeApi(self.rngs["kubernetes"], self.number, self.hostile)
        self.store = FakeRedis(self.rngs["redis"], self.hostile)
        self.prometheus = FakePrometheus(seed, self.number, self.hostile)
        self.plans: list[dict[str, Plan]] = []
        self.reports: list[TickReport] = []
        self.writes = 0

    def run(self) -> RoundCounts:
        settings = Settings(prometheus_url=SHARED, kubernetes="off")  # type: ignore[arg-type]
        kube, metrics = cast("KubeApi", self.cluster), Metrics()
        with (
            discard_logs(),
            patch_prometheus(self.prometheus),
            contextlib.closing(Observer(settings, kube=kube, redis=self.store.client())) as observer,
        ):
            log = structlog.get_logger("trimtab")
            reporter = TickReporter(
                log=log,
                metrics=metrics,
                health=Health(INTERVAL_SECONDS),
                systems=("Prometheus", "Redis", "Kubernetes"),
                keep=_serialize_record,
            )
            with contextlib.closing(Actor(settings, kube=kube, redis=self.store.client())) as actor:
                loop = Loop(observer, actor, SingleLeader(), reporter, now=self.clock.time)
                client = self.store.client(text=False)
                limits = LimitLoop(
                    partial(read_counters, client),
                    LimitWriter(client).write,
                    loop.leader.fence,
                    LimitReporter(log, metrics),
                    self.clock,
                )
                loop.on_snapshot = (self._predict_plans,)
                for _ in range(self.ticks):
                    self._tick(loop, limits)
                metrics.render()
        return RoundCounts(
            answers=self.prometheus.fuzzed_responses + self.store.fuzzed_responses + self.cluster.fuzzed_responses,
            files=self.files,
            decisions=self.ticks * len(self.hostile),
            writes=self.writes,
        )

    def _predict_plans(self, _policies: Sequence[LoadPolicy], snapshot: Snapshot) -> None:
        """Record what `trimtab plan` predicts for this snapshot, using only the stored state."""
        beside = Loop(_FixedSnapshot(snapshot), None, SingleLeader(), _FixedSnapshot(snapshot), now=self.clock.time)
        self.predicted_plans = beside.tick(self.policies, Deadline.after(60.0)).plans
        scales = {key: known(service.scale) for key, service in snapshot.services.items()}
        self.desired_replicas = {key: scale.spec_replicas for key, scale in scales.items() if scale is not None}
        self.intact = {
            key for key, text in snapshot.states.items() if text == self.store.values.get(Keys(key).state, "")
        }

    def _tick(self, loop: Loop, limits: LimitLoop) -> None:
        self.clock.advance(INTERVAL_SECONDS)
        self.store.ticks += 1
        self.cluster.begin_tick()
        report = loop.tick(self.policies, Deadline.after(60.0))
        for predicted, plan in zip(apply_outcomes(self.predicted_plans, report.outcomes), report.plans, strict=True):
            same = predicted == plan or plan.policy not in self.intact
            _require(
                same, f"tick {len(self.plans) + 1}: {plan.policy}: `plan` says {_describe_differences(predicted, plan)}"
            )
        limits.on_snapshot(self.policies, report.snapshot)
        turn = limits.turn(self.policies, Deadline.after(60.0))
        _require(not report.bugs and not turn.bugs, f"bugs {report.bugs} {turn.bugs}")
        bugs = [o for o in report.outcomes if "bug" in o.detail]
        _require(not bugs, f"{bugs}")
        plans = {plan.policy: plan for plan in report.plans}
        self.plans.append({key: plans[key] for key in BENIGN_POLICIES})
        if self.hostile:
            for key, expected in baseline_plans(self.ticks)[len(self.plans) - 1].items():
                moved = _describe_differences(plans[key], expected)
                _require(not moved, f"tick {len(self.plans)}: {key} moves: {moved}")
        for policy in self.policies:
            _check_plan(policy, plans[policy.key], self.desired_replicas.get(policy.key, 0))
        for key, read, body in self.cluster.writes:
            self.writes += 1
            _check_written(key, read, body)


@dataclass(frozen=True)
class _FixedSnapshot:
    """An observer that returns a fixed snapshot, and a reporter that reports nothing."""

    snapshot: Snapshot

    def observe(self, *_: object) -> Snapshot:
        return self.snapshot

    def explain(self, report: TickReport) -> None:
        """Discard the report."""


def _describe_differences(actual: Plan, expected: Plan) -> str:
    """Describe the differences between two plans; return an empty string if they are equal."""
    pairs = [(f.name, getattr(actual, f.name), getattr(expected, f.name)) for f in fields(Plan)]
    return "; ".join(f"{name} {_diff(one, other)}" for name, one, other in pairs if one != other)


def _diff(actual: object, expected: object) -> str:
    if is_dataclass(actual) and type(actual) is type(expected):
        names = [f.name for f in fields(actual) if getattr(actual, f.name) != getattr(expected, f.name)]
        return ", ".join(f"{name} {_diff(getattr(actual, name), getattr(expected, name))}" for name in names)
    return f"{actual} instead of {expected}"


def _serialize_record(at: float, record: Mapping[str, Any]) -> None:
    """Serialize a record as the journal does, and discard it."""
    json.dumps({"at": at, **record}, ensure_ascii=False, default=str).encode(errors="replace")


def _require(condition: bool, message: str) -> None:
    if not condition:
        raise InvariantError(message)


def _is_int_in_range(number: object, low: float, high: float) -> bool:
    return type(number) is int and low <= number <= high


def _check_plan(policy: LoadPolicy, plan: Plan, desired_replicas: int) -> None:
    """Check that every number in a plan is in range. `desired_replicas` is the workload's desired replica count."""
    spec, publish = policy.spec, plan.publish
    if publish is not None and publish.endpoints:
        rows, rules = publish.endpoints, spec.routing
        weights = [row.weight for row in rows]
        _require(rules is not None, f"{policy.key}: a ranking without the section")
        _require(
            all(isfinite(w) and w >= 0.0 for w in weights) and abs(fsum(weights) - 1.0) < 1e-9,
            f"{policy.key}: weights {weights}",
        )
        served = sum(w > 0.0 for w in weights)
        max_share = 3.0 / (served + 2) if rules is None or rules.maxShare is None else rules.maxShare
        _require(
            max(weights) <= max(max_share, 1.0 / served) + 1e-9,
            f"{policy.key}: weights {weights}, and maxShare is {max_share}: {rows}",
        )
        _require(
            all(row.endpoint.isprintable() and " " not in row.endpoint for row in rows),
            f"{policy.key}: endpoints {rows}",
        )
    if publish is not None and spec.concurrency is not None:
        for limit in (publish.limit or None, publish.default_limit):  # 0 while no server is ready
            in_range = limit is None or _is_int_in_range(limit, spec.concurrency.min, spec.concurrency.max)
            _require(in_range, f"{policy.key}: limit {limit} outside {spec.concurrency.min}..{spec.concurrency.max}")
    if plan.hpa is None or spec.scaling is None:
        return
    before, after, rules_ = plan.hpa.before, plan.hpa.after, spec.scaling
    _require(_is_int_in_range(after.max_replicas, max(1, after.min_replicas), 1 << 31), f"{policy.key}: {after}")
    _require(all(_is_int_in_range(target.percent, 1, 1 << 31) for target in after.targets), f"{policy.key}: {after}")
    if before is None:
        return
    for old, new, bound, free in (
        # Raising minReplicas up to the desired replica count starts no pod, so it is exempt from the step limit.
        (before.min_replicas, after.min_replicas, rules_.min, desired_replicas),
        (before.max_replicas, after.max_replicas, rules_.max, 0),
    ):
        _require(
            _is_int_in_range(new, min(old, bound.floor), max(old, bound.ceiling)),
            f"{policy.key}: {before} -> {after}, outside {bound}",
        )
        step = rules_.steps.of(old)
        _require(old - step <= new <= max(old + step, free), f"{policy.key}: {before} -> {after}, steps {rules_.steps}")


def _check_written(key: str, read: Mapping[str, Any] | None, body: Mapping[str, Any]) -> None:
    """Check that an HPA was not written on the basis of a malformed response."""
    _require(read is None or is_well_formed(read), f"{key}: {body['spec']} written after a malformed answer: {read}")


def is_well_formed(hpa: Mapping[str, Any]) -> bool:
    """Return whether the HPA fields that determine a write have the types that the API guarantees."""
    try:
        spec, status, metadata = hpa["spec"], hpa.get("status") or {}, hpa["metadata"]
        numbers = [
            spec["maxReplicas"],
            spec.get("minReplicas"),
            status.get("currentReplicas"),
            status.get("desiredReplicas"),
        ]
        numbers += [
            ((metric.get("resource") or {}).get("target") or {}).get("averageUtilization")
            for metric in spec.get("metrics") or ()
        ]
        texts = [metadata["name"], *(metadata.get("annotations") or {}).values(), *spec["scaleTargetRef"].values()]
    except KeyError, TypeError, AttributeError:
        return False
    return (
        hpa.get("kind", HPA) == HPA
        and all(number is None or _is_int_in_range(number, 0, (1 << 31) - 1) for number in numbers)
        and all(isinstance(word, str) for word in texts)
    )
