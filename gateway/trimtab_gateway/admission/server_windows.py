"""The windows of a service's servers: which part of one a request takes, and for how long."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from math import inf
from weakref import WeakKeyDictionary

from trimtab.contract import Admission
from trimtab_gateway.admission.permits import HIDDEN_SUFFIX, PREFILL_PERMIT_SECONDS, Claim, Permit
from trimtab_gateway.admission.timing import (
    Need,
    WaitPlanner,
    first_token_slo_seconds,
    itl_slo_seconds,
    longest_wait_seconds,
)
from trimtab_gateway.admission.waiter import Waiter
from trimtab_gateway.admission.window import PERMIT_BYTES, Window
from trimtab_gateway.pool.pool import Engine

SERVER_SLO_SHARE = 0.5
"""A prompt whose first token is expected to take this part of the SLO takes a whole permit, however short it is.

On a server whose batch is full, even short prompts wait for each other.
"""
PATIENCE_SHARE = 0.3
"""The part of the SLO by which a first token may be overdue. The requests behind it need the rest to go elsewhere."""


class ServerWindows:
    """One window for each server. Every method takes a request whose server has been chosen."""

    def __init__(self, planner: WaitPlanner) -> None:
        self._planner = planner
        self._windows: WeakKeyDictionary[Engine, Window] = WeakKeyDictionary()

    def share_for(self, waiter: Waiter, rules: Admission, now: float) -> float:
        """Return the part of its server's window that a request takes."""
        expected_seconds = self._planner.expected_seconds(Need.PREFILL, waiter.uncached_bytes)
        slo_share = expected_seconds / first_token_slo_seconds(rules)
        permits = max(waiter.uncached_bytes / PERMIT_BYTES, min(slo_share / SERVER_SLO_SHARE, 1.0))
        return self._window_of(waiter).share_for(permits, now)

    def permit_for(
        self, waiter: Waiter, claim: Claim, rules: Admission, taken: Mapping[str, float], now: float
    ) -> Permit:
        """Build the permit for a granted claim, given the shares of the windows that were `taken` before it."""
        permit = Permit(claim.resource, claim.weight, now, expires_at=now + PREFILL_PERMIT_SECONDS)
        permit.follows_hidden = bool(taken.get(permit.endpoint + HIDDEN_SUFFIX))
        permit.was_alone = not (taken.get(permit.endpoint) or permit.follows_hidden)
        slo_seconds = min(first_token_slo_seconds(rules), longest_wait_seconds(rules, Need.PREFILL))
        margin_seconds = PATIENCE_SHARE * slo_seconds
        if waiter.need is Need.HIDDEN_PREFILL or waiter.request.may_withhold_output:
            prefill_seconds = self._window_of(waiter).prefill_seconds(waiter.uncached_bytes / PERMIT_BYTES)
            permit.is_hidden = True
            permit.expires_at = min(permit.expires_at, now + prefill_seconds + margin_seconds)
        else:
            expected_seconds = self._planner.expected_seconds(Need.PREFILL, waiter.uncached_bytes)
            permit.overdue_at = now + 2 * expected_seconds + margin_seconds
        return permit

    def record_first_token(
        self,
        waiter: Waiter,
        permit: Permit,
        rules: Admission,
        now: float,
        *,
        has_waiters: bool,
        freed_permits: Iterable[Permit],
    ) -> None:
        """Let the window of a request's server learn from the time to its first token.

        Args:
            freed_permits: the hidden permits whose prefills this token has shown to be over.
        """
        unstreamed = (each for each in freed_permits if each.resource.endswith(HIDDEN_SUFFIX))
        hidden_permits = sum(min(each.uncached_bytes / PERMIT_BYTES, 1.0) for each in unstreamed)
        self._window_of(waiter).record_first_token(
            permit.granted_at,
            now,
            waiter.uncached_bytes / PERMIT_BYTES,
            itl_slo_seconds(rules),
            was_alone=permit.was_alone,
            has_waiters=has_waiters,
            hidden_permits=hidden_permits,
            # Behind hidden prefills, even the fastest first token may have queued, so it is no yardstick.
            longest_seconds=first_token_slo_seconds(rules) if permit.follows_hidden else inf,
        )

    def _window_of(self, waiter: Waiter) -> Window:
        """Return the window of a request's server."""
        assert waiter.server is not None  # noqa: S101 - it is set before any claim
        window = self._windows.get(waiter.server)
        if window is None:
            window = self._windows[waiter.server] = Window()
        return window
