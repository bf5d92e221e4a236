"""A closed scaling loop: Poisson arrivals, a fleet of replicas, the HPA algorithm, and `decide()` steering the HPA.

The fleet is in closed form and does not use `lab/models`: once per tick, utilisation is arrivals over capacity, and
latency is proportional to 1 / (1 - utilisation). It has no requests and no queue, so a test can state exactly how many
replicas a load needs.
"""

import random
from collections import deque
from dataclasses import dataclass

from support.decide.decide_world import demand_policy, instance, snapshot

from trimtab_common.signals import Signal
from trimtab_controller.decide.decide import decide
from trimtab_controller.hpa_model.behavior import History
from trimtab_controller.hpa_model.replica_calculator import Pod, PodMetric, Replicas, Utilization
from trimtab_controller.hpa_model.sync import Controller, Hpa, SyncInputs, sync
from trimtab_controller.model.sample import Absent
from trimtab_controller.model.snapshot import HpaSpec, HpaView, Known, ResourceTarget, ScaleView
from trimtab_controller.model.state import PolicyState

TICK = 15.0
WARM = 180.0
FULL = 0.85
"""Utilisation up to which a replica keeps the SLO of 0.5 s."""
MOST = 300


@dataclass
class Tick:
    """What one tick left behind."""

    at: float
    low: int
    running: int
    plan: object


class Fleet:
    """Replicas that each do `capacity` requests/s at most.

    Rates are means over a minute and CPU over two, as the presets ask Prometheus for them.
    """

    def __init__(self, capacity, running, seed=1, **spec):
        self.capacity, self.rng = capacity, random.Random(seed)
        self.rules = demand_policy(MOST, **spec)
        self.memory, self.history, self.hpa = PolicyState(), History(), Controller()
        self.started = [-WARM] * running
        self.low, self.at = 2, 0.0
        self.steps = deque(maxlen=8)

    def tick(self, rate):
        """One more tick under so many requests/s."""
        ready = sum(self.at - start >= WARM for start in self.started)
        arrived = self._poisson(rate * TICK) / TICK
        full = arrived / self.capacity / ready
        self.steps.append((min(arrived, self.capacity * ready), min(full, 1.0), ready))
        self.at += TICK
        low = self._steer(ready)
        cpu = round(1000 * sum(used for _, used, _ in list(self.steps)[-2:]) / min(len(self.steps), 2))
        pods = tuple(
            Pod(f"{n}", ready=n < ready, started_at=start, ready_changed_at=start + (n < ready) * WARM)
            for n, start in enumerate(self.started)
        )
        found = SyncInputs(
            Replicas(len(pods), len(pods)), pods, ({p.name: PodMetric(cpu, self.at, 30.0) for p in pods[:ready]},)
        )
        done, self.history = sync(
            Hpa((Utilization(70),), low, MOST), found, self.history, at=self.at, controller=self.hpa
        )
        del self.started[done.desired :]
        self.started += [self.at] * (done.desired - len(self.started))
        return Tick(self.at, low, done.desired, self.plan)

    def run(self, rate, seconds):
        """Every tick of so long."""
        return [self.tick(rate) for _ in range(int(seconds / TICK))]

    def decide(self, service):
        return decide(self.rules, service, self.memory)

    def _steer(self, ready):
        running = len(self.started)
        view = HpaView(
            HpaSpec("Deployment", "m", self.low, MOST, (ResourceTarget("cpu", 70), ResourceTarget("memory", 80))),
            current_replicas=running, desired_replicas=running, adopted=True,
        )  # fmt: skip
        service = snapshot(self._instances(ready), self.at, hpa=Known(view), scale=Known(ScaleView(running, running)))
        self.plan, self.memory = self.decide(service)
        if self.plan.hpa is not None:
            self.low = self.plan.hpa.after.min_replicas
        return self.low

    def _instances(self, ready):
        recent = list(self.steps)[-4:]
        rate = sum(served / max(then, 1) for served, _, then in recent) / len(recent)
        full = sum(used for _, used, _ in self.steps) / len(self.steps)
        latency = 0.5 * (1.0 - FULL) / max(1.0 - max(used for _, used, _ in recent), 0.015)
        for n in range(ready):
            # A pod shows no CPU before it has served for as long as that is a mean over.
            young = self.at - self.started[n] - WARM < 120.0 and self.started[n] > 0.0
            yield instance(
                f"{n}", rate=rate, cpu=Absent("too young") if young else full, latency=latency,
                extra={Signal.LATENCY_QUANTILE: latency, Signal.IN_FLIGHT: rate / self.capacity},
            )  # fmt: skip

    def _poisson(self, mean):
        count, left = 0, self.rng.expovariate(1.0)
        while left < mean:
            count, left = count + 1, left + self.rng.expovariate(1.0)
        return count
