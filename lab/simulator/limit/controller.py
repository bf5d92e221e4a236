"""The controller's real decisions about the limit, from delayed scrapes and the queue's counters."""

from __future__ import annotations

from bisect import bisect
from random import Random
from statistics import fmean

from lab.simulator.limit.fleet import Fleet, Response
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.signals import Signal
from trimtab_controller.decide.concurrency.algorithm import LimitInputs
from trimtab_controller.decide.concurrency.controller import may_be_set_each_second
from trimtab_controller.decide.decide import decide
from trimtab_controller.limiter.decision import LimitState, LimitView, next_limit_move
from trimtab_controller.model.plan import Plan
from trimtab_controller.model.sample import IDLE, Fresh, Sample
from trimtab_controller.model.snapshot import Instance, Known, Published, QueueView, ServiceSnapshot
from trimtab_controller.model.state import PolicyState

SCRAPE_SECONDS = 15.0


class Controller:
    """Sets a fleet's limit at each tick, and every second if the policy allows it."""

    def __init__(self, policy: LoadPolicy, fleet: Fleet, seed: int) -> None:
        self.plans: list[Plan] = []
        self._policy = policy
        self._fleet = fleet
        rng = Random(f"scrapes {seed}")
        self._scrape_ages = [rng.uniform(0.0, SCRAPE_SECONDS) for _ in fleet.servers]
        self._state = PolicyState()
        self._limiter_state = LimitState()
        self._limit_reason = ""

    def run(self) -> None:
        """Steer the fleet until its last job has ended."""
        fleet = self._fleet
        interval = self._policy.spec.interval
        has_limiter = may_be_set_each_second(self._policy)
        step_seconds = 1.0 if has_limiter else interval
        while not fleet.is_done:
            if fleet.now % interval == 0.0:
                self._tick()
            if has_limiter:
                self._run_limiter()
            fleet.run_until(fleet.now + step_seconds)

    def _tick(self) -> None:
        fleet = self._fleet
        queue = fleet.inspect()
        instances = tuple(
            Instance(f"s{i}", endpoint=f"http://s{i}", signals=self._scrape(server.responses, age), ready=True)
            for i, (server, age) in enumerate(zip(fleet.servers, self._scrape_ages, strict=True))
        )
        service = ServiceSnapshot(
            self._policy.key,
            fleet.now,
            instances,
            published=Known(Published(1, 1, fleet.limit, limit_reason=self._limit_reason)),
            queue=Known(QueueView(queue.waiting, queue.in_flight, has_counters=True)),
        )
        plan, self._state = decide(self._policy, service, self._state)
        self.plans.append(plan)
        if plan.publish is not None and plan.publish.limit is not None:
            fleet.limit = plan.publish.limit

    def _run_limiter(self) -> None:
        fleet = self._fleet
        view = LimitView(fleet.limit, fleet.inspect())
        inputs = LimitInputs(len(fleet.servers))
        move, self._limiter_state = next_limit_move(self._policy, view, inputs, self._limiter_state, fleet.now)
        if move is not None:
            fleet.limit = move.after
            self._limit_reason = move.why

    def _scrape(self, responses: list[Response], age_seconds: float) -> dict[Signal, Sample]:
        """Return the signals between the first and the last scrape of the rate window."""
        spec = self._policy.spec
        span_seconds = spec.signals.window - SCRAPE_SECONDS
        end = self._fleet.now - age_seconds
        window = responses[bisect(responses, (end - span_seconds,)) : bisect(responses, (end,))]
        latencies = sorted(response.seconds for response in window)
        values = {Signal.RATE: len(latencies) / span_seconds, Signal.IN_FLIGHT: sum(latencies) / span_seconds}
        if latencies:
            values[Signal.LATENCY] = fmean(latencies)
            values[Signal.LATENCY_QUANTILE] = latencies[int(spec.slo.quantile * len(latencies))]
        fresh = {signal: Fresh(value, age_seconds) for signal, value in values.items()}
        return {Signal.LATENCY: IDLE, Signal.LATENCY_QUANTILE: IDLE, **fresh}
