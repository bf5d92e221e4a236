"""What may stand in front of a scene's servers: a Service, a gateway without slots, or the Python queue."""

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from dataclasses import replace
from itertools import count
from math import inf
from typing import Any

from lab.models.servers.server import Request, Server
from lab.simulations.limit.request_queue import QueueModel
from lab.simulations.limit.servers import Request as Job
from lab.simulations.limit.timeline import Timeline
from lab.simulations.scaling.init_policy import TrimtabFromInit
from lab.simulations.scaling.scene import Scene, SceneService
from lab.simulations.scaling.service import COLD_START_SECONDS, Observation, Replica
from trimtab_controller.decide.concurrency.context import LimitInputs
from trimtab_controller.decide.concurrency.controller import limit_inputs, may_be_set_each_second
from trimtab_controller.decide.view import build_view
from trimtab_controller.limiter.decision import LimitState, LimitView, next_limit_move
from trimtab_controller.model.plan import Plan
from trimtab_controller.model.snapshot import Known, Published, QueueCounters, QueueView, ServiceSnapshot
from trimtab_controller.model.state import PolicyState
from trimtab_controller.model.traffic import EndpointTraffic, Traffic, TrafficTotals

EVENT_TOLERANCE_SECONDS = 1e-9
"""Advancing a server this far past a predicted event absorbs rounding errors."""


class RandomService(SceneService):
    """Sends each request to a random replica, as a Kubernetes Service does."""

    def _choose_replica(self, at: float) -> Replica:  # noqa: ARG002 - the time is irrelevant
        return self._rng.choice(self.ready)


class _TrackingService(SceneService, ABC):
    """Sends each request to the replica with the fewest, and learns when it ends."""

    def resize(self, replicas: int, at: float, warm_seconds: float = COLD_START_SECONDS) -> None:
        """Scale to this many replicas, and follow their requests."""
        super().resize(replicas, at, warm_seconds)
        for pod in self.pods:
            pod.server.on_finish = self._finish

    @abstractmethod
    def _finish(self, request: Request) -> None:
        """Record a request that its server has answered."""

    def _busy_servers(self) -> list[Server]:
        return [pod.server for pod in (*self.ready, *self.terminated) if pod.server.in_flight]

    def _choose_replica(self, at: float) -> Replica:
        for pod in self.ready:
            if pod.server.next_event_at <= at:
                pod.server.advance_to(at)
        return min(self.ready, key=lambda pod: (pod.server.in_flight, self._rng.random()))


class GatewayService(_TrackingService):
    """A gateway that knows no slots, so that it holds no request back, and only counts them."""

    def __init__(self, scene: Scene) -> None:
        super().__init__(scene.profile, scene.seed, scene.scrapes)
        self._completions = self._late = 0
        self._completed_seconds = self._longest_seconds = 0.0

    def _finish(self, request: Request) -> None:
        seconds = request.finished_at - request.at
        self._completions += 1
        self._late += seconds > self._profile.latency_slo_seconds
        self._completed_seconds += seconds
        self._longest_seconds = max(self._longest_seconds, seconds)

    def report(self, at: float) -> Traffic:
        """Return the gateway's report. A request whose client has given up counts as failed."""
        for server in self._busy_servers():
            server.advance_to(at)
        servers = self._busy_servers()
        running = [request for server in servers for _, _, request in server.batch]
        running += [request for server in servers for request in server.queue]
        failures = self._requests - self._completions - len(running)
        busy_seconds = self._completed_seconds + sum(at - request.at for request in running)
        if failures:
            busy_seconds += failures * self._profile.queue_timeout_seconds
        totals = TrafficTotals(
            arrivals=self._requests,
            completions=self._completions,
            failures=failures,
            busy_seconds=busy_seconds,
            completed_seconds=self._completed_seconds,
            late=self._late,
        )
        endpoints = {f"http://{pod.name}": EndpointTraffic(pod.server.in_flight) for pod in self.ready}
        return Traffic(totals, running=len(running), longest_seconds=self._longest_seconds, endpoints=endpoints)


class TrimtabWithGateway(TrimtabFromInit):
    """The controller, which reads the gateway's reports as well as the servers' metrics."""

    def __init__(self, scene: Scene, gateway: GatewayService) -> None:
        super().__init__(scene, routing={})
        self._gateway = gateway

    def _snapshot(self, observation: Observation) -> ServiceSnapshot:
        return replace(super()._snapshot(observation), traffic=Known(self._gateway.report(observation.at)))


class QueueService(_TrackingService):
    """The Python queue, whose workers run up to `limit` requests at once.

    Args:
        handlers: how many requests the workers can run together.
    """

    def __init__(self, scene: Scene, handlers: float = inf) -> None:
        super().__init__(scene.profile, scene.seed, scene.scrapes)
        self.limit: int | None = None
        self.handlers = handlers
        self.each_second: Callable[[], None] | None = None
        self._timeline = Timeline()
        self.queue = QueueModel(self._timeline, lambda: None)
        self._waiting: deque[Request] = deque()
        self._jobs: dict[int, Job] = {}
        self._job_ids = count()

    def send(self, request: Request) -> None:
        """Count a request, and add it to the queue."""
        self._run_until(request.at)
        self._requests += 1
        self._waiting.append(request)
        self.queue.enqueue(Job(next(self._job_ids), request.at, 0.0))
        self._start_waiting()

    def scrape(self, until: float) -> None:
        """Let the workers and the limiter catch up, and take the scrapes that are due."""
        self._run_until(until)
        if self.each_second is not None:
            self.each_second()
        self._start_waiting()
        super().scrape(until)

    def slo_violations(self, at: float) -> int:
        """Count the SLO violations, including the requests that are overdue in the queue."""
        overdue = sum(at - request.at > self._profile.latency_slo_seconds for request in self._waiting)
        return super().slo_violations(at) + overdue

    def _run_until(self, end: float) -> None:
        """Finish requests in the order of their times, and give each free slot to the next one at once."""
        while servers := self._busy_servers():
            server = min(servers, key=Server.predict_next_event)
            event_at = server.predict_next_event() + EVENT_TOLERANCE_SECONDS
            if event_at > end:
                break
            self._timeline.now = max(event_at, self._timeline.now)
            server.advance_to(event_at)
            self._start_waiting()
        self._timeline.now = end

    def _start_waiting(self) -> None:
        now = self._timeline.now
        limit = min(self.handlers, inf if self.limit is None else self.limit)
        while self._waiting and self.queue.in_flight < limit:
            request = self._waiting.popleft()
            request.queued_seconds = now - request.at
            request.at = now
            self._jobs[id(request)] = self.queue.take()
            server = self._choose_replica(now).server
            server.advance_to(now)
            server.submit(request)

    def _finish(self, request: Request) -> None:
        self.queue.complete(self._jobs.pop(id(request)))


class TrimtabWithQueue(TrimtabFromInit):
    """The controller with a `concurrency` section, and its per-second limiter if that is adaptive."""

    def __init__(self, scene: Scene, workers: QueueService, concurrency: dict[str, Any]) -> None:
        super().__init__(scene, concurrency=concurrency)
        self._workers = workers
        self._limit_inputs: LimitInputs | None = None
        self._limiter_state = LimitState()
        if may_be_set_each_second(self._policy):
            workers.each_second = self._run_limiter

    def _snapshot(self, observation: Observation) -> ServiceSnapshot:
        limit = self._workers.limit
        queue = self._workers.queue.inspect(limit or 0)
        counters = QueueCounters.select(queue.counters)
        service = replace(
            super()._snapshot(observation),
            queue=Known(QueueView(queue.waiting, queue.in_flight, has_counters=limit is not None, counters=counters)),
            published=Known(Published(1, 1, limit)),
        )
        if self._workers.each_second is not None:
            self._limit_inputs = limit_inputs(build_view(self._policy, service, PolicyState()))
        return service

    def apply(self, plan: Plan, state: PolicyState) -> None:
        """Carry out a plan, including its limit."""
        super().apply(plan, state)
        if plan.publish is not None and plan.publish.limit is not None and not plan.publish.limit_carried:
            self._workers.limit = plan.publish.limit

    def _run_limiter(self) -> None:
        limit = self._workers.limit
        if limit is None or self._limit_inputs is None:
            return
        queue = self._workers.queue.inspect(limit)
        view = LimitView(limit, queue)
        move, self._limiter_state = next_limit_move(
            self._policy, view, self._limit_inputs, self._limiter_state, queue.at
        )
        if move is not None:
            self._workers.limit = move.after
