"""Redis subscriptions that detect a dead connection and replace it.

A proxy can keep a TCP connection open while it forwards nothing, which a client that only reads never notices. So an
idle subscription repeats its SUBSCRIBE as a health check. Unlike PING, that needs no further ACL permission and has
the same reply in RESP2 and RESP3.
"""

import logging
import math
import time
from collections.abc import Callable, Collection, Sequence
from typing import Any

from trimtab._outage_log import OutageLog

PROBE_AFTER_SECONDS = 10.0
"""Silence before a health check. A shorter time detects a dead connection sooner, but costs more idle commands."""
CONFIRM_SECONDS = 2.0
"""Time for Redis to confirm a SUBSCRIBE. A shorter time replaces more connections that are merely slow."""
FINAL_READ_SECONDS = 0.1
"""Length of one more read after that deadline, in case this process was too busy to see the confirmation."""

type Message = dict[str, Any]


class Watchdog:
    """Decides when a subscription needs a health check, and when its connection is dead. Does no I/O."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._probe_at = clock() + PROBE_AFTER_SECONDS
        self._confirm_by = math.inf
        self._overdue = False
        self._probing = False

    def expect_confirmation(self, *, probe: bool = False) -> None:
        """Record that a SUBSCRIBE was sent, for a new channel or as a health check."""
        self._probing = probe
        self._confirm_by = min(self._confirm_by, self._clock() + CONFIRM_SECONDS)

    def record_reply(self, *, confirmation: bool) -> None:
        """Record that Redis sent something. Other replies may predate the SUBSCRIBE, so they do not confirm it."""
        self._probe_at = self._clock() + PROBE_AFTER_SECONDS
        if confirmation:
            self._confirm_by = math.inf
            self._overdue = False
            self._probing = False

    def is_probe_reply(self, message: Message | None) -> bool:
        """Return whether a message that is not recorded yet only answers a health check."""
        return self._probing and message is not None and message["type"] == "subscribe"

    def record_read(self, message: Message | None) -> bool:
        """Record the result of a read, and return whether the connection still counts as alive."""
        if message is not None:
            self.record_reply(confirmation=message["type"] == "subscribe")
            return True
        if self._overdue:
            return False
        self._overdue = self._clock() >= self._confirm_by
        return True

    def is_probe_due(self) -> bool:
        """Return whether to send a health check now."""
        return self._confirm_by == math.inf and self._clock() >= self._probe_at

    def read_timeout(self, longest_seconds: float) -> float:
        """Return how long the next read may block."""
        if self._overdue:
            return FINAL_READ_SECONDS
        due_at = self._probe_at if self._confirm_by == math.inf else self._confirm_by
        return max(0.0, min(longest_seconds, due_at - self._clock()))


def log_dead_connection(outage_log: OutageLog, channel: str, now: float | None = None) -> None:
    """Warn that a subscription's connection is being replaced."""
    message = "Redis did not confirm the subscription to %s within %g s; reconnecting"
    outage_log.failed(message, channel, CONFIRM_SECONDS, now=now)


def log_reply(outage_log: OutageLog, channel: str, now: float | None = None) -> None:
    """Report that a subscription works, if its connection was dead."""
    outage_log.succeeded("the subscription to %s works again", channel, now=now)


class Subscription:
    """A subscription to channels. Replies to health checks are not passed on."""

    def __init__(
        self, client: Any, channels: Sequence[str], log: logging.Logger, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._client = client
        self._channels = tuple(channels)
        self._outage_log = OutageLog(log)
        self._clock = clock
        self._pubsub: Any = None
        self._watchdog = Watchdog(clock)

    def set_channels(self, channels: Collection[str]) -> None:
        """Subscribe to exactly these channels from now on. `receive` needs at least one."""
        before = set(self._channels)
        self._channels = tuple(channels)
        if self._pubsub is None:
            return
        try:
            if added := set(channels) - before:
                self._pubsub.subscribe(*added)
                self._watchdog.expect_confirmation()
            if removed := before.difference(channels):
                self._pubsub.unsubscribe(*removed)
        except Exception:
            self.close()
            raise

    def receive(self, timeout_seconds: float) -> Message | None:
        """Return the next message or confirmation, or None after the timeout or on finding the connection dead.

        The first call subscribes, as does the call after a dead connection or an error.
        """
        end = time.monotonic() + timeout_seconds
        try:
            while True:
                self._subscribe_if_due()
                timeout = self._watchdog.read_timeout(end - time.monotonic())
                message: Message | None = self._pubsub.get_message(timeout=timeout)
                is_probe_reply = self._watchdog.is_probe_reply(message)
                if not self._watchdog.record_read(message):
                    log_dead_connection(self._outage_log, self._channels[0], self._clock())
                    self.close()
                    return None
                if message is not None and self._outage_log.is_open:
                    log_reply(self._outage_log, self._channels[0], self._clock())
                if is_probe_reply:
                    message = None
                if message is not None or time.monotonic() >= end:
                    return message
        except Exception:
            self.close()
            raise

    def _subscribe_if_due(self) -> None:
        """Subscribe if there is no connection, or repeat the SUBSCRIBE if a health check is due."""
        if self._pubsub is None:
            self._pubsub = self._client.pubsub()
            self._watchdog = Watchdog(self._clock)
            self._pubsub.subscribe(*self._channels)
            self._watchdog.expect_confirmation()
        elif self._watchdog.is_probe_due():
            self._pubsub.subscribe(self._channels[0])
            self._watchdog.expect_confirmation(probe=True)

    def close(self) -> None:
        """Close the connection."""
        pubsub = self._pubsub
        self._pubsub = None
        if pubsub is not None:
            pubsub.close()


class AsyncSubscription:
    """The asyncio counterpart of `Subscription`."""

    def __init__(self, client: Any, channels: Sequence[str], log: logging.Logger, clock: Callable[[], float]) -> None:
        self._client = client
        self._channels = tuple(channels)
        self._outage_log = OutageLog(log)
        self._clock = clock
        self._pubsub: Any = None
        self._watchdog = Watchdog(clock)

    async def receive(self, timeout_seconds: float) -> Message | None:
        """Return the next message or confirmation, or None, possibly before the timeout. Close it after an error."""
        await self._subscribe_if_due()
        message: Message | None = await self._pubsub.get_message(timeout=self._watchdog.read_timeout(timeout_seconds))
        is_probe_reply = self._watchdog.is_probe_reply(message)
        if not self._watchdog.record_read(message):
            log_dead_connection(self._outage_log, self._channels[0], self._clock())
            await self.aclose()
        elif message is not None and self._outage_log.is_open:
            log_reply(self._outage_log, self._channels[0], self._clock())
        return None if is_probe_reply else message

    async def _subscribe_if_due(self) -> None:
        """Subscribe if there is no connection, or repeat the SUBSCRIBE if a health check is due."""
        if self._pubsub is None:
            self._pubsub = self._client.pubsub()
            self._watchdog = Watchdog(self._clock)
            await self._pubsub.subscribe(*self._channels)
            self._watchdog.expect_confirmation()
        elif self._watchdog.is_probe_due():
            await self._pubsub.subscribe(self._channels[0])
            self._watchdog.expect_confirmation(probe=True)

    async def aclose(self) -> None:
        """Close the connection."""
        if self._pubsub is not None:
            await self._pubsub.aclose()
            self._pubsub = None
