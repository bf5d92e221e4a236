"""A model of the gates that a low-priority request must pass, for one gateway with streamed traffic of one tenant.

It runs the gateway's `Interference` and its gates except for `working_set`, connected as in `Gatekeeper`.
It knows each prompt's prefill time, which the gateway has to estimate. It sees tokens only when it is polled, and
learns from a late first token when that arrives, whereas the gateway already does when it is overdue.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from heapq import heappop, heappush
from types import SimpleNamespace
from typing import NamedTuple, cast

from trimtab_gateway.admission.gates import long_prefill, prefill_time
from trimtab_gateway.admission.gates.batch_slots import BatchSlots
from trimtab_gateway.admission.gates.decode_capacity import DecodeCapacity
from trimtab_gateway.admission.interference import Interference, Progress
from trimtab_gateway.admission.server_windows import PATIENCE_SHARE
from trimtab_gateway.admission.timing import DecayingRatio

from bench.scaling.service import Replica
from lab.sim.profile import ServerProfile
from lab.sim.server import Request, Server
from trimtab.contract import Admission
from trimtab_gateway.admission.permits import Claim, book
from trimtab_gateway.admission.tenants import ACTIVE_SECONDS
from trimtab_gateway.envoy.token_counts import REPORTED_EVENTS
from trimtab_gateway.pool.pool import Engine, Pool

BYTES_PER_TOKEN = 4


def prompt_bytes(request: Request) -> int:
    """Return the size of a request's prompt as text."""
    return round(BYTES_PER_TOKEN * request.input_tokens)


class _SimulatedEngine:
    """The part of the gateway's view of a server that the gates read."""

    def __init__(self, pod: Replica) -> None:
        self.name = pod.name
        self.stats = SimpleNamespace(fleet_requests=lambda: pod.server.in_flight)


class _KnownPrefillTime(prefill_time.PrefillTime):
    """A prefill time that needs no estimate."""

    def __init__(self, profile: ServerProfile) -> None:
        super().__init__()
        self._seconds_per_byte = profile.prefill_seconds_per_token / BYTES_PER_TOKEN

    @property
    def is_known(self) -> bool:
        return True

    def seconds_for(self, engine: Engine, uncached_bytes: int) -> float:  # noqa: ARG002 - an override
        return self._seconds_per_byte * uncached_bytes


class _Permit(NamedTuple):
    """A request whose first token has not been timed yet, and the requests that it met on its server."""

    request: Request
    met_requests: int
    late_at: float


@dataclass(order=True, slots=True)
class _Stream:
    """A timed response. Its next report cannot be due before `poll_at`."""

    poll_at: float
    server: Server = field(compare=False)
    request: Request = field(compare=False)
    progress: Progress = field(compare=False)
    batch_size: int = field(compare=False)


class FleetGates:
    """The gates of one service, which has low-priority requests waiting from `job_at` on."""

    def __init__(self, profile: ServerProfile, job_at: float) -> None:
        self._profile = profile
        self._job_at = job_at
        self._rules = Admission(profile.ttft_slo_seconds, inter_token_seconds=profile.itl_slo_seconds)
        self._engines: dict[Server, Engine] = {}
        self._pool = SimpleNamespace(engines=[], state=SimpleNamespace(client_count=1))
        self._interference = Interference(cast("Pool", self._pool))
        self._prefill_time = _KnownPrefillTime(profile)
        self._batch_slots = BatchSlots()
        self._decode_capacity = DecodeCapacity()
        self._booked_until: dict[str, float] = {}
        self._permits: dict[Engine, deque[_Permit]] = {}
        self._streams: list[_Stream] = []
        self._interactive_text_share = DecayingRatio(ACTIVE_SECONDS)

    def set_replicas(self, ready: Sequence[Replica]) -> None:
        """Start to track the new replicas, and forget those that have left."""
        known = self._engines
        self._engines = {pod.server: known.get(pod.server) or cast("Engine", _SimulatedEngine(pod)) for pod in ready}
        self._pool.engines = list(self._engines.values())
        self._permits = {engine: self._permits.get(engine, deque()) for engine in self._pool.engines}

    def poll(self, now: float) -> None:
        """Learn from the tokens since the last call. The servers must have advanced to `now`."""
        while self._streams and self._streams[0].poll_at <= now:
            self._poll_stream(heappop(self._streams), now)
        for engine, permits in self._permits.items():
            while permits and permits[0].request.first_token_at:
                self._record_first_token(engine, permits.popleft())

    def open_servers(self, now: float) -> list[Server]:
        """Return the servers that have a permit, a batch slot and prefill time for a low-priority request."""
        with_slots = self._batch_slots.keep(self._pool.engines, {}, now, is_shared=True)
        spare = prefill_time.keep(self._decode_capacity.keep(with_slots, {}, now), self._booked_until, now)
        servers = (server for server, engine in self._engines.items() if engine in spare)
        return [server for server in servers if server.in_flight == server.batch_size]

    def choose_server(self, servers: Sequence[Server], request: Request) -> Server | None:
        """Return the least loaded of the open servers that is not reserved against a prompt of this length."""
        allowed = long_prefill.keep(
            [self._engines[server] for server in servers],
            self._pool.engines,
            lambda engine: self._cost_seconds(engine, request),
            self._booked_until,
            request.at,
            slo_seconds=self._profile.ttft_slo_seconds,
        )
        candidates = (server for server in servers if self._engines[server] in allowed)
        return min(candidates, key=lambda server: server.in_flight, default=None)

    def record_admission(self, server: Server, request: Request, *, is_low_priority: bool) -> None:
        """Book a server for a request that is about to be sent to it, and time the response if it is sampled."""
        engine = self._engines[server]
        now = request.at
        size_bytes = prompt_bytes(request)
        backlog_seconds = prefill_time.booked_seconds(engine, self._booked_until, now)
        margin_seconds = PATIENCE_SHARE * self._profile.ttft_slo_seconds
        late_at = now + backlog_seconds + 2.0 * self._prefill_time.seconds_for(engine, size_bytes) + margin_seconds
        self._permits[engine].append(_Permit(request, server.in_flight, late_at))

        booking_seconds = self._cost_seconds(engine, request) / prefill_time.MAX_PREFILL_SHARE
        book(self._booked_until, Claim(engine.name, weight=0.0, rank=now, booking_seconds=booking_seconds), now)

        interactive_bytes = 0 if is_low_priority else size_bytes
        self._interactive_text_share.add(interactive_bytes, size_bytes, now)
        is_bulk = is_low_priority or self._interactive_text_share.value > 0.5
        if progress := self._interference.record_admission(size_bytes, now, is_streaming=True, is_bulk=is_bulk):
            heappush(self._streams, _Stream(now, server, request, progress, server.in_flight + 1))

    def _cost_seconds(self, engine: Engine, request: Request) -> float:
        """Return for how long a prompt would delay the responses on an engine."""
        return self._prefill_time.cost_seconds(engine, prompt_bytes(request), self._interference, request.at)

    def _poll_stream(self, stream: _Stream, now: float) -> None:
        """Report a stream's tokens if Envoy would have, and schedule the next poll."""
        engine = self._engines.get(stream.server)
        if engine is None or stream.request.finished_at:
            return
        tokens = stream.server.tokens_of(stream.request, now)
        if any(stream.progress.tokens < due <= tokens for due in REPORTED_EVENTS):
            self._record_tokens(engine, stream, tokens, now)
        if next_due := next((due for due in REPORTED_EVENTS if due > tokens), None):
            stream.poll_at = now + (next_due - tokens) * self._profile.step_seconds[1]
            heappush(self._streams, stream)

    def _record_tokens(self, engine: Engine, stream: _Stream, tokens: int, now: float) -> None:
        """Learn the delay and the decode capacity from a stream's tokens since its last report."""
        last = stream.progress
        stream.progress = self._interference.record_stream(engine, last, tokens, self._rules, now)
        if last.tokens:
            target_seconds = (tokens - last.tokens) * self._interference.target_token_seconds(self._rules)
            batch_size = min(stream.batch_size, stream.server.in_flight)
            self._decode_capacity.record(engine, batch_size, now - last.at, target_seconds, now)

    def _record_first_token(self, engine: Engine, permit: _Permit) -> None:
        """Lower the batch limit after a late first token. Raise it after a timely one, unless responses are slow."""
        at = permit.request.first_token_at
        is_late = at > permit.late_at
        may_grow = at < self._job_at or self._interference.delay_share(at) < prefill_time.MAX_PREFILL_SHARE
        if is_late or may_grow:
            self._batch_slots.record_first_token(engine, permit.met_requests, at, is_late=is_late)
