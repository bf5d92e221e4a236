"""Notifications of ended requests for the threads that wait for them, over one pub/sub connection."""

import contextlib
import logging
import os
import threading
from collections.abc import Iterator
from functools import partial
from typing import Any

from trimtab._subscription import Message, Subscription
from trimtab.errors import QueueUnavailable
from trimtab.queue.transport import call_with_retry, routing_errors

log = logging.getLogger("trimtab.queue")

MIN_READ_SECONDS = 0.001
"""The listener's read after a message, when a caller's next request is likely. It doubles while nothing arrives."""
MAX_READ_SECONDS = 0.02
"""Longest read of the listener, and so the longest that a new waiter goes unheard. A shorter one costs CPU time."""
LINGER_SECONDS = 1.0
"""How long the listener and its connection outlive the last waiter."""


class Waiter:
    """One thread's wait for a message on a channel."""

    def __init__(self, channel: str) -> None:
        self.channel = channel
        self.notified = threading.Event()
        self.error: Exception | None = None


class ResultSubscriber:
    """The subscription that all waiting threads of a process share.

    Only its listener thread uses the connection, because neither redis-py's `PubSub` nor a TLS socket is thread-safe.
    """

    def __init__(self, client: Any, prefix: str, timeout_seconds: float) -> None:
        self._create_listener = partial(_Listener, client, timeout_seconds)
        self._prefix = prefix
        self._listeners: dict[int, _Listener] = {}
        """By process id: a forked child has neither the parent's thread, nor a lock that is known to be free."""

    @contextlib.contextmanager
    def waiter(self, request_id: str) -> Iterator[Waiter]:
        """Yield a waiter for a request's end, to pass to `wait`."""
        waiter = Waiter(self._prefix + request_id)
        try:
            yield waiter
        finally:
            self._listener().remove(waiter)

    def wait(self, waiter: Waiter, seconds: float) -> bool:
        """Wait up to `seconds`, and return whether the subscription began, was renewed or brought a message.

        Raises:
            QueueUnavailable: subscribing failed for `timeout_seconds`.
        """
        self._listener().add(waiter)
        is_notified = waiter.notified.wait(seconds)
        if is_notified:
            waiter.notified.clear()
        if waiter.error is not None:
            raise QueueUnavailable(str(waiter.error)) from waiter.error
        return is_notified

    def _listener(self) -> _Listener:
        """Return this process's listener."""
        pid = os.getpid()
        return self._listeners.get(pid) or self._listeners.setdefault(pid, self._create_listener())

    def close(self) -> None:
        """Let an idle listener end now."""
        self._listener().wake()


class _Listener:
    """The waiters of one process, and the thread that listens for them while there are any."""

    def __init__(self, client: Any, timeout_seconds: float) -> None:
        self._client = client
        self._timeout_seconds = timeout_seconds
        self._waiters: dict[str, set[Waiter]] = {}
        self._subscribed: frozenset[str] = frozenset()
        self._is_stale = False
        """Whether the channels with waiters may differ from `_subscribed`."""
        self._is_running = False
        self._read_seconds = MIN_READ_SECONDS
        self._changed = threading.Condition()

    def add(self, waiter: Waiter) -> None:
        """Register a waiter, unless it is registered. It is notified once its channel is subscribed."""
        with self._changed:
            if waiter.error is not None or waiter in self._waiters.get(waiter.channel, ()):
                return
            self._waiters.setdefault(waiter.channel, set()).add(waiter)
            if waiter.channel in self._subscribed:
                waiter.notified.set()
            self._is_stale = True
            self._changed.notify()
            if not self._is_running:
                threading.Thread(target=self._listen, name="trimtab-results", daemon=True).start()
                self._is_running = True

    def remove(self, waiter: Waiter) -> None:
        """Forget a waiter."""
        with self._changed:
            others = self._waiters.get(waiter.channel, set())
            others.discard(waiter)
            if not others:
                self._waiters.pop(waiter.channel, None)
                self._is_stale = True

    def wake(self) -> None:
        """End the thread's wait for new waiters."""
        with self._changed:
            self._changed.notify()

    def _listen(self) -> None:
        """Keep the subscription in step with the waiters, and notify them, until none is left. Runs in a thread."""
        with contextlib.closing(Subscription(self._client, (), log)) as subscription:
            while self._await_waiters():
                try:
                    message = call_with_retry(lambda _: self._receive(subscription), self._timeout_seconds)
                except Exception as error:  # noqa: BLE001 - the waiters raise it
                    self._fail_waiters(error)
                else:
                    self._read_seconds = min(2 * self._read_seconds, MAX_READ_SECONDS)
                    if message is not None:
                        self._read_seconds = MIN_READ_SECONDS
                        self._notify(message)

    def _await_waiters(self) -> bool:
        """Wait a while for a waiter if there is nothing to do. Return False if none came, and the thread must end."""
        with self._changed:
            if not self._waiters and not self._subscribed:
                self._changed.wait(LINGER_SECONDS)
                self._is_running = bool(self._waiters)
            return self._is_running

    def _receive(self, subscription: Subscription) -> Message | None:
        """Update the subscription's channels, and read one message if anyone is waiting."""
        with self._changed:
            is_stale = self._is_stale
            self._is_stale = False
            if is_stale:
                self._subscribed = frozenset(self._waiters)
        with routing_errors(self._client):
            if is_stale:
                subscription.set_channels(self._subscribed)
            return subscription.receive(self._read_seconds) if self._subscribed else None

    def _notify(self, message: Message) -> None:
        """Wake the waiters of a message's channel."""
        channel = message["channel"]
        channel = channel.decode() if isinstance(channel, bytes) else channel
        with self._changed:
            if message["type"] in ("message", "subscribe"):  # after a reconnect, a message may have been missed
                for waiter in self._waiters.get(channel, ()):
                    waiter.notified.set()

    def _fail_waiters(self, error: Exception) -> None:
        """Make all waiters raise an error."""
        with self._changed:
            for waiters in self._waiters.values():
                for waiter in waiters:
                    waiter.error = error
                    waiter.notified.set()
            self._waiters = {}
            self._is_stale = True
