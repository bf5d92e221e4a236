"""Example services for the dashboard's screenshots: synthetic metrics, run through the controller's `decide`."""

import math
import random
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

from lab.clock import VirtualClock
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.signals import Signal
from trimtab_controller.decide.decide import decide
from trimtab_controller.model.sample import Fresh
from trimtab_controller.model.snapshot import (
    HpaSpec,
    HpaView,
    Instance,
    Known,
    Published,
    QueueView,
    ResourceTarget,
    ScaleView,
    ServiceSnapshot,
    Snapshot,
)
from trimtab_controller.model.state import PolicyState
from trimtab_controller.model.tick import TickReport
from trimtab_controller.report.recent_ticks import RecentTicks

START = 1_790_000_000.0
INTERVAL_SECONDS = 15.0
TICKS = 160
STARTUP_TICKS = 8
OUTPUT_TOKENS = 200.0
LLM_CAPACITY_RPS = 5.0
POD_SUFFIXES = ("4xkzq", "b7m2d", "h9wtn", "p5rvc", "t8jlf", "z2gsk", "c6ndw", "m3qxb")
type Signals = dict[Signal, float]


@dataclass(frozen=True)
class Example:
    """One service.

    Args:
        load_rps: its request rate by progress through the history, from 0 to 1.
        signals: a server's metrics by its index, its request rate and the progress.
    """

    name: str
    spec: dict[str, Any]
    replicas: int
    load_rps: Callable[[float], float]
    signals: Callable[[int, float, float], Signals]


def llm_signals(_index: int, rps: float, _progress: float) -> Signals:
    """Return the metrics of an LLM server whose token latencies rise with its load."""
    load = rps / LLM_CAPACITY_RPS
    itl = 0.012 + 0.018 * load
    ttft = 0.25 + 0.9 * load**4
    latency = ttft / 2.0 + OUTPUT_TOKENS * itl
    return {
        Signal.RATE: rps,
        Signal.ERRORS: 0.0,
        Signal.TTFT: ttft,
        Signal.ITL: 1.3 * itl,
        Signal.ITL_MEAN: itl,
        Signal.TOKENS: rps * OUTPUT_TOKENS,
        Signal.LATENCY: latency,
        Signal.LATENCY_QUANTILE: 2.2 * latency,
        Signal.IN_FLIGHT: float(round(rps * latency)),
    }


def web_signals(index: int, rps: float, progress: float) -> Signals:
    """Return the metrics of a CPU-bound server. The first one becomes slow halfway through."""
    if not rps:
        return {Signal.RATE: 0.0, Signal.CPU: 0.0, Signal.IN_FLIGHT: 0.0}
    slowdown = 5.0 if index == 0 and progress > 0.5 else 1.0
    latency = slowdown * (0.07 + 0.001 * rps)
    return {
        Signal.RATE: rps,
        Signal.ERRORS: 0.001,
        Signal.LATENCY: latency,
        Signal.LATENCY_QUANTILE: 1.8 * latency,
        Signal.CPU: min(1.0, slowdown * rps / 50.0),
        Signal.IN_FLIGHT: float(round(rps * latency)),
    }


def llm_spec(name: str, max_replicas: int, **slo: str) -> dict[str, Any]:
    """Return the spec of a vLLM service with routing, a concurrency limit and scaling."""
    scaling = {"scaleTargetRef": {"name": name}, "minReplicas": 2, "maxReplicas": max_replicas}
    scaling |= {"cpu": {"target": 1000}, "memory": None}
    return {"signals": {"preset": "vllm"}, "slo": slo, "concurrency": {"perInstance": 40}, "scaling": scaling}


EXAMPLES = (
    Example(
        "chat",
        llm_spec("chat", 8, ttft="2s", itl="50ms"),
        2,
        lambda progress: 13.0 - 8.0 * math.cos(3.6 * progress),
        llm_signals,
    ),
    Example(
        "coder",
        llm_spec("coder", 3, ttft="1.2s", itl="50ms", latency="30s"),
        2,
        lambda progress: 6.0 + 12.0 * progress**2,
        llm_signals,
    ),
    Example(
        "classifier",
        {"signals": {"preset": "fastapi"}, "slo": {"latency": "300ms"}},
        4,
        lambda progress: 70.0 + 8.0 * math.sin(9.0 * progress),
        web_signals,
    ),
    Example("summarizer", {"signals": {"preset": "vllm"}, "mode": "observe"}, 2, lambda _: 4.0, llm_signals),
)


def example_history() -> RecentTicks:
    """Return the dashboard's history after all example services have run."""
    history = RecentTicks(VirtualClock(START + (TICKS - 1) * INTERVAL_SECONDS + 2.0))
    policies = [_policy(example) for example in EXAMPLES]
    history.keep(policies)
    for example, policy in zip(EXAMPLES, policies, strict=True):
        _run(example, policy, history)
    return history


def _policy(example: Example) -> LoadPolicy:
    """Build an example's policy."""
    spec = {"instances": {"selector": {"app": example.name}}, "routing": {}, **example.spec}
    metadata = {"name": example.name, "namespace": "models"}
    document = {"apiVersion": "trimtab/v1", "kind": "LoadPolicy", "metadata": metadata, "spec": spec}
    return LoadPolicy.model_validate(document)


def _run(example: Example, policy: LoadPolicy, history: RecentTicks) -> None:
    """Run one service's ticks. Its traffic follows the weights, and its replicas follow minReplicas."""
    noise = random.Random(example.name)  # noqa: S311 - synthetic metrics
    state = PolicyState()
    published = Published(0, 1, None)
    scaling = policy.spec.scaling
    max_replicas = example.spec.get("scaling", {}).get("maxReplicas", example.replicas)
    hpa = HpaSpec("Deployment", example.name, example.replicas, max_replicas, (ResourceTarget("cpu", 1000),))
    ready_from_tick = [0] * example.replicas
    arrivals = [0.0] * len(POD_SUFFIXES)
    acted = frozenset([policy.key] if policy.spec.mode == "enforce" else [])
    for tick in range(TICKS):
        at = START + tick * INTERVAL_SECONDS
        progress = tick / TICKS
        ready_from_tick = (ready_from_tick + [tick + STARTUP_TICKS] * hpa.min_replicas)[: hpa.min_replicas]
        names = [f"{example.name}-7d9f8c6b5-{POD_SUFFIXES[index]}" for index in range(len(ready_from_tick))]
        ready = [name for name, first_tick in zip(names, ready_from_tick, strict=True) if first_tick <= tick]
        weights = {name: published.weights.get(name, 0.1) for name in ready}
        instances = []
        for index, name in enumerate(names):
            endpoint = f"http://10.0.0.{index + 1}:8000"
            if name not in weights:
                instances.append(Instance(name, endpoint, {}, ready=False, uid=name))
                continue
            rps = example.load_rps(progress) * weights[name] / sum(weights.values()) * noise.uniform(0.96, 1.04)
            arrivals[index] += rps * INTERVAL_SECONDS
            values = example.signals(index, rps, progress) | {Signal.ARRIVED: arrivals[index]}
            samples = {signal: Fresh(value, 2.0) for signal, value in values.items()}
            cache = {Signal.CACHE_HIT_RATE: noise.uniform(0.68, 0.76)} if policy.spec.is_llm else {}
            instances.append(Instance(name, endpoint, samples, ready=True, uid=name, optional_signals=cache))
        service = ServiceSnapshot(policy.key, at, tuple(instances), published=Known(published))
        if scaling is not None:
            replicas = len(names)
            view = HpaView(hpa, example.name, current_replicas=replicas, desired_replicas=replicas, adopted=True)
            scale = ScaleView(replicas, replicas)
            service = replace(service, hpa=Known(view), scale=Known(scale), queue=Known(QueueView(0, 0)))
        plan, state = decide(policy, service, state)
        history.add(TickReport(at, Snapshot(at, {policy.key: service}), (plan,), acted=acted))
        new_weights = {row.instance: row.weight for row in plan.publish.endpoints}
        published = Published(tick + 1, 1, plan.publish.limit, new_weights, at)
        hpa = hpa if plan.hpa is None else plan.hpa.after
