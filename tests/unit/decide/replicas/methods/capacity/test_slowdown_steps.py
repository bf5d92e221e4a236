"""When a fleet may grow again after added replicas have not raised its throughput, in a closed loop."""

from dataclasses import replace
from itertools import pairwise

from support.decide.decide_world import NOTHING, hpa, instance, policy, scale, snapshot

from trimtab_common.signals import Signal
from trimtab_controller.decide.decide import decide
from trimtab_controller.model.reason import Code
from trimtab_controller.model.snapshot import Known

TICK_SECONDS = 30.0
STARTUP_SECONDS = 60.0
STEP_MINUTES = 4.0
"""Enough to start a replica and judge it. A longer pause between two rises is a backoff."""
FIRST_REPLICAS = 4
MAX_REPLICAS = 100


class Service:
    """Replicas that meet the SLO at first, and whose number follows the HPA's minimum.

    Attributes:
        raised_at: the minutes at which the minimum has risen.
        codes: those of all reasons so far.
    """

    def __init__(self, preset):
        scaling = {"scaleTargetRef": {"name": "m"}, "minReplicas": FIRST_REPLICAS, "maxReplicas": MAX_REPLICAS}
        self.policy = policy(signals={"preset": preset}, slo={"latency": "2s"}, scaling=scaling | {"warmUp": "1m"})
        self.state = NOTHING
        self.now = 100_000.0
        self.bounds = hpa(FIRST_REPLICAS, MAX_REPLICAS).value
        self.created_at = [0.0] * FIRST_REPLICAS
        self.raised_at = []
        self.codes = set()
        self._run(minutes=5, total_rps=400.0, seconds=1.0, queued=0.0)

    def slow_down(self, minutes):
        """Halve the fleet's throughput, whatever its size, so that requests wait and miss the SLO."""
        self._run(minutes, total_rps=200.0, seconds=5.0, queued=100.0)

    def _run(self, minutes, total_rps, seconds, queued):
        for _ in range(round(60 * minutes / TICK_SECONDS)):
            self.now += TICK_SECONDS
            servers = self._ready_servers(total_rps, seconds, queued)
            readings = {"hpa": Known(self.bounds), "scale": scale(len(self.created_at))}
            plan, self.state = decide(self.policy, snapshot(servers, self.now, **readings), self.state)
            self._apply(plan)

    def _ready_servers(self, total_rps, seconds, queued):
        ready = [at for at in self.created_at if at + STARTUP_SECONDS <= self.now]
        rps = total_rps / len(ready)
        signals = {Signal.LATENCY_QUANTILE: seconds, Signal.IN_FLIGHT: rps * seconds, Signal.QUEUE: queued}
        metrics = {"rate": rps, "cpu": None, "latency": seconds, "extra": signals}
        return [
            instance(f"m-{number}", created_at=at, ready_at=at + STARTUP_SECONDS, **metrics)
            for number, at in enumerate(ready)
        ]

    def _apply(self, plan):
        reasons = [item.reason for item in (*plan.changes, *plan.holds)]
        while reasons:
            reason = reasons.pop()
            self.codes.add(reason.code)
            reasons += reason.more
        if plan.hpa is not None:
            self.bounds = replace(self.bounds, spec=plan.hpa.after)
        replicas = self.bounds.spec.min_replicas
        if replicas > len(self.created_at):
            self.raised_at.append(self.now / 60)
        self.created_at = (self.created_at + [self.now] * replicas)[:replicas]


def test_the_wait_after_a_useless_step_starts_at_15_minutes_and_doubles():
    service = Service("fastapi")
    service.slow_down(minutes=130)
    gaps = [later - earlier for earlier, later in pairwise(service.raised_at)]
    waits = [minutes for minutes in gaps if minutes > STEP_MINUTES]
    assert len(waits) == 3
    for minutes, backoff in zip(waits, (15, 30, 60), strict=True):
        assert backoff <= minutes <= backoff + STEP_MINUTES


def test_a_slowed_fleet_stops_growing_after_one_useless_step():
    service = Service("fastapi")
    service.slow_down(minutes=15)
    assert service.bounds.spec.min_replicas == 1.5 * FIRST_REPLICAS
    assert Code.ThroughputDoesNotRise in service.codes


def test_a_slowed_llm_keeps_growing_although_its_throughput_does_not_rise():
    service = Service("vllm")
    service.slow_down(minutes=15)
    assert service.bounds.spec.min_replicas > 3 * FIRST_REPLICAS
    assert not service.codes & {Code.TryingAfterSlowdown, Code.ThroughputDoesNotRise}
