"""Models of the gateway's admission control in front of simulated servers.

Requests wait in arrival order, and clients do not retry. LLM servers are judged by the gateway's own code for room and
for overload. Other servers share a concurrency limit.
"""

from abc import ABC, abstractmethod
from collections import Counter, deque
from dataclasses import replace
from math import inf
from types import SimpleNamespace
from typing import cast

from support.scenes.observed_server import ObservedServer

from lab.models.servers.profile import ServerProfile
from lab.models.servers.server import Request, Server
from lab.simulations.scaling.service import Service
from trimtab.contract import Admission
from trimtab_controller.model.snapshot import AdmissionCounters
from trimtab_gateway.admission import room
from trimtab_gateway.admission.refusal import WAIT_SHARE, StandingQueue
from trimtab_gateway.admission.waiter import Gate, Limits, Waiter
from trimtab_gateway.pool.poll_schedule import BUSY_SECONDS

SLOT_WAIT_SHARE = 0.5
"""A request may wait for a slot of the concurrency limit for this share of its SLO."""


class AdmittingService(Service, ABC):
    """A service behind admission control. Its servers measure latency from a request's admission."""

    def __init__(self, profile: ServerProfile, scrape_seconds: float, seed: int) -> None:
        super().__init__(profile, scrape_seconds, seed)
        self._slo_seconds = min(profile.ttft_slo_seconds, profile.latency_slo_seconds)
        self._waiting: deque[Request] = deque()
        self._totals: Counter[str] = Counter()
        self._at = 0.0

    def send(self, request: Request) -> None:
        """Queue a request, and admit it at once if the fleet has room."""
        self._run_until(request.at)
        self._totals["arrived"] += 1
        self._waiting.append(request)
        self._admit(request.at)

    def scrape(self, until: float) -> None:
        """Take the scrapes that are due, after admitting the requests whose turn has come."""
        self._run_until(until)
        for pod in self.ready:  # admissions may have moved a server past its scrape
            if pod.scraped_at <= until:
                pod.scraped_at = max(pod.scraped_at, pod.server.at)
        super().scrape(until)

    def counters(self) -> AdmissionCounters:
        """Return what the gateways would have written to Redis."""
        in_flight = sum(pod.server.in_flight for pod in self.ready)
        return AdmissionCounters(since=0.0, waiting=len(self._waiting), in_flight=in_flight, **self._totals)

    def slo_violations(self, at: float) -> int:
        """Count the servers' SLO violations, and the requests that the gateway refused or made late."""
        return super().slo_violations(at) + self._totals["refused"] + self._totals["late"]

    def _run_until(self, until: float) -> None:
        """Admit or refuse waiting requests at each of the servers' events up to this time."""
        while self._waiting:
            next_event_at = min((pod.server.predict_next_event() for pod in self.ready), default=inf)
            at = max(next_event_at, self._at) + 1e-6
            if at >= until:
                break
            self._admit(at)
        self._refuse_expired(until)

    def _admit(self, at: float) -> None:
        """Send waiting requests to the least loaded servers while the fleet has room."""
        self._at = at
        self._refuse_expired(at)
        for pod in self.ready:
            pod.server.advance_to(at)
        while self._waiting and (server := self._free_server()):
            request = self._waiting.popleft()
            self._submit(server, replace(request, at=at), request.at)
            self._totals["admitted"] += 1

    def _submit(self, server: Server, request: Request, arrived_at: float) -> None:  # noqa: ARG002 - for subclasses
        """Send an admitted request, which reached the gateway at `arrived_at`, to its server."""
        server.submit(request)

    def _refuse_arrivals_before(self, at: float) -> None:
        """Refuse the waiting requests that arrived before this time."""
        while self._waiting and self._waiting[0].at < at:
            self._waiting.popleft()
            self._totals["refused"] += 1

    @abstractmethod
    def _refuse_expired(self, at: float) -> None:
        """Refuse the requests that have waited for too long."""

    @abstractmethod
    def _free_server(self) -> Server | None:
        """Return the least loaded server that may take a request now, or None."""


class LimitedService(AdmittingService):
    """A service with a concurrency limit of `per_instance` for each ready replica. It reports no late requests."""

    def __init__(self, profile: ServerProfile, scrape_seconds: float, seed: int, per_instance: int) -> None:
        super().__init__(profile, scrape_seconds, seed)
        self._per_instance = per_instance

    def _refuse_expired(self, at: float) -> None:
        self._refuse_arrivals_before(at - SLOT_WAIT_SHARE * self._slo_seconds)

    def _free_server(self) -> Server | None:
        servers = [pod.server for pod in self.ready]
        if sum(server.in_flight for server in servers) >= self._per_instance * len(servers):
            return None
        return min(servers, key=lambda server: server.in_flight)


class LlmService(AdmittingService):
    """An LLM service with one tenant, whose gateway reads the servers twice a second."""

    def __init__(self, profile: ServerProfile, scrape_seconds: float, seed: int) -> None:
        super().__init__(profile, scrape_seconds, seed)
        self._rules = Admission(profile.ttft_slo_seconds, inter_token_seconds=profile.itl_slo_seconds)
        prefill_seconds = profile.input_tokens * profile.prefill_seconds_per_token
        self._wait_seconds = WAIT_SHARE * (self._slo_seconds - prefill_seconds)
        self._standing_queue = StandingQueue()
        self._observed: dict[Server, ObservedServer] = {}
        self._next_reading_at = 0.0

    def update_ready(self, at: float) -> None:
        """Refresh the ready pods, and start to observe the new ones."""
        super().update_ready(at)
        servers = (pod.server for pod in self.ready)
        self._observed = {each: self._observed.get(each) or ObservedServer(each, self._count_late) for each in servers}

    def _count_late(self) -> None:
        self._totals["late"] += 1

    def _run_until(self, until: float) -> None:
        while (at := self._next_reading_at) < until:
            super()._run_until(at)
            for observed in self._observed.values():
                observed.read(at)
            self._admit(at)
            self._next_reading_at += BUSY_SECONDS
        super()._run_until(until)

    def _admit(self, at: float) -> None:
        super()._admit(at)
        waiters = []
        if self._waiting:  # the oldest request decides whether the queue stands
            since = self._waiting[0].at
            waiters.append(SimpleNamespace(gate=Gate.BATCH_SLOTS, arrived_at=since, slack_seconds=self._wait_seconds))
        self._standing_queue.update(cast("list[Waiter]", waiters), at)

    def _submit(self, server: Server, request: Request, arrived_at: float) -> None:
        self._observed[server].submit(request, arrived_at)

    def _refuse_expired(self, at: float) -> None:
        if self._standing_queue.is_overloaded:
            self._refuse_arrivals_before(at - self._wait_seconds)

    def _free_server(self) -> Server | None:
        limits = room.OVERLOAD if self._standing_queue.is_overloaded else room.NORMAL
        by_load = sorted(self._observed, key=lambda server: server.in_flight)
        return next((server for server in by_load if self._has_room(server, limits)), None)

    def _has_room(self, server: Server, limits: Limits) -> bool:
        return room.find_shortage(self._observed[server].state, limits, self._rules, self._at) is None
