"""What Redis tells the workers of a process: there is work, the limit has changed, a request was cancelled.

One thread waits for work, for all threads and coroutines that have none. So an idle process sends the same few commands, however
many wait in it:

    BRPOP   every BLOCK_SECONDS; whoever is woken asks for work
    EXISTS  after each of them: is there anything in the queue?
    next    if so, every few seconds by one of them, for what comes without a word: a lease, a delay or a deadline ends
    poke    when the limit has changed, at most every POKE_SECONDS

A second thread subscribes to limit changes and cancellations, and repeats its SUBSCRIBE as a health check when idle.
"""

from __future__ import annotations

import contextlib
import logging
import math
import threading
from collections.abc import Callable
from typing import Any

from redis import Redis, RedisCluster
from redis import exceptions as redis_errors

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab._subscription import Subscription
from trimtab.queue.protocol import Protocol, script
from trimtab.queue.transport import CALL_SECONDS, Link, connect

log = logging.getLogger("trimtab.queue")

BLOCK_SECONDS = 3.0
IDLE_POLL_SECONDS = 4.0
"""So long one sleeper asks for all of them. Above BLOCK_SECONDS: an empty queue is seen before anybody asks it."""
POKE_SECONDS = 2.0
ALONE_PAUSE_SECONDS = 0.05
"""How long to wait before asking again whether a job that runs alone has been settled."""
RECONNECT_SECONDS = 0.5

WakeCallback = Callable[[], object]


def warn_if_not_durable(client: Any) -> None:
    """Say once what this Redis does with requests when it is full or restarts. Silent where INFO is not allowed."""
    try:
        memory, disk = client.info("memory"), client.info("persistence")
    except Exception:  # noqa: BLE001 - who needs to know what is wrong with Redis learns it from his own calls
        return
    risks = []
    if (policy := memory.get("maxmemory_policy", "noeviction")) != "noeviction":
        risks.append(f"evicts keys when it is full (maxmemory-policy is {policy}; set it to noeviction)")
    if disk.get("aof_enabled") == 0:
        risks.append("loses what came after its last snapshot when it restarts (set appendonly to yes)")
    if risks:
        log.warning("requests can be lost: this Redis %s", " and ".join(risks))


class WorkNotifier:
    """For one queue in one process.

    Args:
        cancelled: gets the id of each request that is called off while it is in hand somewhere; None when some may have been missed.
        alone: whether nothing may be taken now. Then a wake-up is for other processes.
        clock: decides when to poll for work. The two threads block on sockets, so their own waits are in real time.
    """

    def __init__(
        self,
        protocol: Protocol,
        redis: str | Redis | RedisCluster,
        cancelled: Callable[[str | None], None],
        alone: Callable[[], bool],
        clock: Clock = SYSTEM_CLOCK,
    ) -> None:
        self._protocol = protocol
        self._redis = redis
        self._on_cancelled = cancelled
        self._alone = alone
        self._clock = clock
        self._poll_at = 0.0
        """When to poll for work even without a wake-up, by `Clock.monotonic`."""
        self._polled_on_timer = False
        self._empty = False
        self._waiters: dict[WakeCallback, None] = {}
        self._changed = threading.Condition()
        self._wait_thread: threading.Thread | None = None
        self._listen_thread: threading.Thread | None = None
        self._stop = threading.Event()

    @property
    def is_known_empty(self) -> bool:
        """Whether there is nothing to take, as far as this process knows: `sleep` at once."""
        return self._empty and self._clock.monotonic() < self._poll_at

    def record_empty(self, seconds: float) -> None:
        """The script `next` brought nothing, and for so long it will not, unless somebody is woken."""
        self._empty, self._polled_on_timer = True, False
        self._poll_at = self._clock.monotonic() + seconds

    def record_activity(self, will_return: bool) -> None:
        """Something was taken or settled. `will_return`: it will come back, and nobody will be woken for it."""
        self._empty = False
        if (
            will_return or self._polled_on_timer
        ):  # what was taken because its time had come may not have been the only one
            self._poll_at, self._polled_on_timer = 0.0, False

    def register_waiter(self, wake: WakeCallback) -> float:
        """`wake` will be called when there may be something to take. Returns after how many seconds to get up without it."""
        with self._changed:
            self._waiters[wake] = None
            self._changed.notify()
            if self._wait_thread is None:
                self._wait_thread = threading.Thread(target=self._wait, name="trimtab-wake", daemon=True)
                self._wait_thread.start()
        return max(0.0, self._poll_at - self._clock.monotonic())

    def unregister_waiter(self, wake: WakeCallback) -> bool:
        """After each `sleep`, however it ended. Returns whether to ask for work now."""
        with self._changed:
            if wake not in self._waiters:
                return True
            del self._waiters[wake]
            now = self._clock.monotonic()
            if now < self._poll_at:
                return False
            self._poll_at, self._polled_on_timer = now + IDLE_POLL_SECONDS, True  # one asks for all
            return True

    def hand_over_wakeup(self, wake: WakeCallback) -> None:
        """Instead of `get_up`, by who will not ask for work."""
        if self.unregister_waiter(wake):
            self._poll_at = 0.0
            self._wake_one()

    def _wake_one(self) -> bool:
        while not self._alone():
            with self._changed:
                if not self._waiters:
                    return False
                wake, _ = self._waiters.popitem()
            with contextlib.suppress(RuntimeError):  # its event loop was closed
                wake()
                return True
        return False

    def _wait(self) -> None:
        link = connect(self._redis, self._protocol.all_keys, BLOCK_SECONDS + CALL_SECONDS)
        while not self._stop.is_set():
            with self._changed:
                if not self._waiters:
                    if not self._stop.is_set():  # `close` may have notified before this thread took the lock
                        self._changed.wait()
                    continue
            if self._alone():
                self._stop.wait(ALONE_PAUSE_SECONDS)
                continue
            try:
                self._wait_once(link)
            except Exception as error:  # noqa: BLE001 - whatever it is: those who sleep depend on this thread
                log.info("not waiting for work, trying again: %s", error)
                self._poll_at = 0.0  # they see for themselves, and say what is wrong
                self._stop.wait(RECONNECT_SECONDS)
        link.close()

    def _wait_once(self, link: Link) -> None:
        keys = self._protocol.keys
        if link.pop([keys.wake, keys.earlier_wake], BLOCK_SECONDS, self._stop):
            if not self._wake_one():
                link.evaluate(script("poke"), [self._protocol.default_limit])  # somebody else may need it
            return
        poll_at = self._poll_at
        if poll_at and not link.client.exists(*keys.busy) and self._poll_at == poll_at:
            self._poll_at = self._clock.monotonic() + IDLE_POLL_SECONDS  # what comes from here on wakes

    def listen(self) -> None:
        """Hear of cancelled requests, and wake workers as soon as the limit is raised."""
        with self._changed:
            if self._listen_thread is None:
                self._listen_thread = threading.Thread(target=self._listen, name="trimtab-limit", daemon=True)
                self._listen_thread.start()

    def _listen(self) -> None:
        link = connect(self._redis, self._protocol.all_keys)
        client: Any = link.client
        warn_if_not_durable(client)
        channels = [self._protocol.changed, self._protocol.keys.cancelled]
        while not self._stop.is_set():
            try:
                with contextlib.closing(Subscription(client, channels, log, self._clock.monotonic)) as subscription:
                    self._dispatch_messages(link, subscription)
            except redis_errors.NoPermissionError as error:
                if len(channels) == 1:
                    log.warning("not allowed to listen, so a raised limit is noticed within seconds only: %s", error)
                    break
                channels.pop()
            except Exception as error:  # noqa: BLE001 - such as redis-py's ValueError, on a closed TLS socket
                log.info("not listening for limits, trying again: %s", error)
                self._stop.wait(RECONNECT_SECONDS)
        link.close()

    def _dispatch_messages(self, link: Any, subscription: Subscription) -> None:
        poke_at, poked_at = math.inf, -math.inf
        while not self._stop.is_set():
            now = self._clock.monotonic()
            if now >= poke_at:
                link.evaluate(script("poke"), [self._protocol.default_limit])
                poke_at, poked_at = math.inf, now
            message = subscription.receive(min(1.0, max(0.0, poke_at - now)))
            if message is None:
                continue
            name, data = (
                part.decode(errors="replace") if isinstance(part, bytes) else str(part)
                for part in (message["channel"], message["data"])
            )
            if message["type"] == "subscribe":
                self._on_cancelled(None)
            elif name == self._protocol.changed:
                poke_at = max(self._clock.monotonic(), poked_at + POKE_SECONDS)
            else:
                self._on_cancelled(data)

    def close(self) -> None:
        """End both threads."""
        self._stop.set()
        with self._changed:
            self._changed.notify_all()
