"""Whether replicas are added for a queue's backlog depends on what earlier ones have achieved, in a closed loop."""

from collections import deque
from dataclasses import dataclass, field, replace
from math import inf

import pytest
from support.decide.decide_world import hpa, published, queue, scale
from support.decide.rule_world import MAX_REPLICAS, Controller, reasons, server, web_policy

from trimtab_controller.model.reason import Code
from trimtab_controller.model.snapshot import Known

TICK_SECONDS = 15.0
STARTUP_SECONDS = 60.0
SLO_SECONDS = 10.0


@dataclass
class Service:
    """Replicas that serve `slots` requests of `seconds` each at once, behind the queue.

    Args:
        threads: the workers in each pod.
        workers: those outside the pods.
        dependency_rps: what a shared dependency lets through.
    """

    per_instance: int
    threads: float = inf
    workers: float = inf
    slots: int = 1
    seconds: float = 1.0
    dependency_rps: float = inf
    replicas: int = 4
    depth: float = 0.0
    late_minutes: float = 0.0
    codes: set = field(default_factory=set)

    def __post_init__(self):
        rules = web_policy({"minReplicas": 2}, concurrency={"perInstance": self.per_instance}, slo={"latency": "10s"})
        self.controller = Controller(rules)
        self.bounds = hpa(self.replicas, MAX_REPLICAS).value
        self.pods = [(0.0, deque(maxlen=4)) for _ in range(self.replicas)]
        self.run(0.6 * self.replicas, minutes=3)

    def run(self, rps, minutes):
        """Return the most replicas during this time."""
        return max(self._tick(rps) for _ in range(round(60 * minutes / TICK_SECONDS)))

    def _tick(self, rps):
        now = self.controller.at + TICK_SECONDS
        ready = [(at, rates) for at, rates in self.pods if at + STARTUP_SECONDS <= now]
        most_running = min(len(ready) * min(self.per_instance, self.threads), self.workers)
        full_rps = min(min(most_running, len(ready) * self.slots) / self.seconds, self.dependency_rps)
        served_rps = min(self.depth / TICK_SECONDS + rps, full_rps)
        self.depth = max(self.depth + (rps - served_rps) * TICK_SECONDS, 0.0)
        self.late_minutes += TICK_SECONDS / 60.0 * (self.depth / full_rps > SLO_SECONDS)
        running = most_running if self.depth >= 1.0 else served_rps * self.seconds
        servers = []
        for number, (at, rates) in enumerate(ready):
            rates.append(served_rps / len(ready))
            times = {"created_at": at, "ready_at": at + STARTUP_SECONDS}
            servers.append(server(f"m-{number}", sum(rates) / 4, running / served_rps, **times))
        plan = self.controller.tick(
            servers,
            hpa=Known(self.bounds),
            scale=scale(len(self.pods)),
            published=published(len(ready) * self.per_instance),
            queue=queue(int(self.depth), round(running)),
        )
        self.codes |= reasons(plan).keys()
        self.bounds = self.bounds if plan.hpa is None else replace(self.bounds, spec=plan.hpa.after)
        self.replicas = self.bounds.spec.min_replicas
        self.pods = (self.pods + [(now, deque(maxlen=4)) for _ in range(self.replicas)])[: self.replicas]
        return self.replicas


def test_a_fourfold_step_is_late_for_two_minutes_and_a_startup():
    service = Service(per_instance=1)
    service.run(9.6, minutes=8)
    assert 0 < service.late_minutes <= 3


def test_workers_in_the_pods_get_replicas_although_the_limit_has_room():
    service = Service(per_instance=5, threads=1)
    assert service.run(9.6, minutes=10) >= 10
    assert service.depth < 1
    assert Code.TryingWorkers in service.codes


@pytest.mark.parametrize("per_instance", [5, 1], ids=["below the limit", "at the limit at first"])
def test_too_few_central_workers_cost_one_step(per_instance):
    service = Service(per_instance, workers=4)
    assert service.run(4.4, minutes=15) <= 8
    assert (Code.TryingWorkers in service.codes) is (per_instance == 5)
    assert Code.WorkersBelowLimit in service.codes


def test_central_workers_get_replicas_until_they_no_longer_overfill_them():
    service = Service(per_instance=5, workers=12)
    assert 10 <= service.run(16.0, minutes=15) <= 20


def test_central_workers_behind_a_saturated_dependency_cost_two_steps():
    service = Service(per_instance=5, workers=16, slots=4)
    service.dependency_rps = 1.7
    assert service.run(2.4, minutes=15) <= 9


@pytest.mark.parametrize("per_instance", [1, 5], ids=["at the limit", "workers in the pods"])
def test_a_saturated_dependency_does_not_multiply_the_fleet(per_instance):
    service = Service(per_instance, threads=1)
    service.dependency_rps = 1.7
    assert service.run(2.4, minutes=14) <= 9
    assert Code.ThroughputDoesNotRise in service.codes


def test_a_step_that_did_not_help_is_tried_again_after_a_quarter_of_an_hour():
    service = Service(per_instance=1)
    service.dependency_rps = 1.7
    first = service.run(2.4, minutes=15)
    assert first < service.run(2.4, minutes=15) <= 1.5 * first


@pytest.mark.parametrize(("seconds", "minutes"), [(2.2, 8), (6.0, 15)])
def test_costlier_requests_get_their_replicas(seconds, minutes):
    service = Service(per_instance=1)
    service.seconds = seconds
    assert service.run(2.4, minutes) > 2.4 * seconds
    assert service.depth < 1
    assert Code.ThroughputDoesNotRise not in service.codes
