"""Editing a policy does not move a steady fleet, unless the edit asks for that. Every field of the schema has a row."""

from collections.abc import Callable, Iterator
from copy import deepcopy
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import cache
from typing import Any, NamedTuple, get_args

import pytest
from pydantic import BaseModel

from trimtab_common.policy.presets import load_preset
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.signals import Signal
from trimtab_controller.decide.decide import decide
from trimtab_controller.model.sample import Absent, Fresh
from trimtab_controller.model.snapshot import (
    HpaSpec,
    HpaView,
    Instance,
    Known,
    ResourceTarget,
    ScaleView,
    ServiceSnapshot,
)
from trimtab_controller.model.state import PolicyState
from trimtab_controller.observe.prometheus.promql import optional_queries_for, signal_queries_for

FLEETS = ("fastapi", "vllm")
START = datetime(2026, 1, 5, 10, tzinfo=UTC).timestamp()  # a Monday
DAY = 86_400.0
WARM_UP_SECONDS = 3600.0
WATCH_SECONDS = 420.0
"""Longer than the shortest scale-down delay."""
RPS = 30.0
REPLICAS = 6
"""What the HPA's own metric asks for. It keeps the signals constant, while minReplicas is free to follow the demand."""
COUNTER_OFFSET = 5e6
TOKEN_SCALE = 4.0
"""A custom query for tokens counts something else than the preset's, such as characters."""
SCALING_INPUTS = ("spec.interval", "spec.mode", "spec.instances", "spec.signals", "spec.slo", "spec.scaling")
"""The fields whose edits stay in the fast tier, because scaling rules depend on them."""
OMIT = object()


def make_policy(fleet: str, changes: dict[str, Any]) -> LoadPolicy:
    """Return the fleet's policy with the values at these dotted paths replaced."""
    schedule = {"name": "night", "from": "20:00", "to": "22:00", "timezone": "UTC", "minReplicas": 12}
    spec = {
        "interval": "30s",
        "instances": {"selector": {"namespace": "models", "service": "m"}},
        "signals": {"preset": fleet},
        "slo": {"ttft": "2s", "itl": "100ms"} if fleet == "vllm" else {"latency": "500ms"},
        "scaling": {
            "scaleTargetRef": {"name": "m"},
            "minReplicas": {"from": 2, "to": 30},
            "maxReplicas": {"from": 30, "to": 40},
            "steps": {"lowerEvery": "1m"},
            "schedules": [schedule],
            "demand": {},
        },
    }
    document = {"apiVersion": "trimtab/v1", "kind": "LoadPolicy", "metadata": {"name": "m"}, "spec": spec}
    for path, value in changes.items():
        *parents, name = path.split(".")
        section = document
        for parent in parents:
            section = schedule if parent == "schedules" else section.setdefault(parent, {})
        if value is OMIT:
            del section[name]
        else:
            section[name] = deepcopy(value)
    return LoadPolicy.model_validate(document)


def server_metrics(fleet: str, rps: float) -> dict[Signal, float]:
    """Return a server's metrics at this rate. At 5 requests/s, its latency is 60 % of the SLO."""
    utilisation = rps / 8.0
    slowdown = 1.0 / max(1.0 - utilisation, 0.05)
    itl = 0.015 * slowdown
    latency = 200.0 * itl if fleet == "vllm" else 0.075 * slowdown
    metrics = {
        Signal.RATE: rps,
        Signal.ERRORS: 0.0,
        Signal.LATENCY: latency,
        Signal.LATENCY_QUANTILE: 1.5 * latency,
        Signal.IN_FLIGHT: rps * latency,
        Signal.QUEUE: 0.0,
        Signal.CPU: 0.16 if fleet == "vllm" else utilisation,
        Signal.MEMORY: 0.4,
        Signal.UTILISATION: utilisation,
        Signal.AWAKE: 1.0,
    }
    if fleet == "vllm":
        metrics |= {
            Signal.TTFT: 0.45 * slowdown,
            Signal.ITL: 1.5 * itl,
            Signal.ITL_MEAN: itl,
            Signal.ITL_QUARTILE: 0.8 * itl,
            Signal.TOKENS: 200.0 * rps,
            Signal.PREFILL_TOKENS: 800.0 * rps,
            Signal.CACHE_TOKENS: 400_000.0,
            Signal.CACHE_HIT_RATE: 0.2,
            Signal.ENGINES: 1.0,
        }
    return metrics


class Pod(NamedTuple):
    """A pod and its lifetime counter of requests."""

    created_at: float
    arrived: float


class World(NamedTuple):
    """Everything that one tick hands to the next. It is immutable, so that tests can share it."""

    fleet: str
    at: float
    pods: tuple[Pod, ...]
    hpa: HpaSpec
    state: PolicyState
    desired_replicas: int | None = None


class Observer:
    """Answers only the queries of one version of a policy."""

    def __init__(self, fleet: str, policy: LoadPolicy) -> None:
        preset = load_preset(policy.spec.signals.preset)
        self._policy = policy
        self._required = {query.measurement for query in signal_queries_for(policy, preset)} & set(Signal)
        self._optional = {query.measurement for query in optional_queries_for(policy, preset)}
        self._custom = policy.spec.signals.custom().keys()
        has_other_counter = Signal.ARRIVED in self._custom or policy.spec.signals.preset != fleet
        self._offset = COUNTER_OFFSET if has_other_counter else 0.0

    def observe(self, world: World) -> ServiceSnapshot:
        count = len(world.pods)
        metrics = server_metrics(world.fleet, RPS / count)
        for signal in {Signal.TOKENS, Signal.PREFILL_TOKENS} & self._custom & metrics.keys():
            metrics[signal] *= TOKEN_SCALE
        histograms = ({Signal.TTFT, Signal.ITL, Signal.LATENCY_QUANTILE} & self._required) - self._custom
        hpa = HpaView(
            world.hpa,
            name="m",
            current_replicas=count,
            desired_replicas=count,
            adopted=True,
            cpu_percent=round(100.0 * metrics[Signal.CPU]),
        )
        return ServiceSnapshot(
            self._policy.key,
            world.at,
            tuple(self._instance(index, pod, metrics) for index, pod in enumerate(world.pods)),
            hpa=Known(hpa),
            scale=Known(ScaleView(count, count)),
            fleet_quantiles={signal: metrics[signal] for signal in histograms},
        )

    def _instance(self, index: int, pod: Pod, metrics: dict[Signal, float]) -> Instance:
        values = metrics | {Signal.ARRIVED: pod.arrived + self._offset}
        return Instance(
            f"{self._policy.spec.instances.key}-{index}",
            f"http://m-{index}",
            {
                signal: Fresh(values[signal], 5.0) if signal in values else Absent("no series")
                for signal in self._required
            },
            ready=True,
            uid=f"{index}-{pod.created_at}",
            revision="1",
            created_at=pod.created_at,
            ready_at=pod.created_at + 10.0,
            optional_signals={signal: values[signal] for signal in self._optional & values.keys()},
        )


def run(world: World, changes: dict[str, Any], seconds: float = WATCH_SECONDS) -> list[World]:
    """Continue under the policy with these changes, and return the world after each tick."""
    policy = make_policy(world.fleet, changes)
    observer = Observer(world.fleet, policy)
    interval = policy.spec.interval
    worlds = []
    for _ in range(round(seconds / interval)):
        count = min(max(REPLICAS, world.hpa.min_replicas), world.hpa.max_replicas)
        pods = (world.pods + count * (Pod(world.at, 0.0),))[:count]
        pods = tuple(Pod(pod.created_at, pod.arrived + interval * RPS / count) for pod in pods)
        world = world._replace(at=world.at + interval, pods=pods)
        plan, state = decide(policy, observer.observe(world), world.state)
        hpa = plan.hpa.after if plan.hpa else world.hpa
        world = world._replace(hpa=hpa, state=state, desired_replicas=plan.desired_replicas)
        worlds.append(world)
    return worlds


def unmanaged(fleet: str) -> World:
    """Return a fleet that has served for a day before its policy is created."""
    pods = REPLICAS * (Pod(START - DAY, DAY * RPS / REPLICAS),)
    hpa = HpaSpec("Deployment", "m", 2, 30, (ResourceTarget("cpu", 70), ResourceTarget("memory", 80)))
    return World(fleet, START, pods, hpa, PolicyState())


@cache
def warmed_up(fleet: str) -> World:
    return run(unmanaged(fleet), {}, WARM_UP_SECONDS)[-1]


@cache
def control(fleet: str) -> tuple[World, ...]:
    return tuple(run(warmed_up(fleet), {}, 2.0 * WATCH_SECONDS))


def stays(worlds: list[World], unedited: World) -> None:
    """Assert that nothing moves. The desired replicas may be unknown for a while, which moves nothing."""
    assert [world.hpa.min_replicas for world in worlds] == len(worlds) * [unedited.hpa.min_replicas]
    assert {world.desired_replicas for world in worlds} <= {unedited.desired_replicas, None}
    assert worlds[-1].desired_replicas is not None


def rises(worlds: list[World], unedited: World) -> None:
    assert worlds[-1].hpa.min_replicas > unedited.hpa.min_replicas
    assert worlds[-1].desired_replicas > unedited.desired_replicas


def minimum_falls(worlds: list[World], unedited: World) -> None:
    assert worlds[-1].hpa.min_replicas < unedited.hpa.min_replicas


@dataclass(frozen=True)
class Edit:
    """A field's new value, its expected effect, and the other changes that the schema requires with it."""

    path: str
    value: Any
    expect: Callable[[list[World], World], None] = stays
    also: dict[str, Any] = field(default_factory=dict)
    fleets: tuple[str, ...] = FLEETS


def under(prefix: str, *edits: Edit) -> list[Edit]:
    return [replace(edit, path=f"{prefix}.{edit.path}") for edit in edits]


FASTAPI, VLLM = ("fastapi",), ("vllm",)
QUERY = "sum by ($by) (my_metric{$selector})"
SLOTS = {"spec.concurrency": {"perInstance": 64}}
OUTPUT = {"spec.concurrency.output": {"kind": "bullmq", "queue": "jobs"}}
RABBITMQ = {"spec.backlog.broker": "rabbitmq", "spec.backlog.queue": "tasks", "spec.backlog.urlFile": "/etc/queue/url"}
NO_SCHEDULE = {"spec.scaling.schedules": []}
EDITS = [
    Edit("apiVersion", "trimtab/v1"),  # the only valid value, as for `kind`
    Edit("kind", "LoadPolicy"),
    *under(
        "metadata",
        Edit("name", "other"),
        Edit("namespace", "other"),
        Edit("labels", {"team": "a"}),
        Edit("annotations", {"note": "b"}),
    ),
    Edit("spec.interval", "15s"),
    Edit("spec.interval", "1m"),
    Edit("spec.mode", "observe"),
    *under(
        "spec.instances",
        Edit("selector", {"namespace": "models", "app": "m"}),
        Edit("key", "instance"),
        Edit("endpoint", "http://{pod_ip}:9000"),
        Edit("allow", ["10.0.0.0/8"]),
    ),
    *under(
        "spec.signals",
        Edit("preset", "starlette-exporter", fleets=FASTAPI),
        Edit("preset", "sglang", fleets=VLLM),
        Edit("prometheus", "http://prometheus.example:9090"),
        Edit("window", "3m"),
        Edit("freshFor", "2m"),
        *(Edit(f"{signal}.query", QUERY) for signal in Signal),
    ),
    *under(
        "spec.slo",
        Edit("latency", "510ms", fleets=FASTAPI),
        Edit("latency", "60s", fleets=VLLM),
        Edit("ttft", "2s", also={"spec.signals.ttft.query": QUERY}, fleets=FASTAPI),
        Edit("ttft", "2050ms", fleets=VLLM),
        Edit("ttft", "900ms", rises, fleets=VLLM),
        Edit("itl", "100ms", also={"spec.signals.itl.query": QUERY}, fleets=FASTAPI),
        Edit("itl", "102ms", fleets=VLLM),
        Edit("itl", "45ms", rises, fleets=VLLM),
        Edit("quantile", 0.96),
        Edit("errors", "2%"),
    ),
    *under(
        "spec.routing",
        Edit("slowAbove", "30s"),
        Edit("ejectAfter", "1m"),
        Edit("floor", "20%"),
        Edit("maxShare", "50%"),
        Edit("slowStart", "1m"),
        Edit("validFor", "5m"),
        Edit("prefixAware", value=True, fleets=FASTAPI),
        Edit("prefixAware", value=False, fleets=VLLM),
        Edit("models", ["llama"]),
        Edit("dataParallelSize", 2),
        Edit("prefill", "other"),
        Edit("prefillMinBytes", 0),
        Edit("prefillSidecar", value=True),
        Edit("balancer", "envoy"),
        Edit("timeout", "90s"),
        Edit("sticky", "cookie"),
        Edit("combine", value=True, also=SLOTS),
        Edit("combineLimit", 64, also=SLOTS | {"spec.routing.combine": True}),
        Edit("serverName", "llm.default.svc"),
        Edit("offloadedCacheTokens", 1_000_000),
    ),
    *under(
        "spec.concurrency",
        Edit("queue", "other"),
        Edit("perInstance", 64),
        Edit("min", 4),
        Edit("max", 1000),
        Edit("adaptive", value=True),
        Edit("output.kind", "bullmq", also=OUTPUT),
        Edit("output.queue", "other", also=OUTPUT),
        Edit("output.url", "redis://queue.example:6379", also=OUTPUT),
        Edit("output.urlFile", "/etc/queue/url", also=OUTPUT),
        Edit("output.prefix", "other", also=OUTPUT),
    ),
    Edit("spec.admission.maxWait", "300ms", also={"spec.routing": {}, "spec.concurrency": {}}),
    *under(
        "spec.backlog",
        Edit("list", "celery"),
        Edit("celery", "celery"),
        Edit("rq", "default"),
        Edit("dramatiq", "default"),
        Edit("prefix", "shop:", also={"spec.backlog.celery": "celery"}),
        Edit("url", "redis://queue.example:6379", also={"spec.backlog.list": "celery"}),
        Edit("urlFile", "/etc/queue/url", also={"spec.backlog.list": "celery"}),
        Edit("broker", "rabbitmq", also=RABBITMQ),
        Edit("queue", "images", also=RABBITMQ),
        Edit("caFile", "/etc/queue/ca.crt", also=RABBITMQ),
    ),
    Edit("spec.jobs", {}, also={"spec.routing": {}}),
    *under(
        "spec.scaling",
        Edit("scaleTargetRef.apiVersion", "apps/v2"),
        Edit("scaleTargetRef.kind", "StatefulSet"),
        Edit("scaleTargetRef.name", "other"),
        Edit("minReplicas", 3),
        Edit("minReplicas", 12, rises),
        Edit("minReplicas.from", 1),
        Edit("minReplicas.from", 12, rises),
        Edit("minReplicas.to", 20),
        Edit("minReplicas.to", 3, minimum_falls, also=NO_SCHEDULE),
        Edit("maxReplicas", 50),
        Edit("maxReplicas", 3, minimum_falls, also=NO_SCHEDULE | {"spec.scaling.minReplicas": 2}),
        Edit("maxReplicas.from", 20),
        Edit("maxReplicas.to", 60),
        Edit("cpu.target", 72),
        Edit("cpu.between", [50, 85]),
        Edit("memory.target", 90),
        Edit("requests.between", [4, 100]),
        Edit("steps.replicas", 4),
        Edit("steps.percent", 50),
        Edit("steps.every", "15s"),
        Edit("steps.lowerEvery", "30s"),
        Edit("schedules.name", "evening"),
        Edit("schedules.days", ["sat"]),
        Edit("schedules.dates", ["2026-12-24"]),
        Edit("schedules.from", "19:00"),
        Edit("schedules.from", "09:00", rises),
        Edit("schedules.to", "23:00"),
        Edit("schedules.timezone", "Europe/Berlin"),
        Edit("schedules.timezone", "Asia/Tokyo", rises),
        Edit("schedules.minReplicas", 20),
        Edit("warmUp", "10m"),
        Edit("idleAfter", "1m", also={"spec.scaling.minReplicas": 0}),
        Edit("demand", OMIT),
        Edit("gpuPool.name", "gpus"),
        Edit("gpuPool.priority", 1, also={"spec.scaling.gpuPool.name": "gpus"}),
        Edit("gpuPool.gpusPerReplica", 2, also={"spec.scaling.gpuPool.name": "gpus"}),
    ),
]


def sections_in(annotation: Any) -> Iterator[type[BaseModel]]:
    """Yield the models within a type, through unions, lists and `Annotated`."""
    for argument in get_args(annotation):
        yield from sections_in(argument)
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        yield annotation


def leaf_paths(model: type[BaseModel]) -> Iterator[str]:
    for name, info in model.model_fields.items():
        key = info.alias or name
        children = [f"{key}.{path}" for section in sections_in(info.annotation) for path in leaf_paths(section)]
        yield from children or [key]


@pytest.mark.parametrize("fleet", FLEETS)
def test_every_field_of_the_schema_has_an_edit(fleet):
    fields = set(leaf_paths(LoadPolicy))
    assert {"spec.scaling.minReplicas.to", "spec.scaling.schedules.from", "spec.scaling.demand"} <= fields
    assert fields - {edit.path for edit in EDITS if fleet in edit.fleets} == set()


@pytest.mark.parametrize("fleet", FLEETS)
def test_the_unedited_fleet_is_steady_and_its_minimum_is_set_by_demand(fleet):
    stays(control(fleet), warmed_up(fleet))
    assert 3 < warmed_up(fleet).hpa.min_replicas < 12


@pytest.mark.parametrize(
    ("fleet", "edit"),
    [
        pytest.param(
            fleet,
            edit,
            id=f"{fleet}-{edit.path}-{edit.expect.__name__}",
            marks=() if fleet == edit.fleets[0] and edit.path.startswith(SCALING_INPUTS) else pytest.mark.slow,
        )
        for edit in EDITS
        for fleet in edit.fleets
    ],
)
def test_an_edit_moves_a_steady_fleet_only_if_it_asks_for_that(fleet, edit):
    edit.expect(run(warmed_up(fleet), edit.also | {edit.path: edit.value}), control(fleet)[-1])


@pytest.mark.slow(except_for=["fastapi-arrived", "fastapi-cpu", "vllm-itl", "vllm-prefillTokens"])
@pytest.mark.parametrize(
    ("fleet", "signal"), [(fleet, signal) for fleet in FLEETS for signal in load_preset(fleet).queries]
)
def test_turning_a_signal_off_and_on_again_does_not_move_a_steady_fleet(fleet, signal):
    changes = {f"spec.signals.{signal}": None}
    if signal in {Signal.TTFT, Signal.ITL}:
        changes[f"spec.slo.{signal}"] = OMIT
    without = run(warmed_up(fleet), changes)
    unedited = control(fleet)[-1]
    assert {world.hpa.min_replicas for world in without} == {unedited.hpa.min_replicas}
    # Without a signal that it needs, the controller may ask for the replicas that are running.
    assert {world.desired_replicas for world in without} <= {unedited.desired_replicas, len(unedited.pods), None}
    stays(run(without[-1], {}), unedited)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fleet", "signal"),
    [("fastapi", "arrived"), ("vllm", "arrived"), ("vllm", "tokens"), ("vllm", "prefillTokens")],
)
def test_returning_to_the_presets_query_with_its_lower_values_does_not_move_a_steady_fleet(fleet, signal):
    custom = run(unmanaged(fleet), {f"spec.signals.{signal}.query": QUERY}, WARM_UP_SECONDS)[-1]
    stays(run(custom, {}), custom)


def test_adding_demand_asks_for_no_more_replicas_than_having_it_from_the_start():
    before = run(unmanaged("fastapi"), {"spec.scaling.demand": None}, WARM_UP_SECONDS)[-1]
    after = run(before, {}, 2.0 * WATCH_SECONDS)
    replicas = len(control("fastapi")[-1].pods)
    assert before.hpa.min_replicas < max(world.hpa.min_replicas for world in after) <= replicas
    assert max(world.desired_replicas or 0 for world in after) <= replicas


TOKEN_SOURCES_OF_RELEASE_0_9 = {"sglang": 3561379563, "vllm": 1434632137}


def test_sglangs_undercounted_tokens_of_release_0_9_are_not_compared_with_the_full_count():
    world = warmed_up("vllm")
    replicas = world.state.replicas
    undercount = replicas.load.tokens_per_request | {Signal.TOKENS: 20.0}
    load = replace(replicas.load, source=TOKEN_SOURCES_OF_RELEASE_0_9["sglang"], tokens_per_request=undercount)
    stored = replace(world.state, replicas=replace(replicas, load=load))
    upgraded = run(world._replace(state=stored), {"spec.signals.preset": "sglang"})
    stays(upgraded, control("vllm")[-1])
    assert upgraded[-1].state.replicas.request_cost == pytest.approx(load.request_cost)
    assert upgraded[0].state.replicas.load.source != load.source  # so a rollback also starts a new count


def test_other_presets_continue_the_token_counts_of_release_0_9():
    assert warmed_up("vllm").state.replicas.load.source == TOKEN_SOURCES_OF_RELEASE_0_9["vllm"]
