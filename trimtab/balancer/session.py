"""What the background thread and the background task do alike: what to ask Redis, and what to make of its answers. Pure."""

from __future__ import annotations

import logging
import math
import random
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from trimtab._redis_topology import RedisTopology, describe_error
from trimtab.balancer.heartbeat import JITTER, REWRITE_SECONDS, ROW_TTL_SECONDS, Heartbeat
from trimtab.balancer.ranking_cache import RankingCache
from trimtab.balancer.selector import Selector
from trimtab.contract import WANTED_SECONDS, Keys

log = logging.getLogger("trimtab.balancer")
READ_SCRIPT = "return {redis.call('GET', KEYS[1]), redis.call('TIME')}"
"""The ranking, and the server's clock to tell its age by; in one round trip, and in one hash slot."""
CALL_SECONDS = 1.0
"""Timeout of each call of a client that the balancer makes itself."""
MAX_BLOCK_SECONDS = 0.2
"""How long to wait for a message at a time, so that `close()` is prompt."""
IDLE_AFTER_SECONDS, IDLE_HEARTBEAT_SECONDS, SUSPEND_AFTER_SECONDS = 2.0, 1.5, 10.0
"""A client that picked and released nothing for the first beats only each second; for the last, it has nothing to share."""
WAKE_REQUEST_SECONDS = WANTED_SECONDS / 4
"""Who waits for a server says so as often."""
RETRY_SECONDS = (0.2, 2.0)
"""The least and the most between two attempts to reach Redis."""


def resolve_redis(redis: Any) -> Any:
    """A URL as its place; a wrong one is told of here, not in the background. A client of the caller's as it is.

    Raises:
        ValueError: it is no URL of a Redis.
    """
    if not isinstance(redis, str):
        return redis
    return RedisTopology(redis, socket_timeout=CALL_SECONDS, socket_connect_timeout=CALL_SECONDS, decode_responses=True)


class Session:
    """The state of one client's conversation with Redis."""

    def __init__(
        self,
        core: Selector,
        feed: RankingCache,
        keys: Keys,
        *,
        share: bool,
        check_liveness: Callable[[], object] = lambda: None,
    ) -> None:
        self.core = core
        self.feed = feed
        self.keys = keys
        self.share = share
        self.heartbeat = Heartbeat()
        self.error = ""
        """Why Redis could not be asked, one line without credentials; empty while all is well."""
        self._heard_at = core.clock()
        self._has_peer_load = False
        self._last_activity: tuple[int, float] = (0, 0)
        self._written_activity: tuple[int, float] = (0, 0)
        self._written_at = float("-inf")
        self._busy_at = core.clock()
        self._idle = False
        self._retries = 0
        self.last_active_at = core.clock()
        """When the thread or the task that follows Redis last had a turn."""
        self._check_liveness = check_liveness
        self._wake_requested = False
        self._next_wake_request_at = 0.0
        core.on_refresh = self._refresh

    def on_ranking_reply(self, reply: Any) -> None:
        """The reply of `READ_SCRIPT`, or of a plain GET with this machine's clock in the server's place."""
        document, clock = reply
        self.feed.offer(document, int(clock[0]) + int(clock[1]) / 1e6 if clock else time.time())
        self.error = ""
        self._retries = 0

    def heartbeat_arguments(self) -> tuple[str, str, int, int]:
        """ARGV of the next heartbeat."""
        self._written_activity, self._written_at = (self.core.picks, self.core.held), self.core.clock()
        core = self.core
        return self.heartbeat.arguments(
            core.in_flight(), core.recent_failures(), core.evidence(), core.failure_report()
        )

    def is_row_current(self) -> bool:
        """Whether this beat need only read the sum, because this client's row is as it was written a moment ago."""
        is_recent = self.core.clock() - self._written_at < REWRITE_SECONDS
        return is_recent and (self.core.picks, self.core.held) == self._written_activity

    def on_heartbeat_reply(self, reply: Any) -> None:
        """The reply of the heartbeat. Of one that is nonsense, which any client may cause, nothing is believed."""
        with suppress(ValueError):
            self._apply_peer_load(self.heartbeat.parse_reply(reply))

    def on_total_reply(self, total: Any) -> bool:
        """The sum as it stands was read. False when there is none, and only a heartbeat makes it."""
        counts = self.heartbeat.parse_total(total)
        if counts is not None:
            self._apply_peer_load(counts)
        return counts is not None

    def _apply_peer_load(self, counts: dict[str, float]) -> None:
        # One's own reading is half a period old when it is used, and what it read was half a period old: others beat alike.
        self.core.set_peer_load(counts, self.heartbeat.served, self._period_seconds(), self.heartbeat.failed)
        self._heard_at = self.core.clock()
        self._has_peer_load = True

    def next_beat_seconds(self) -> float:
        """How long to wait until the next heartbeat: longest while the application does not ask this client for an endpoint."""
        now = self.core.clock()
        self.last_active_at = now
        activity = (self.core.picks, self.core.held)
        if activity != self._last_activity:
            self._last_activity, self._busy_at = activity, now
        self._idle = now - self._busy_at >= IDLE_AFTER_SECONDS or not self.core.picks
        period = max(IDLE_HEARTBEAT_SECONDS if self._idle else 0.0, self._period_seconds())
        return period * random.uniform(1.0 - JITTER, 1.0 + JITTER)  # noqa: S311 - nothing to guess

    def needs_heartbeat(self) -> bool:
        """Whether an idle client has something to do again: it beats at once, as what it knows of the others is old."""
        return self._idle and (self.core.picks, self.core.held) != self._last_activity

    def is_suspended(self) -> bool:
        """Whether there is nothing to share: no request for a while, and none in flight. A command may cost money."""
        idle = not self.core.held and (self.core.picks, self.core.held) == self._last_activity
        return idle and self.core.clock() - self._busy_at >= SUSPEND_AFTER_SECONDS

    def request_wake(self) -> None:
        """A request found no server, and did not wait."""
        self._wake_requested = True

    def next_wake_request(self) -> str | None:
        """What to write into `Keys.wanted` now, to live for `WANTED_SECONDS`; None when nobody waits, or it was said a moment ago."""
        now = self.core.clock()
        if now < self._next_wake_request_at or not (self._wake_requested or self.core.waiting):
            return None
        self._wake_requested, self._next_wake_request_at = False, now + WAKE_REQUEST_SECONDS
        return f"{time.time():.0f}"

    def disable_wake_requests(self, error: Exception) -> None:
        """Redis refuses it."""
        self._next_wake_request_at = math.inf
        log.warning(
            "%s: nobody is told that requests wait for a server: %s; see docs/security.md", self.keys.policy, error
        )

    def _period_seconds(self) -> float:
        return self.heartbeat.period_seconds(len(self.core.names()))

    def on_error(self, error: Exception) -> float:
        """Redis did not do as asked. Returns the seconds to wait before the next attempt."""
        self.last_active_at = self.core.clock()
        if self._next_wake_request_at < math.inf:
            self._next_wake_request_at = 0.0  # it may have lost what was said
        self.error = f"{type(error).__name__}: {describe_error(error)}"
        min_seconds, max_seconds = RETRY_SECONDS
        self._retries = min(self._retries + 1, 8)
        return min(max_seconds, min_seconds * 2.0 ** (self._retries - 1))

    def _refresh(self, now: float) -> None:
        """Let everything grow older, whether Redis answers or not: a client without timeouts may never come to say that it does not."""
        self._check_liveness()
        self.feed.advance(now)
        if self._has_peer_load and now - self._heard_at > ROW_TTL_SECONDS:
            self._has_peer_load = False
            self.core.clear_peer_load()
