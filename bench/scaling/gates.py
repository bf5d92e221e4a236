"""A model of the gates that a low-priority request must pass: the gateway's `prefill_time` and `batch_slots`.

It has the gateway's rules and constants, but knows each prompt's prefill time, which the gateway has to estimate.
"""

from __future__ import annotations

from collections import deque
from math import inf
from typing import NamedTuple

from lab.sim.profile import ServerProfile
from lab.sim.server import Request

MAX_PREFILL_SHARE = 0.6
BOOKING_SLACK_SECONDS = 0.05
INITIAL_REQUESTS = 16.0
GROWTH = 1.1
BACKOFF = 0.75
HOLD_SECONDS = 300.0
PATIENCE_SHARE = 0.3


class _Permit(NamedTuple):
    """A request whose first token has not been timed yet, and the requests that it met on its server."""

    request: Request
    met_requests: int
    late_at: float


class EngineGates:
    """One server's booked prefill time, and its learned limit of requests in flight."""

    def __init__(self, profile: ServerProfile) -> None:
        self._profile = profile
        self._booked_until = -inf
        self._max_requests = INITIAL_REQUESTS
        self._lowered_at = -inf
        self._permits: deque[_Permit] = deque()

    def is_open(self, in_flight: int, now: float) -> bool:
        """Return whether the server may get a low-priority request."""
        while self._permits and self._permits[0].request.first_token_at:
            self._record_first_token(self._permits.popleft())
        return in_flight < self._max_requests and self._booked_until <= now + BOOKING_SLACK_SECONDS

    def record_admission(self, request: Request, met_requests: int) -> None:
        """Book the server for a request of any priority."""
        prefill_seconds = request.input_tokens * self._profile.prefill_seconds_per_token
        free_at = max(self._booked_until, request.at)
        self._booked_until = free_at + prefill_seconds / MAX_PREFILL_SHARE
        backlog_seconds = MAX_PREFILL_SHARE * (free_at - request.at)
        margin_seconds = PATIENCE_SHARE * self._profile.ttft_slo_seconds
        late_at = request.at + backlog_seconds + 2.0 * prefill_seconds + margin_seconds
        self._permits.append(_Permit(request, met_requests, late_at))

    def _record_first_token(self, permit: _Permit) -> None:
        """Lower the limit after a late first token, and raise it after a timely one."""
        at = permit.request.first_token_at
        if at > permit.late_at:
            self._max_requests = max(min(self._max_requests, BACKOFF * permit.met_requests), 1.0)
            self._lowered_at = at
        elif at - self._lowered_at > HOLD_SECONDS:
            self._max_requests = max(self._max_requests, GROWTH * permit.met_requests + 1)
