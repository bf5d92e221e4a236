"""A simple model of the gateway's admission control in front of simulated servers.

Requests wait in arrival order, and are refused when their time is up. An LLM server takes a request while it has none
without a first token. Other servers share a concurrency limit. Clients do not retry, and no request is
reported as late, so the controller sees less of an overload than behind the real gateway.
"""

from __future__ import annotations

from collections import Counter, deque
from dataclasses import replace
from math import inf

from bench.scaling.service import Service
from lab.sim.profile import ServerProfile
from lab.sim.server import Request, Server
from trimtab_controller.model.snapshot import AdmissionCounters

MAX_WAIT_SLO_SHARE = 0.5
"""A request may wait for this share of its SLO."""


class AdmittingService(Service):
    """A service behind admission control. Its servers measure latency from a request's admission.

    Args:
        per_instance: the concurrency limit per ready replica; None for an LLM's rule.
    """

    def __init__(self, profile: ServerProfile, scrape_seconds: float, seed: int, per_instance: int | None) -> None:
        super().__init__(profile, scrape_seconds, seed)
        self._per_instance = per_instance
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
        """Count the servers' SLO violations and the refused requests."""
        return super().slo_violations(at) + self._totals["refused"]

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

    def _submit(self, server: Server, request: Request, arrived_at: float) -> None:  # noqa: ARG002 - for subclasses
        """Send an admitted request, which reached the gateway at `arrived_at`, to its server."""
        server.submit(request)
        self._totals["admitted"] += 1

    def _refuse_expired(self, at: float) -> None:
        """Refuse the requests that have waited for too long."""
        while self._waiting and at - self._waiting[0].at > MAX_WAIT_SLO_SHARE * self._slo_seconds:
            self._waiting.popleft()
            self._totals["refused"] += 1

    def _free_server(self) -> Server | None:
        """Return the least loaded server that may take a request now, or None."""
        servers = [pod.server for pod in self.ready]
        if self._per_instance is None:
            servers = [server for server in servers if server.in_flight == server.batch_size]
        elif sum(server.in_flight for server in servers) >= self._per_instance * len(servers):
            return None
        return min(servers, key=lambda server: server.in_flight, default=None)
