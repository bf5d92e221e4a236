"""What scales a fleet: HPAs and KEDA as people set them and with their best target, an oracle, and Trimtab with the policy that it ships."""

from __future__ import annotations

from dataclasses import replace
from math import ceil, inf
from pathlib import Path
from typing import Any

import yaml

from bench.scaling.prometheus import instances, newest
from bench.scaling.server import Kind
from bench.scaling.service import BUSY_CORES, LEAST, MOST, SYNC_SECONDS, WARM_SECONDS, Replica, Seeing
from bench.scaling.traces import Trace
from trimtab_controller.decide.decide import decide
from trimtab_controller.hpa_model.replica_calculator import AverageValue, Metric, PodMetric, Read, Utilization
from trimtab_controller.model.replicas_state import ArrivalsState, ReplicasState
from trimtab_controller.model.snapshot import (
    HpaSpec,
    HpaView,
    Known,
    NotAsked,
    QueueView,
    Reading,
    ResourceTarget,
    ScaleView,
    ServiceSnapshot,
)
from trimtab_controller.model.state import PolicyState
from trimtab_controller.policy.schema import LoadPolicy
from trimtab_controller.policy.scrape_defaults import adapt_to_scrape_interval
from trimtab_controller.scaler.kinds import HPA, SCALED_OBJECT
from trimtab_controller.scaler.triggers import REQUESTS

POLICIES = Path(__file__).parents[2] / "policies"
CPU_SECONDS = 30.0
"""What the metrics API's CPU covers."""
REQUESTED_CORES = 8.0
"""By the pod of an LLM server."""


def cpu(seeing: Seeing, kind: Kind) -> dict[str, PodMetric]:
    """What the metrics API shows of each pod that serves."""
    return {pod.name: PodMetric(round(1000.0 * _cores(pod, kind)), seeing.at, CPU_SECONDS) for pod in seeing.ready}


def _cores(pod: Replica, kind: Kind) -> float:
    """Used, as a share of what is requested."""
    if not kind.cores:
        return BUSY_CORES / REQUESTED_CORES
    recent = [s for s in pod.scrapes if s.at > pod.scrapes[-1].at - 2.0 * CPU_SECONDS]
    if len(recent) < 2:
        return 0.0
    return (recent[-1].cpu_seconds - recent[0].cpu_seconds) / (recent[-1].at - recent[0].at) / kind.cores


class Hpa:
    """An HPA with a CPU target."""

    def __init__(self, kind: Kind, percent: int) -> None:
        self._kind, self._percent = kind, percent

    def __call__(self, seeing: Seeing) -> tuple[int, int, Metric, Read]:
        return LEAST, MOST, Utilization(self._percent), cpu(seeing, self._kind)


class Keda:
    """KEDA's Prometheus trigger on requests that run, or that wait: `sum(...)`, shared out by `target`."""

    def __init__(self, what: str, target: float) -> None:
        self._what, self._target = what, target

    def __call__(self, seeing: Seeing) -> tuple[int, int, Metric, Read]:
        found = sum(getattr(scrape, self._what) for scrape in newest(seeing.pods, seeing.at))
        return LEAST, MOST, AverageValue(max(1, round(1000.0 * self._target))), 1000 * found


class Oracle:
    """Knows what will arrive and what a replica serves, and starts each replica so that it serves in time."""

    def __init__(self, trace: Trace, each: float) -> None:
        ahead = int((WARM_SECONDS * 1.1 + SYNC_SECONDS) / 5.0) + 1
        self._rate, self._each, self._ahead = trace, each, ahead

    def __call__(self, seeing: Seeing) -> tuple[int, int, Metric, Read]:
        most = max(self._rate(seeing.at + 5.0 * n) for n in range(self._ahead))
        count = min(max(ceil(most / self._each), LEAST), MOST)
        return count, count, AverageValue(1000), 1000 * count


class Trimtab:
    """decide() as the daemon runs it, with a policy as shipped but for names and bounds. Its writes stand from the next sync on."""

    scaler = HPA

    def __init__(self, kind: Kind, scrape_seconds: float = 15.0) -> None:
        given = yaml.safe_load((POLICIES / f"{'fastapi' if kind.cores else 'vllm'}.yaml").read_text())
        if not kind.cores and kind.ttft == inf:
            given["spec"] |= {"signals": {"preset": "tgi", "window": "2m"}, "slo": {"latency": f"{kind.latency:g}s"}}
        scaling = given["spec"]["scaling"]
        scaling |= {"scaleTargetRef": {"name": "m"}, "minReplicas": LEAST, "maxReplicas": MOST}
        given["spec"]["mode"] = "enforce"
        self._hpa = HpaSpec("Deployment", "m", LEAST, MOST, (ResourceTarget("cpu", scaling["cpu"]["target"]),))
        self.change(scaling)
        self._policy = adapt_to_scrape_interval(LoadPolicy.model_validate(given), scrape_seconds)
        self._kind, self._memory = kind, PolicyState()
        self.queue: Reading[QueueView] = NotAsked()
        self.reasons: list[str] = []
        """Why minReplicas moved."""

    @staticmethod
    def change(scaling: dict[str, Any]) -> None:
        """What else the policy says."""

    def begin(self, past: ReplicasState, now: float) -> None:
        """With what was known at this instant, which is 0 here."""
        assert past.capacity is not None
        assert past.arrivals is not None
        minutes = tuple((at - now, rate) for at, rate in past.arrivals.rate_history)
        known = ReplicasState(
            capacity=replace(past.capacity, at=0.0, recent=()),
            arrivals=ArrivalsState(0.0, rate_history=minutes, rates_valid_at=self._policy.spec.signals.window),
        )
        self._memory = replace(self._memory, replicas=known)

    def __call__(self, seeing: Seeing) -> tuple[int, int, Metric, Read]:
        asked, used = len(seeing.pods), cpu(seeing, self._kind)
        full = sum(metric.value_milli for metric in used.values()) // (10 * max(len(used), 1))
        view = HpaView(
            self._hpa, name="m", current_replicas=asked, desired_replicas=asked, adopted=True, created=self.scaler == HPA, cpu_percent=full, scaler=self.scaler,
        )  # fmt: skip
        found = instances(seeing, self._policy.spec.signals, self._kind)
        service = ServiceSnapshot(
            self._policy.key, seeing.at, found, hpa=Known(view), scale=Known(ScaleView(asked, asked)), queue=self.queue
        )
        plan, self._memory = decide(self._policy, service, self._memory)
        self.reasons += [f"{seeing.at:.0f} s: {change}" for change in plan.changes if change.field == "minReplicas"]
        if plan.hpa is not None:
            self._hpa = plan.hpa.after
        hpa = self._hpa
        return hpa.min_replicas, hpa.max_replicas, Utilization(hpa.targets[0].percent), used


class Steered(Trimtab):
    """KEDA's trigger on running requests, whose target and minimum the same policy moves. It begins untuned."""

    scaler = SCALED_OBJECT

    def __init__(self, kind: Kind, scrape_seconds: float, target: int) -> None:
        super().__init__(kind, scrape_seconds)
        self._hpa = replace(self._hpa, targets=(ResourceTarget(REQUESTS, target),))

    @staticmethod
    def change(scaling: dict[str, Any]) -> None:
        del scaling["cpu"]
        scaling["scaleTargetRef"]["kind"] = "ScaledObject"
        scaling["requests"] = {"between": [4, 1000]}

    def __call__(self, seeing: Seeing) -> tuple[int, int, Metric, Read]:
        low, high, *_ = super().__call__(seeing)
        return low, high, *Keda("running", self._hpa.targets[0].percent)(seeing)[2:]
