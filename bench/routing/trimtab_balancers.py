"""Trimtab's load balancers: the real `decide()` and the client library's `Selector`, run in virtual time."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from random import Random
from typing import Any

from bench.routing.baselines import Balancer, weighted_draw
from bench.routing.heartbeats import HeartbeatModel
from bench.routing.servers import Job
from trimtab.balancer.heartbeat import Heartbeat
from trimtab.balancer.selector import Selector
from trimtab.balancer.ticket import Ticket
from trimtab_controller.decide.decide import decide
from trimtab_controller.model.plan import Plan
from trimtab_controller.model.sample import Absent, Sample, Signal, classify_sample
from trimtab_controller.model.snapshot import Instance, ServiceSnapshot
from trimtab_controller.model.state import PolicyState
from trimtab_controller.policy.schema import LoadPolicy

DELIVERY_SECONDS = 0.1
"""The delay until a client uses published weights: one notification and one read."""
EPOCH = 1_790_000_000.0


def build_policy(interval: float, window: float, routing: Mapping[str, Any] | None = None) -> LoadPolicy:
    """Return a routing policy with this control interval and signal window, in seconds."""
    return LoadPolicy.model_validate(
        {
            "apiVersion": "trimtab/v1",
            "kind": "LoadPolicy",
            "metadata": {"name": "m", "namespace": "models"},
            "spec": {
                "interval": f"{interval:g}s",
                "instances": {"selector": {"app": "m"}},
                "signals": {"preset": "fastapi", "window": f"{window:g}s", "freshFor": f"{max(window, 15.0):g}s"},
                "slo": {"latency": "4s"},
                "routing": dict(routing or {}),
            },
        }
    )


class ControllerBalancer(Balancer):
    """Runs the controller at each tick. Subclasses model the clients that read its published weights."""

    routing: Mapping[str, Any] = {}
    interval = 5.0
    window = 20.0

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.state = PolicyState()
        self.plan: Plan | None = None
        self.redis_up = True
        self.utilisation: float | None = None
        self.policy = build_policy(self.interval, self.window, self.routing)

    def install(self, weights: Sequence[tuple[str, float]]) -> None:
        """Deliver published weights to the clients, after a delay."""
        raise NotImplementedError

    def tick(self) -> None:
        now = EPOCH + self.loop.now
        plan, self.state = decide(self.policy, self.snapshot(now), self.state)
        self.plan = plan
        if self.redis_up and plan.publish is not None and plan.publish.endpoints:
            weights = [(row.instance, row.weight) for row in plan.publish.endpoints]
            self.utilisation = plan.publish.utilisation
            self.install(weights)

    def snapshot(self, now: float) -> ServiceSnapshot:
        """Build the controller's view of the active servers from their scrapes."""
        instances = []
        for i in self.active:
            row = self.scraper.query(i)
            found: dict[Signal, float | None] = {}
            if row is not None:
                found = {
                    Signal.RATE: row.rate,
                    Signal.UTILISATION: row.utilisation,
                    Signal.ERRORS: row.errors,
                    Signal.LATENCY: row.latency,
                    Signal.IN_FLIGHT: row.in_flight,
                }
            age = 0.0 if row is None else row.age
            fresh_for = self.policy.spec.signals.freshFor
            signals: dict[Signal, Sample] = {
                signal: Absent("no series")
                if value is None
                else classify_sample(value, age, fresh_for_seconds=fresh_for)
                for signal, value in found.items()
            }
            signals.setdefault(Signal.RATE, Absent("no series"))
            name = self.servers[i].name
            instances.append(Instance(name, name, signals, ready=True, uid=name))
        return ServiceSnapshot("models/m", now, tuple(instances))


class WeightedRandom(ControllerBalancer):
    """The minimal reader of docs/redis.md: it draws an endpoint at random by its weight."""

    name = "weighted random"

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._index = {server.name: server.index for server in self.servers}
        self._weights = dict.fromkeys(self.active, 1.0)

    def choose(self, job: Job) -> int:  # noqa: ARG002 - shared interface
        return weighted_draw(self._weights, self.rng)

    def install(self, weights: Sequence[tuple[str, float]]) -> None:
        found = {self._index[name]: weight for name, weight in weights}
        self.loop.call_at(self.loop.now + DELIVERY_SECONDS, setattr, self, "_weights", found)


class WeightedP2C(WeightedRandom):
    """A reader that draws two endpoints by weight, and picks the one with fewer of its own requests per weight."""

    name = "weighted P2C"

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._in_flight = [[0] * len(self.servers) for _ in range(self.clients)]

    def choose(self, job: Job) -> int:
        in_flight = self._in_flight[job.client]
        candidates = (super().choose(job), super().choose(job))
        chosen = min(candidates, key=lambda i: (in_flight[i] + 1) / (self._weights[i] or 1e-9))
        in_flight[chosen] += 1
        return chosen

    def on_finished(self, job: Job, ok: bool, seconds: float) -> None:  # noqa: ARG002 - shared interface
        self._in_flight[job.client][job.server] -= 1


class Trimtab(ControllerBalancer):
    """The controller together with the Python client library, including shared in-flight counts."""

    name = "Trimtab"
    heartbeat: float | None = None
    """Seconds between a client's heartbeats. None uses the client library's own period, and 0 disables them."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.selectors = [
            Selector(clock=lambda: self.loop.now, random=Random(self.rng.random()).random) for _ in range(self.clients)
        ]
        for selector in self.selectors:
            selector.install((self.servers[i].name, 1.0 / len(self.active)) for i in self.active)
        self._index = {server.name: server.index for server in self.servers}
        beat = Heartbeat()
        beat.clients = self.clients
        period = beat.period_seconds(len(self.active)) if self.heartbeat is None else self.heartbeat
        names = [server.name for server in self.servers]
        self.heartbeats = HeartbeatModel(self.loop, self.selectors, names, period, self.rng) if period else None

    def choose(self, job: Job) -> int:
        if self.heartbeats is not None:
            self.heartbeats.up = self.redis_up
            self.heartbeats.refresh_peer_load(job.client)
        ticket = self.selectors[job.client].take()
        job.token = ticket
        if self.heartbeats is not None:
            self.heartbeats.record_change(job.client, ticket.endpoint, 1)
        return self._index[ticket.endpoint]

    def on_finished(self, job: Job, ok: bool, seconds: float) -> None:  # noqa: ARG002 - shared interface
        ticket: Ticket = job.token  # type: ignore[assignment]
        before = ticket.slot.speed.evidence(self.loop.now)
        ticket.release(ok)
        if self.heartbeats is not None:
            after = ticket.slot.speed.evidence(self.loop.now)
            self.heartbeats.record_change(job.client, ticket.endpoint, -1, after[0] - before[0], after[1] - before[1])

    def install(self, weights: Sequence[tuple[str, float]]) -> None:
        for selector in self.selectors:
            self.loop.call_at(
                self.loop.now + self.rng.uniform(0.0, 2.0 * DELIVERY_SECONDS),
                selector.install,
                weights,
                self.utilisation,
            )


class WithoutHeartbeat(Trimtab):
    name = "Trimtab, no shared counts"
    heartbeat = 0.0


class OneHeartbeat(Trimtab):
    """Heartbeats as rare as those of a fleet with a thousand clients."""

    name = "Trimtab, 1 heartbeat/s"
    heartbeat = 1.0


class FourHeartbeats(Trimtab):
    name = "Trimtab, 4 heartbeats/s"
    heartbeat = 0.25
