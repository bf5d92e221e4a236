"""Hear Celery's workers. No key shows their running tasks, but each publishes their number every two seconds."""

import json
from base64 import b64decode
from collections import Counter
from collections.abc import Mapping, Sequence
from math import inf
from threading import Lock
from typing import Any

import redis as redis_py

from trimtab_controller.clients.redis import translate_redis_error
from trimtab_controller.model.worker_reports import Heartbeat
from trimtab_controller.observe.backlog.redis.broker import Broker, as_text, is_refusal, open_connection

MAX_MESSAGES = 20_000
"""The most heartbeats in one reading. More covers larger brokers, but delays the tick."""
VALID_SECONDS = 5.0
"""How long a heartbeat counts after the reading that received it. Longer misses a worker that a task has blocked."""


class HeartbeatListener:
    """A subscription to the heartbeats of all workers of one broker, which all its policies share.

    Args:
        channels: that of the heartbeats, and then those that only add to it. A worker with one slot may start a long
            task before its first heartbeat, so its announcement counts as one.
    """

    def __init__(self, broker: Broker, channels: Sequence[str]) -> None:
        self._broker = broker
        self._channels = channels
        self._connection: Any = None
        self._subscribed: set[str] = set()
        self._reports: dict[str, Heartbeat] = {}
        self._read_at = -inf
        self._lock = Lock()
        """Policies that name one broker differently are read in different threads."""
        self._refusals: dict[str, str] = {}
        """By channel."""

    @property
    def refusal(self) -> str:
        """Why Redis refused a channel at the last reading; empty if it did not."""
        return next(iter(self._refusals.values()), "")

    def read(self, at: float) -> Mapping[str, Heartbeat] | None:
        """Return each worker's recent heartbeat: none after a failure, and None if Redis refuses their channel.

        Only the first call for a tick's time `at` receives messages, so that every policy gets the same result.
        """
        with self._lock:
            if at != self._read_at:
                self._read_at = at
                self._update(at)
            return None if self._channels[0] in self._refusals else self._reports

    def close(self) -> None:
        """End the subscription, and forget the reports."""
        if self._connection is not None:
            self._connection.disconnect()
        self._connection = None
        self._subscribed = set()
        self._reports = {}

    def _update(self, at: float) -> None:
        self._reports = {name: beat for name, beat in self._reports.items() if at - beat.heard_at < VALID_SECONDS}
        self._refusals = {}
        try:
            for channel in self._channels:
                if channel not in self._subscribed:
                    self._subscribe(channel, at)
            self._receive(at)
        except redis_py.RedisError, OSError:
            self.close()

    def _subscribe(self, channel: str, at: float) -> None:
        """Subscribe to one channel, because an ACL may refuse only some, and wait for the answer."""
        if self._connection is None:
            self._connection = open_connection(self._broker.pool_of(self._channels[0]))
        self._connection.send_command("SUBSCRIBE", channel)
        try:
            while self._receive_one(at) != "subscribe":  # the other channels' messages come first
                pass
        except redis_py.ResponseError as error:
            if not is_refusal(error):
                raise
            self._refusals[channel] = translate_redis_error(error).message
        else:
            self._subscribed.add(channel)

    def _receive(self, at: float) -> None:
        """Take the messages that have arrived. If there are too many, the latest are unknown."""
        for _ in range(MAX_MESSAGES):
            if not self._connection.can_read(0):
                return
            self._receive_one(at)
        self.close()

    def _receive_one(self, at: float) -> str:
        """Take one reply within the connection's timeout, record it if it is a heartbeat, and return its kind."""
        kind, *_, message = self._connection.read_response(push_request=True)
        if heartbeat := _parse(message, at):
            worker, report = heartbeat
            self._reports[worker] = report
        return as_text(kind)


class SharedListeners:
    """One listener for each broker and set of channels, for as long as a policy uses it."""

    def __init__(self) -> None:
        self._listeners: dict[tuple[redis_py.Redis, tuple[str, ...]], HeartbeatListener] = {}
        self._users = Counter[HeartbeatListener]()
        self._lock = Lock()

    def acquire(self, broker: Broker, channels: tuple[str, ...]) -> HeartbeatListener:
        """Return the listener for these channels. It connects at its first reading."""
        with self._lock:
            listener = self._listeners.setdefault((broker.client, channels), HeartbeatListener(broker, channels))
            self._users[listener] += 1
            return listener

    def release(self, listener: HeartbeatListener) -> None:
        """Give a listener back, and close it if that was its last user."""
        with self._lock:
            self._users[listener] -= 1
            if not self._users[listener]:
                del self._users[listener]
                self._listeners = {key: other for key, other in self._listeners.items() if other is not listener}
                listener.close()


def _parse(message: Any, at: float) -> tuple[str, Heartbeat] | None:
    """Return a heartbeat's worker and report, or None for any other message."""
    try:
        event = json.loads(b64decode(json.loads(message)["body"]))
    except ValueError, TypeError, KeyError:
        return None
    match event:
        case {"hostname": str(worker), "active": int(running)} if running >= 0:
            started = event.get("processed")
            return worker, Heartbeat(running, started if isinstance(started, int) else 0, at)
    return None
