"""What the background thread and the background task do alike: what to ask Redis, and what to make of its answers. Pure."""

from __future__ import annotations

import logging
import math
import random
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from trimtab._redis_topology import Place, words
from trimtab.balancer.heartbeat import JITTER, LIFE_SECONDS, WRITE_SECONDS, Heartbeat
from trimtab.balancer.ranking_cache import Feed
from trimtab.balancer.selector import Core
from trimtab.contract import WANTED_SECONDS, Keys

log = logging.getLogger("trimtab.balancer")
READ_SCRIPT = "return {redis.call('GET', KEYS[1]), redis.call('TIME')}"
"""The ranking, and the server's clock to tell its age by; in one round trip, and in one hash slot."""
CALL_SECONDS = 1.0
"""Timeout of each call of a client that the balancer makes itself."""
SLICE_SECONDS = 0.2
"""How long to wait for a message at a time, so that `close()` is prompt."""
QUICK_SECONDS, IDLE_SECONDS, BUSY_SECONDS = 2.0, 1.5, 10.0
"""A client that picked and released nothing for the first beats only each second; for the last, it has nothing to share."""
SAY_SECONDS = WANTED_SECONDS / 4
"""Who waits for a server says so as often."""
RETRY_SECONDS = (0.2, 2.0)
"""The least and the most between two attempts to reach Redis."""


def place_of(redis: Any) -> Any:
    """A URL as its place; a wrong one is told of here, not in the background. A client of the caller's as it is.

    Raises:
        ValueError: it is no URL of a Redis.
    """
    if not isinstance(redis, str):
        return redis
    return Place(redis, socket_timeout=CALL_SECONDS, socket_connect_timeout=CALL_SECONDS, decode_responses=True)


class Session:
    """The state of one client's conversation with Redis."""

    def __init__(
        self, core: Core, feed: Feed, keys: Keys, *, share: bool, look_after: Callable[[], object] = lambda: None
    ) -> None:
        self.core = core
        self.feed = feed
        self.keys = keys
        self.share = share
        self.heartbeat = Heartbeat()
        self.error = ""
        """Why Redis could not be asked, one line without credentials; empty while all is well."""
        self._heard_at = core.clock()
        self._others = False
        self._seen: tuple[int, float] = (0, 0)
        self._written: tuple[int, float] = (0, 0)
        self._written_at = float("-inf")
        self._busy_at = core.clock()
        self._idle = False
        self._retries = 0
        self.turned_at = core.clock()
        """When the thread or the task that follows Redis last had a turn."""
        self._look_after = look_after
        self._missed = False
        self._say_at = 0.0
        core.on_refresh = self._refresh

    def read(self, reply: Any) -> None:
        """The reply of `READ_SCRIPT`, or of a plain GET with this machine's clock in the server's place."""
        document, clock = reply
        self.feed.offer(document, int(clock[0]) + int(clock[1]) / 1e6 if clock else time.time())
        self.error = ""
        self._retries = 0

    def beat(self) -> tuple[str, str, int, int]:
        """ARGV of the next heartbeat."""
        self._written, self._written_at = (self.core.picks, self.core.held), self.core.clock()
        core = self.core
        return self.heartbeat.arguments(
            core.in_flight(), core.recent_failures(), core.evidence(), core.failure_report()
        )

    def unchanged(self) -> bool:
        """Whether this beat need only read the sum, because this client's row is as it was written a moment ago."""
        young = self.core.clock() - self._written_at < WRITE_SECONDS
        return young and (self.core.picks, self.core.held) == self._written

    def beaten(self, reply: Any) -> None:
        """The reply of the heartbeat. Of one that is nonsense, which any client may cause, nothing is believed."""
        with suppress(ValueError):
            self._share(self.heartbeat.others(reply))

    def glanced(self, total: Any) -> bool:
        """The sum as it stands was read. False when there is none, and only a heartbeat makes it."""
        counts = self.heartbeat.glance(total)
        if counts is not None:
            self._share(counts)
        return counts is not None

    def _share(self, counts: dict[str, float]) -> None:
        # One's own reading is half a period old when it is used, and what it read was half a period old: others beat alike.
        self.core.share(counts, self.heartbeat.served, self._period_seconds(), self.heartbeat.failed)
        self._heard_at = self.core.clock()
        self._others = True

    def next_beat_seconds(self) -> float:
        """How long to wait until the next heartbeat: longest while the application does not ask this client for an endpoint."""
        now = self.core.clock()
        self.turned_at = now
        seen = (self.core.picks, self.core.held)
        if seen != self._seen:
            self._seen, self._busy_at = seen, now
        self._idle = now - self._busy_at >= QUICK_SECONDS or not self.core.picks
        period = max(IDLE_SECONDS if self._idle else 0.0, self._period_seconds())
        return period * random.uniform(1.0 - JITTER, 1.0 + JITTER)  # noqa: S311 - nothing to guess

    def stirs(self) -> bool:
        """Whether an idle client has something to do again: it beats at once, as what it knows of the others is old."""
        return self._idle and (self.core.picks, self.core.held) != self._seen

    def resting(self) -> bool:
        """Whether there is nothing to share: no request for a while, and none in flight. A command may cost money."""
        idle = not self.core.held and (self.core.picks, self.core.held) == self._seen
        return idle and self.core.clock() - self._busy_at >= BUSY_SECONDS

    def missed(self) -> None:
        """A request found no server, and did not wait."""
        self._missed = True

    def wanted(self) -> str | None:
        """What to write into `Keys.wanted` now, to live for `WANTED_SECONDS`; None when nobody waits, or it was said a moment ago."""
        now = self.core.clock()
        if now < self._say_at or not (self._missed or self.core.waiting):
            return None
        self._missed, self._say_at = False, now + SAY_SECONDS
        return f"{time.time():.0f}"

    def cannot_say(self, error: Exception) -> None:
        """Redis refuses it."""
        self._say_at = math.inf
        log.warning(
            "%s: nobody is told that requests wait for a server: %s; see docs/security.md", self.keys.policy, error
        )

    def _period_seconds(self) -> float:
        return self.heartbeat.period_seconds(len(self.core.names()))

    def failed(self, error: Exception) -> float:
        """Redis did not do as asked. Returns the seconds to wait before the next attempt."""
        self.turned_at = self.core.clock()
        if self._say_at < math.inf:
            self._say_at = 0.0  # it may have lost what was said
        self.error = f"{type(error).__name__}: {words(error)}"
        least, most = RETRY_SECONDS
        self._retries = min(self._retries + 1, 8)
        return min(most, least * 2.0 ** (self._retries - 1))

    def _refresh(self, now: float) -> None:
        """Let everything grow older, whether Redis answers or not: a client without timeouts may never come to say that it does not."""
        self._look_after()
        self.feed.advance(now)
        if self._others and now - self._heard_at > LIFE_SECONDS:
            self._others = False
            self.core.alone()
