"""The Redis protocol logic that both balancers share: what to send, and how to apply the replies. It does no I/O."""

import logging
import math
import random
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

from trimtab._outage_log import OutageLog
from trimtab._project import DOCS
from trimtab._redis_topology import RedisTopology, describe_error
from trimtab.balancer.heartbeat import JITTER, REWRITE_SECONDS, ROW_TTL_SECONDS, Heartbeat
from trimtab.balancer.prefix_log import PrefixLog
from trimtab.balancer.ranking_cache import RankingCache
from trimtab.balancer.selector import Selector
from trimtab.contract import WANTED_SECONDS, Keys

log = logging.getLogger("trimtab.balancer")
READ_SCRIPT = "return {redis.call('GET', KEYS[1]), redis.call('TIME')}"
"""Reads the ranking and the server's time, from which its age follows, in one round trip."""
CALL_SECONDS = 1.0
"""Timeout of each Redis call, for clients that the balancer creates itself."""
MAX_BLOCK_SECONDS = 0.2
"""The longest wait for a message. A shorter one makes `close()` faster and costs more wake-ups."""
IDLE_AFTER_SECONDS = 2.0
"""Time without a pick or release after which heartbeats slow down."""
IDLE_HEARTBEAT_SECONDS = 1.5
"""Heartbeat interval of an idle client. It must stay well below the row's TTL."""
LONE_HEARTBEAT_SECONDS = 0.25
"""Heartbeat interval of the only client that routes by prompt. A second client wakes it by announcing its first pick.

A shorter one gives that pick fresher counts, and costs CPU time for rows that nobody reads.
"""
SUSPEND_AFTER_SECONDS = 10.0
"""Time without requests after which heartbeats stop, because hosted Redis may charge per command."""
WAKE_REQUEST_SECONDS = WANTED_SECONDS / 4
"""Interval at which a waiting client repeats its wake request, well within the request's TTL."""
RETRY_SECONDS = (0.2, 2.0)
"""The shortest and longest backoff between attempts to reach Redis."""


def resolve_redis(redis: Any) -> Any:
    """Parse a Redis URL into a `RedisTopology`, or return a caller's client unchanged.

    Raises:
        ValueError: the URL is invalid.
    """
    if not isinstance(redis, str):
        return redis
    return RedisTopology(redis, socket_timeout=CALL_SECONDS, socket_connect_timeout=CALL_SECONDS, decode_responses=True)


class Session:
    """One client's state for reading the ranking, sending heartbeats and requesting scale-ups through Redis."""

    def __init__(
        self,
        selector: Selector,
        ranking_cache: RankingCache,
        keys: Keys,
        *,
        share: bool,
        check_liveness: Callable[[], object] = lambda: None,
    ) -> None:
        self.selector = selector
        self.ranking_cache = ranking_cache
        self.keys = keys
        self.share = share
        self.heartbeat = Heartbeat()
        self.prefix_log = PrefixLog(selector, keys, self.heartbeat.client)
        self.error = ""
        """The current Redis error, in one line without credentials; empty if there is none."""
        self.outage_log = OutageLog(log)
        self._heard_at = selector.clock()
        self._has_peer_load = False
        self._peer_work: Mapping[str, float] = {}
        self._last_activity: tuple[int, float] = (0, 0)
        self._written_activity: tuple[int, float] = (0, 0)
        self._written_at = float("-inf")
        self._busy_at = selector.clock()
        self._idle = False
        self._has_active_peers = self._was_woken = False
        self._may_use_prefix_channel = True
        self._beat_at = -math.inf
        self._retries = 0
        self.last_active_at = selector.clock()
        """When the background thread or task last ran."""
        self._check_liveness = check_liveness
        self._wake_requested = False
        self._next_wake_request_at = 0.0
        self.on_activity: Callable[[], None] | None = None
        """Called on picks, a few times a second, and on wake requests. If it is set, an idle client polls less."""
        selector.on_refresh = self._refresh

    def on_ranking_reply(self, reply: Any) -> None:
        """Pass a (document, server time) reply to the ranking cache, and clear the error state.

        If the reply has no server time, the local clock is used.
        """
        document, clock = reply
        self.ranking_cache.offer(document, int(clock[0]) + int(clock[1]) / 1e6 if clock else time.time())
        self.outage_log.succeeded("%s: Redis is available again", self.keys.policy, now=self.selector.clock())
        self.error = ""
        self._retries = 0

    def heartbeat_arguments(self) -> tuple[str, str, int, int]:
        """Build the next heartbeat's ARGV from the selector's counts, and note that they have been written."""
        self._written_activity = (self.selector.picks, self.selector.held)
        self._written_at = self.selector.clock()
        selector = self.selector
        return self.heartbeat.arguments(
            selector.in_flight(),
            selector.recent_failures(),
            selector.evidence(),
            selector.failure_report(),
            selector.work_in_flight() if selector.prefixes.enabled else None,
        )

    def channels(self) -> tuple[str, ...]:
        """Return the channels to subscribe to. They change when cache-aware routing is turned on or off."""
        shares_prefixes = self.share and self.selector.prefixes.enabled and self._may_use_prefix_channel
        return (self.keys.changed, self.keys.prefixes_changed) if shares_prefixes else (self.keys.changed,)

    def drop_prefix_channel(self) -> bool:
        """Stop subscribing to the prefix log's channel, which Redis may have denied. Return whether it was in use."""
        was_used = self.keys.prefixes_changed in self.channels()
        self._may_use_prefix_channel = self._may_use_prefix_channel and not was_used
        return was_used

    def wait_seconds(self, due_at: float) -> float:
        """Return how long to wait for a message, given the time at which the next call is due."""
        if self.prefix_log.is_behind and self.is_prefix_exchange_due():
            return 0.0
        longest_seconds = min(self.seconds_until_allowed(), MAX_BLOCK_SECONDS) if self._was_woken else MAX_BLOCK_SECONDS
        if self.on_activity is not None and not self._wake_requested and self.is_suspended():
            longest_seconds = IDLE_HEARTBEAT_SECONDS
        return max(0.0, min(longest_seconds, due_at - self.selector.clock()))

    def on_message(self, message: Mapping[str, Any]) -> bool:
        """Handle a pub/sub message, and return whether the ranking must be read."""
        prefix_channel = self.keys.prefixes_changed
        if message["channel"] not in (prefix_channel, prefix_channel.encode()):
            return True  # also for a confirmation, which may follow a reconnect
        if message["type"] != "message":
            self.prefix_log.has_news = True
        elif not self.prefix_log.is_own_announcement(message["data"]):
            self.expect_peer_records()
        return False

    def expect_peer_records(self) -> None:
        """Note that another client is routing prompts, so that this one follows the log and the load closely."""
        self.prefix_log.has_news = self._has_active_peers = self._was_woken = True
        self._busy_at = self.selector.clock()

    def is_prefix_exchange_due(self) -> bool:
        """Return whether to exchange prefix records with the other clients now."""
        return self.share and self.prefix_log.is_due(is_active=not self.is_suspended())

    def is_row_current(self) -> bool:
        """Return whether this client's row in Redis is recent and unchanged, so a heartbeat only needs to read."""
        is_recent = self.selector.clock() - self._written_at < REWRITE_SECONDS
        return is_recent and (self.selector.picks, self.selector.held) == self._written_activity

    def on_heartbeat_reply(self, reply: Any) -> None:
        """Apply the other clients' load from a heartbeat reply. Ignore a malformed reply, which any client can
        cause.
        """
        with suppress(ValueError):
            self._apply_peer_load(self.heartbeat.parse_reply(reply))

    def on_total_reply(self, total: Any) -> bool:
        """Apply the other clients' load from the stored total. Return False if it is unusable and needs a heartbeat."""
        counts = self.heartbeat.parse_total(total)
        if counts is not None:
            self._apply_peer_load(counts)
        return counts is not None

    def _apply_peer_load(self, counts: dict[str, float]) -> None:
        """Pass the other clients' counts to the selector, and note when they arrived."""
        # The mean age is one period: half since the others wrote the counts, and half until they are used here.
        heartbeat = self.heartbeat
        self.selector.set_peer_load(counts, heartbeat.served, self._period_seconds(), heartbeat.failed, heartbeat.work)
        if heartbeat.work != self._peer_work and self.selector.prefixes.enabled:
            self.expect_peer_records()
        self._peer_work = heartbeat.work
        self._heard_at = self.selector.clock()
        self._has_peer_load = True

    def next_beat_seconds(self) -> float:
        """Return the jittered delay until the next heartbeat, which is longer while the client is idle."""
        now = self.selector.clock()
        self.last_active_at = now
        activity = (self.selector.picks, self.selector.held)
        if activity != self._last_activity:
            self._last_activity = activity
            self._busy_at = now
        self._was_woken = False
        self._beat_at = now
        self._idle = now - self._busy_at >= IDLE_AFTER_SECONDS or not (self.selector.picks or self._has_active_peers)
        period = max(IDLE_HEARTBEAT_SECONDS if self._idle else 0.0, self._period_seconds())
        return period * random.uniform(1.0 - JITTER, 1.0 + JITTER)  # noqa: S311 - not security-sensitive

    def needs_heartbeat(self) -> bool:
        """Return whether to send a heartbeat early: an idle client has become active, or a peer has news."""
        if self._was_woken and not self.seconds_until_allowed():
            return True
        return self._idle and (self.selector.picks, self.selector.held) != self._last_activity

    def seconds_until_allowed(self) -> float:
        """Return how long the heartbeat budget delays an early heartbeat."""
        spacing_seconds = self.heartbeat.spacing_seconds(len(self.selector.names()))
        return max(0.0, self._beat_at + spacing_seconds - self.selector.clock())

    def is_suspended(self) -> bool:
        """Return whether heartbeats are suspended, because nothing has been in flight for a while."""
        is_in_use = self.selector.held or self._peer_work
        idle = not is_in_use and (self.selector.picks, self.selector.held) == self._last_activity
        return idle and self.selector.clock() - self._busy_at >= SUSPEND_AFTER_SECONDS

    def request_wake(self) -> None:
        """Note that a request found no server, so that a scale-up is requested soon."""
        self._wake_requested = True
        self.report_activity()

    def report_activity(self) -> None:
        """Tell a background task that may be waiting long that there is something to send."""
        if self.on_activity is not None:
            self.on_activity()

    def next_wake_request(self) -> str | None:
        """Return the timestamp to write to `Keys.wanted`, or None if nobody waits or it was written recently."""
        now = self.selector.clock()
        if now < self._next_wake_request_at or not (self._wake_requested or self.selector.waiting):
            return None
        self._wake_requested = False
        self._next_wake_request_at = now + WAKE_REQUEST_SECONDS
        return f"{time.time():.0f}"

    def disable_wake_requests(self, error: Exception) -> None:
        """Stop sending wake requests and log a warning, because Redis denies the write."""
        self._next_wake_request_at = math.inf
        log.warning(
            "%s: cannot request a scale-up for waiting requests: %s; see %s/security.md", self.keys.policy, error, DOCS
        )

    def _period_seconds(self) -> float:
        """Return the heartbeat interval for the current number of clients and endpoints."""
        if self.heartbeat.clients == 1 and self.keys.prefixes_changed in self.channels():
            return LONE_HEARTBEAT_SECONDS
        return self.heartbeat.period_seconds(len(self.selector.names()))

    def on_error(self, error: Exception) -> float:
        """Record a Redis error, and return the exponential backoff in seconds before the next attempt."""
        self.last_active_at = self.selector.clock()
        if self._next_wake_request_at < math.inf:
            self._next_wake_request_at = 0.0  # Redis may have lost the wake request
        self.error = f"{type(error).__name__}: {describe_error(error)}"
        self.outage_log.failed(
            "%s: cannot use Redis, trying again: %s", self.keys.policy, self.error, now=self.last_active_at
        )
        min_seconds, max_seconds = RETRY_SECONDS
        self._retries = min(self._retries + 1, 8)
        return min(max_seconds, min_seconds * 2.0 ** (self._retries - 1))

    def _refresh(self, now: float) -> None:
        """Age the ranking and expire stale peer load. Picks call this, so it works even while a Redis call hangs."""
        self._check_liveness()
        self.report_activity()
        self.ranking_cache.advance(now)
        if self._has_peer_load and now - self._heard_at > ROW_TTL_SECONDS:
            self._has_peer_load = False
            self.selector.clear_peer_load()
