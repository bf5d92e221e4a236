"""The balancer for threaded programs, which syncs with Redis in a background thread."""

import threading
import weakref
from collections.abc import Collection, Sequence
from contextlib import closing, suppress
from types import TracebackType
from typing import Any, Self

from redis import Redis, RedisCluster
from redis.exceptions import NoPermissionError, NoScriptError, ResponseError

from trimtab._redis_topology import RedisTopology
from trimtab._subscription import Subscription
from trimtab.balancer import heartbeat, prefix_log, uwsgi
from trimtab.balancer.base import BalancerBase
from trimtab.balancer.prompt import PromptSource
from trimtab.balancer.session import CALL_SECONDS, READ_SCRIPT, Session, log, resolve_redis
from trimtab.balancer.ticket import Ticket
from trimtab.balancer.waiting import wait
from trimtab.contract import WANTED_SECONDS

type RedisLike = Redis | RedisCluster | str


class Balancer(BalancerBase):
    """A client-side load balancer. Create one per process and policy, and share it between threads.

        balancer = Balancer("models/model-service", "redis://redis:6379/0")
        with balancer.pick() as endpoint:
            reply = requests.post(f"{endpoint}/predict", json=payload, timeout=(1, 30))

    Args:
        policy: `namespace/name` of the policy that publishes the ranking.
        redis: a URL or a client (`Redis`, `RedisCluster`, `Sentinel.master_for()`). With None, only `fallback` is used.
        fallback: endpoints to use with equal weights until a ranking has been read.
        wait_seconds: how long the constructor waits for the first ranking. It does not raise if none arrives.
        choices: how many endpoints each pick compares.
        share_inflight: whether to share in-flight counts with other clients, with up to 40 heartbeats a second.
        last_good_seconds: how long a ranking's weights apply when no newer ranking arrives.
        poll_seconds: how often the ranking is read in addition to change notifications.
        prefix_key: a secret that is mixed into the hashes of prompts. Give all clients of a policy the same one.

    Raises:
        ValueError: `policy` is not `namespace/name`, or `redis` is not a Redis URL.
    """

    def __init__(
        self,
        policy: str,
        redis: RedisLike | None = None,
        *,
        fallback: Sequence[str] = (),
        wait_seconds: float = 1.0,
        choices: int = 8,
        share_inflight: bool = True,
        last_good_seconds: float = 600.0,
        poll_seconds: float = 5.0,
        prefix_key: str | bytes = "",
    ) -> None:
        super().__init__(
            policy,
            fallback=fallback,
            choices=choices,
            share_inflight=share_inflight,
            last_good_seconds=last_good_seconds,
            prefix_key=prefix_key,
        )
        self._redis = resolve_redis(redis)
        self._wait_seconds = wait_seconds
        self._poll_seconds = poll_seconds
        self._starting = threading.Lock()
        self._follower: _RedisSync | None = None
        self._stop: weakref.finalize[Any, Any] | None = None
        if redis is not None:
            self._needs_start = True
            if not uwsgi.is_preforking():
                self._start_sync()

    def pick(
        self,
        *,
        exclude: Collection[str] = (),
        key: str | None = None,
        cost: float = 1,
        prompt: PromptSource | None = None,
        wait_seconds: float = 0.0,
    ) -> Ticket:
        """Choose an endpoint for one request, and count it as in flight until the ticket is released.

        Args:
            exclude, key, cost, prompt: see `BalancerBase.pick`.
            wait_seconds: how long to wait if there is no server. Waiting scales a service up from zero.

        Raises:
            NoEndpoints: no endpoint is known in time, or all are excluded.
            ValueError: `cost` is not a finite number above 0, or `wait_seconds` is negative or not finite.
        """
        if wait_seconds:
            wait(self, wait_seconds)
        return super().pick(exclude=exclude, key=key, cost=cost, prompt=prompt)

    def _start_thread(self) -> _RedisSync:
        """Start the background thread that syncs with Redis, and return its worker."""
        follower = _RedisSync(self._session, self._redis, self._poll_seconds)
        # The thread has no reference to the balancer, so an unused balancer is collected, which stops the thread.
        self._stop = weakref.finalize(self, follower.stopping.set)
        self._follower = follower
        threading.Thread(target=follower.run, name=f"trimtab {self.policy}", daemon=True).start()
        return follower

    def _start_sync(self) -> None:
        """Start the background thread, and wait for a ranking if the cached one is stale.

        In a uWSGI master, which must not start threads, read the ranking once instead.
        """
        is_stale = self._ranking_cache.unread_seconds(self._selector.clock()) > 2.0 * self._poll_seconds
        if uwsgi.is_preforking():
            if is_stale:
                _RedisSync(self._session, self._redis, self._poll_seconds).read_once()
            return
        with self._starting:
            follower = self._follower or self._start_thread()
        if is_stale:  # false after a fork of a process that was syncing
            follower.ready.wait(self._wait_seconds)
        self._needs_start = False

    def _is_syncing(self) -> bool:
        """Return whether the background thread has been started and not closed."""
        return self._follower is not None

    def _after_fork(self) -> None:
        """Reset the balancer in a forked child, so that the next pick starts a new background thread."""
        super()._after_fork()
        self._starting = threading.Lock()
        if self._stop is not None:
            self._stop.detach()
        if self._follower is not None:
            self._follower = None
            self._needs_start = True

    def close(self, timeout_seconds: float = 2.0) -> None:
        """Stop the background thread and withdraw the shared counts, waiting up to `timeout_seconds`. Picks still
        work.
        """
        follower = self._follower
        self._follower = None
        self._needs_start = False
        if follower is not None:
            follower.stopping.set()
            follower.stopped.wait(timeout_seconds)

    def __enter__(self) -> Self:
        if self._follower is None and self._redis is not None:  # after close(): the next pick restarts the sync
            self._needs_start = True
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


class _RedisSync:
    """The background worker that reads the ranking, listens for changes and sends heartbeats."""

    def __init__(self, session: Session, redis: Any, poll_seconds: float) -> None:
        self._session = session
        self._owned = isinstance(redis, RedisTopology)
        self._client: Any = redis.client(session.keys.ranking) if isinstance(redis, RedisTopology) else redis
        self._poll_seconds = poll_seconds
        self._plain_get = False
        self._sends_heartbeats = session.share
        self._use_evalsha = True
        self.stopping = threading.Event()
        self.stopped = threading.Event()
        self.ready = threading.Event()
        """Set once a ranking is in use, or after the first attempt to read one if there is a fallback."""

    def run(self) -> None:
        """Sync with Redis until stopped, retrying with backoff after any error, and then clean up."""
        try:
            while not self.stopping.is_set():
                try:
                    self._sync()
                except Exception as error:  # noqa: BLE001 - the sync must survive any error
                    wait = self._session.on_error(error)
                    self._signal_if_ready()
                    self.stopping.wait(wait)
            self._shut_down()
        finally:
            self.stopped.set()

    def read_once(self) -> None:
        """Read the ranking once in the calling thread, recording any error instead of raising it."""
        try:
            self._read_ranking()
        except Exception as error:  # noqa: BLE001 - as in `run`
            self._session.on_error(error)
        finally:
            if self._owned:
                self._client.close()

    def _sync(self) -> None:
        """Read the ranking, subscribe to its changes, and keep polling until stopped or until Redis fails."""
        clock = self._session.selector.clock
        self._read_ranking()
        self._exchange_prefixes()
        self._signal_if_ready()
        channels = self._session.channels()
        with closing(Subscription(self._client, channels, log, clock)) as subscription:
            self._poll(subscription, channels)

    def _poll(self, subscription: Subscription, channels: tuple[str, ...]) -> None:
        """Read the ranking when it changes or is due, and send heartbeats, until stopped or the channels change."""
        clock = self._session.selector.clock
        listening = self._try_subscribe(subscription)
        if not listening and self._session.drop_prefix_channel():
            return
        read_at = clock()  # read again, in case it changed before the subscription
        beat_at = clock()
        while not self.stopping.is_set() and channels == self._session.channels():
            if clock() >= beat_at or self._session.needs_heartbeat():
                self._send_heartbeat()
                self._exchange_prefixes()
                beat_at = clock() + self._session.next_beat_seconds()
            elif self._session.prefix_log.is_behind:
                self._exchange_prefixes()
            if clock() >= read_at:
                read_at = clock() + self._poll_seconds
                self._read_ranking()
                self._signal_if_ready()
            self._send_wake_request()
            wait = self._session.wait_seconds(min(beat_at, read_at))
            if not listening:
                self.stopping.wait(wait)
            elif (message := subscription.receive(wait)) is not None and self._session.on_message(message):
                read_at = clock()

    def _try_subscribe(self, subscription: Subscription) -> bool:
        """Subscribe to ranking changes. Return False if Redis denies it, so that the caller polls instead."""
        try:
            subscription.receive(CALL_SECONDS)
        except NoPermissionError:
            return False
        return True

    def _read_ranking(self) -> None:
        """Read the ranking from Redis and apply it, using a plain GET if scripts are not permitted."""
        key = self._session.keys.ranking
        if not self._plain_get:
            try:
                reply = self._client.eval(READ_SCRIPT, 1, key)
            except NoPermissionError:
                self._plain_get = True
        if self._plain_get:
            reply = (self._client.get(key), None)
        self._session.on_ranking_reply(reply)

    def _send_heartbeat(self) -> None:
        """Exchange in-flight counts with other clients through Redis, unless sharing is off, suspended or denied."""
        if self._sends_heartbeats and not self._session.is_suspended():
            try:
                if self._session.is_row_current():
                    total = self._client.hget(self._session.keys.inflight, "total")
                    if self._session.on_total_reply(total):
                        return
                self._session.on_heartbeat_reply(self._run_heartbeat_script(*self._session.heartbeat_arguments()))
            except NoPermissionError:
                self._sends_heartbeats = False

    def _send_wake_request(self) -> None:
        """Write a scale-up request to Redis if callers are waiting for a server and one is due."""
        if (since := self._session.next_wake_request()) is not None:
            try:
                self._client.set(self._session.keys.wanted, since, ex=WANTED_SECONDS)
            except NoPermissionError as error:
                self._session.disable_wake_requests(error)

    def _exchange_prefixes(self) -> None:
        """Write this client's new prefix records to Redis and read the other clients', if that is due."""
        if self._session.is_prefix_exchange_due():
            exchange = self._session.prefix_log
            try:
                exchange.on_reply(
                    self._run_script(
                        prefix_log.SCRIPT, prefix_log.SHA, *exchange.arguments(self._session.heartbeat.clients)
                    )
                )
            except (ResponseError, UnicodeDecodeError) as error:
                exchange.on_rejection(error)

    def _run_heartbeat_script(self, *arguments: Any) -> Any:
        """Run the heartbeat script, and return its reply."""
        return self._run_script(heartbeat.SCRIPT, heartbeat.SHA, 1, self._session.keys.inflight, *arguments)

    def _run_script(self, script: str, sha: str, *arguments: Any) -> Any:
        """Run a Lua script with EVALSHA, falling back to EVAL, and return its reply."""
        if self._use_evalsha:
            try:
                return self._client.evalsha(sha, *arguments)
            except NoScriptError:
                pass  # EVAL below also caches the script
            except NoPermissionError:
                reply = self._client.eval(script, *arguments)
                self._use_evalsha = False  # only now is it clear that the command was denied, not a key
                return reply
        return self._client.eval(script, *arguments)

    def _signal_if_ready(self) -> None:
        """Wake the callers that wait for startup, if any endpoint is known."""
        if self._session.selector.names():
            self.ready.set()

    def _shut_down(self) -> None:
        """Delete this client's heartbeat row and close the Redis client if we created it, ignoring errors."""
        with suppress(Exception):  # a cluster client also raises built-in exceptions while slots migrate
            if self._sends_heartbeats:
                self._run_heartbeat_script(*self._session.heartbeat.removal_arguments())
            if self._owned:
                self._client.close()
