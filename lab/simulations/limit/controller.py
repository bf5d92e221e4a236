"""The controller's real decisions, from delayed scrapes and the counters of the queue or the gateway."""

from collections import defaultdict
from dataclasses import replace
from random import Random

from lab.simulations.limit.autoscaler import Autoscaler
from lab.simulations.limit.fleet import TICK_SECONDS, Fleet
from lab.simulations.limit.gateway import Gateway
from lab.simulations.limit.metrics import SCRAPE_SECONDS, scrape
from lab.simulations.limit.policy import write_policy
from lab.simulations.limit.servers import Server
from lab.simulations.limit.timeline import EPOCH
from lab.simulations.limit.workers import Workers
from trimtab_controller.decide.concurrency.controller import limit_inputs, may_be_set_each_second
from trimtab_controller.decide.decide import decide
from trimtab_controller.decide.view import build_view
from trimtab_controller.limiter.decision import LimitState, LimitView, next_limit_move
from trimtab_controller.model import snapshot
from trimtab_controller.model.plan import Plan
from trimtab_controller.model.snapshot import Instance, Known, Published, QueueView, ServiceSnapshot
from trimtab_controller.model.state import PolicyState

SLOW_JOB_SECONDS = 10.0
SLOW_LIMITER_SECONDS = 5
"""The limiter's interval for slow jobs, which saves CPU time."""
WARM_UP_SECONDS = 60.0
"""An autoscaled fleet first fills its rate window, or the start of its load would look like a surge."""


class Controller:
    """Sets a fleet's limit at each tick, and every second if the policy allows it.

    Args:
        holds_limit: keep `perInstance` times the servers, and decide only the replicas.
    """

    def __init__(self, fleet: Fleet, *, holds_limit: bool = False) -> None:
        self.plans: list[Plan] = []
        self._fleet = fleet
        self._holds_limit = holds_limit
        self._policy = write_policy(replace(fleet.scene, is_adaptive=False) if holds_limit else fleet.scene)
        self._autoscaler = Autoscaler(fleet) if fleet.scene.max_replicas else None
        rng = Random(f"scrapes {fleet.scene.seed}")
        self._scrape_ages = defaultdict[Server, float](lambda: rng.uniform(0.0, SCRAPE_SECONDS))
        self._state = PolicyState()
        self._limiter_state = LimitState()
        self._limit_reason = ""

    def run(self) -> None:
        """Steer the fleet until its scene ends."""
        fleet = self._fleet
        has_limiter = may_be_set_each_second(self._policy)
        while self._autoscaler and fleet.timeline.now < WARM_UP_SECONDS:
            self._autoscaler.reconcile()
            fleet.run(TICK_SECONDS)
        while not fleet.is_done:
            service = self._tick()
            if has_limiter and isinstance(fleet.client, Workers):
                self._run_limiter(fleet.client, service)
            else:
                fleet.run(TICK_SECONDS)

    def _tick(self) -> ServiceSnapshot:
        fleet = self._fleet
        if self._autoscaler:
            self._autoscaler.reconcile()
        service = self._observe()
        plan, self._state = decide(self._policy, service, self._state)
        self.plans.append(plan)
        if self._holds_limit:
            fleet.client.limit = fleet.scene.per_instance * len(fleet.pool.ready)
        elif plan.publish is not None and plan.publish.limit is not None and not plan.publish.limit_carried:
            fleet.client.limit = plan.publish.limit
        if self._autoscaler and plan.hpa is not None:
            self._autoscaler.spec = plan.hpa.after
        return service

    def _run_limiter(self, workers: Workers, service: ServiceSnapshot) -> None:
        """Play the time until the next tick."""
        fleet = self._fleet
        inputs = limit_inputs(build_view(self._policy, service, PolicyState()))
        seconds = SLOW_LIMITER_SECONDS if fleet.scene.work_seconds >= SLOW_JOB_SECONDS else 1
        for _ in range(round(TICK_SECONDS / seconds)):
            queue = workers.queue.inspect(workers.limit)
            view = LimitView(workers.limit, queue)
            move, self._limiter_state = next_limit_move(self._policy, view, inputs, self._limiter_state, queue.at)
            if move is not None:
                workers.limit = move.after
                self._limit_reason = move.why
            fleet.run(seconds)

    def _observe(self) -> ServiceSnapshot:
        fleet = self._fleet
        service = ServiceSnapshot(
            self._policy.key,
            EPOCH + fleet.timeline.now,
            tuple(map(self._describe, fleet.pool.ready + fleet.pool.starting)),
            published=Known(Published(1, 1, fleet.client.limit, limit_reason=self._limit_reason)),
            queue=Known(self._read_queue()),
            scraped_every=SCRAPE_SECONDS,
            ready_pods=len(fleet.pool.ready),
        )
        if isinstance(fleet.client, Gateway):
            service = replace(service, admission=Known(fleet.client.report()))
        elif fleet.scene.client == "bullmq":
            service = self._add_bullmq(service, fleet.client)
        return self._autoscaler.complete(service) if self._autoscaler else service

    def _read_queue(self) -> QueueView:
        """Read Trimtab's own queue, which stays empty beside BullMQ or a gateway."""
        client = self._fleet.client
        if isinstance(client, Gateway) or self._fleet.scene.client == "bullmq":
            return QueueView(0, 0)
        queue = client.queue.inspect(client.limit)
        if queue.counters.at <= 0.0:
            return QueueView(queue.waiting, queue.in_flight, has_counters=False)
        counters = snapshot.QueueCounters.select(queue.counters)
        return QueueView(queue.waiting, queue.in_flight, has_counters=True, counters=counters)

    def _add_bullmq(self, service: ServiceSnapshot, workers: Workers) -> ServiceSnapshot:
        """Add BullMQ's jobs. The controller counts their attempts only for an adaptive limit."""
        queue = workers.queue.inspect(workers.limit)
        service = replace(service, queue=Known(QueueView(queue.waiting, queue.in_flight)))
        if not self._fleet.scene.is_adaptive or self._holds_limit:
            return service
        attempts = snapshot.Attempts(EPOCH, queue.counters.completions, queue.counters.failures)
        return replace(service, external_attempts=attempts)

    def _describe(self, server: Server) -> Instance:
        now = self._fleet.timeline.now
        is_ready = server.ready_at <= now
        return Instance(
            server.name,
            endpoint=f"http://{server.name}",
            signals=scrape(self._fleet.scene, server, now, self._scrape_ages[server]) if is_ready else {},
            ready=is_ready,
            uid=server.name,
            created_at=EPOCH + server.created_at,
            ready_at=EPOCH + server.ready_at if is_ready else None,
        )
