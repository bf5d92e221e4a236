"""The balancer for asyncio, which syncs with Redis in a background task."""

import asyncio
from collections.abc import Collection, Sequence
from contextlib import aclosing, suppress
from types import TracebackType
from typing import Any, Self, overload

from redis.asyncio import Redis, RedisCluster
from redis.exceptions import NoPermissionError, NoScriptError, ResponseError

from trimtab._redis_topology import RedisTopology
from trimtab._subscription import AsyncSubscription
from trimtab.balancer import heartbeat, prefix_log
from trimtab.balancer.base import BalancerBase
from trimtab.balancer.prompt import PromptSource
from trimtab.balancer.session import CALL_SECONDS, MAX_BLOCK_SECONDS, READ_SCRIPT, Session, log, resolve_redis
from trimtab.balancer.ticket import Ticket
from trimtab.balancer.waiting import PendingPick, wait_async
from trimtab.contract import WANTED_SECONDS

type RedisLike = Redis | RedisCluster | str


class AsyncBalancer(BalancerBase):
    """A client-side load balancer for asyncio. Create one per process and policy.

        async with AsyncBalancer("models/model-service", "redis://redis:6379/0") as balancer:
            async with balancer.pick() as endpoint:
                reply = await client.post(f"{endpoint}/predict", json=payload)

    The arguments are those of `Balancer`, except that `redis` is a URL or a `redis.asyncio` client. `pick()`, `best()`,
    `record()` and `status()` are not coroutines and never block. `start()` or `async with` waits up to `wait_seconds`
    for the first ranking.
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
        self._task: asyncio.Task[None] | None = None
        self._ready = asyncio.Event()
        self._needs_start = redis is not None

    @overload
    def pick(
        self,
        *,
        exclude: Collection[str] = (),
        key: str | None = None,
        cost: float = 1,
        prompt: PromptSource | None = None,
    ) -> Ticket: ...

    @overload
    def pick(
        self,
        *,
        exclude: Collection[str] = (),
        key: str | None = None,
        cost: float = 1,
        prompt: PromptSource | None = None,
        wait_seconds: float,
    ) -> PendingPick: ...

    def pick(
        self,
        *,
        exclude: Collection[str] = (),
        key: str | None = None,
        cost: float = 1,
        prompt: PromptSource | None = None,
        wait_seconds: float | None = None,
    ) -> Ticket | PendingPick:
        """Choose an endpoint for one request, and count it as in flight until the ticket is released.

        With `wait_seconds`, the result must be awaited, and waits that long for a server: `async with
        balancer.pick(wait_seconds=300) as endpoint`. See `BalancerBase.pick` for the other arguments.
        """
        choose = super().pick
        if wait_seconds is None:
            return choose(exclude=exclude, key=key, cost=cost, prompt=prompt)

        async def pick() -> Ticket:
            """Wait for a server, then choose an endpoint."""
            await wait_async(self, wait_seconds)
            return choose(exclude=exclude, key=key, cost=cost, prompt=prompt)

        return PendingPick(pick)

    async def start(self) -> Self:
        """Start syncing with Redis, and wait up to `wait_seconds` for the first ranking without raising if none
        arrives.
        """
        self._check_liveness()
        if self._redis is not None and self._task is None:
            self._start_sync()
        if self._task is not None:
            with suppress(TimeoutError):
                async with asyncio.timeout(self._wait_seconds):
                    await self._ready.wait()
        return self

    async def close(self) -> None:
        """Stop the background task and withdraw the shared counts, within a few seconds. Picks still work."""
        task = self._task
        self._task = None
        self._needs_start = False
        if task is None:
            return
        task.cancel()
        await asyncio.wait([task], timeout=3.0 * CALL_SECONDS)

    async def __aenter__(self) -> Self:
        return await self.start()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    def _start_sync(self) -> None:
        """Start the background task in the running event loop, or record an error if there is no loop."""
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            self._session.error = "no event loop of asyncio runs here; `Balancer` needs none, also under trio"
            return
        self._needs_start = False
        self._ready = asyncio.Event()
        follower = _RedisSync(self._session, self._redis, self._poll_seconds, self._ready)
        self._task = loop.create_task(follower.run(), name=f"trimtab {self.policy}")
        # If the loop ends before the balancer does, the next pick restarts the task in another loop.
        self._task.add_done_callback(self._on_task_done)

    def _is_syncing(self) -> bool:
        """Return whether the background task is running."""
        return self._task is not None

    def _check_liveness(self) -> None:
        """Detect forks and stalls, and also an event loop that was closed without cancelling the background task."""
        super()._check_liveness()
        task = self._task
        if task is not None and task.get_loop().is_closed():
            self._on_task_done(task)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        """Forget a finished background task, so that the next pick starts a new one."""
        if task is self._task:
            self._task = None
            self._needs_start = True

    def _after_fork(self) -> None:
        """Reset the balancer in a forked child, so that the next pick starts a new background task."""
        super()._after_fork()
        self._task = None
        self._needs_start = self._redis is not None


def _should_continue() -> bool:
    """Return whether the current task has not been cancelled. redis-py can swallow a cancellation during a timeout."""
    task = asyncio.current_task()
    return task is not None and not task.cancelling()


class _RedisSync:
    """The background worker that reads the ranking, listens for changes and sends heartbeats."""

    def __init__(self, session: Session, redis: Any, poll_seconds: float, ready: asyncio.Event) -> None:
        self._session = session
        self._owned = isinstance(redis, RedisTopology)
        # Made here, inside the loop that it is bound to.
        self._client: Any = redis.asyncio_client(session.keys.ranking) if isinstance(redis, RedisTopology) else redis
        self._poll_seconds = poll_seconds
        self._plain_get = False
        self._sends_heartbeats = session.share
        self._use_evalsha = True
        self._ready = ready
        self._loop = asyncio.get_running_loop()
        self._beating = asyncio.Lock()
        self._early_beat: asyncio.Task[None] | None = None
        self._is_early_beat_pending = False
        self._is_dozing = False  # the main task waits for longer than it would if there were requests

    async def run(self) -> None:
        """Sync with Redis until stopped, retrying with backoff after any error, and then clean up."""
        self._session.selector.on_prompt = self._on_prompt
        # Also without known peers, since a client that has just started may get the follow-up.
        self._session.selector.on_response = self._schedule_early_beat
        self._session.on_activity = self._on_activity
        try:
            while _should_continue():
                try:
                    await self._sync()
                except Exception as error:  # noqa: BLE001 - the sync must survive any error
                    wait = self._session.on_error(error)
                    self._signal_if_ready()
                    await asyncio.sleep(wait)
        finally:
            await self._shut_down()

    async def _sync(self) -> None:
        """Read the ranking, subscribe to its changes, and keep polling until stopped or until Redis fails."""
        clock = self._session.selector.clock
        await self._read_ranking()
        await self._exchange_prefixes()
        self._signal_if_ready()
        channels = self._session.channels()
        async with aclosing(AsyncSubscription(self._client, channels, log, clock)) as subscription:
            await self._poll(subscription, channels)

    async def _poll(self, subscription: AsyncSubscription, channels: tuple[str, ...]) -> None:
        """Read the ranking when it changes or is due, and send heartbeats, until stopped or the channels change."""
        clock = self._session.selector.clock
        listening = await self._try_subscribe(subscription)
        if not listening and self._session.drop_prefix_channel():
            return
        read_at = clock()  # read again, in case it changed before the subscription
        beat_at = clock()
        while _should_continue() and channels == self._session.channels():
            if clock() >= beat_at or self._session.needs_heartbeat():
                beat_at = await self._beat()
            elif self._session.prefix_log.is_behind:
                async with self._beating:
                    await self._exchange_prefixes()
            if clock() >= read_at:
                read_at = clock() + self._poll_seconds
                await self._read_ranking()
                self._signal_if_ready()
            await self._send_wake_request()
            wait = self._session.wait_seconds(min(beat_at, read_at))
            self._is_dozing = wait > MAX_BLOCK_SECONDS
            if not listening:
                await asyncio.sleep(wait)
            elif (message := await subscription.receive(wait)) is not None and self._session.on_message(message):
                read_at = clock()

    async def _beat(self) -> float:
        """Exchange load and prefix records with the other clients, and return the time of the next regular beat."""
        async with self._beating:
            self._is_early_beat_pending = False
            await self._send_heartbeat()
            await self._exchange_prefixes()
            return self._session.selector.clock() + self._session.next_beat_seconds()

    def _on_prompt(self) -> None:
        """Tell the other clients about a pick right away, so that they do not send a burst to the same server."""
        if self._session.heartbeat.clients > 1:
            self._schedule_early_beat()

    def _on_activity(self) -> None:
        """Stand in for the main task after an idle period, until its wait ends."""
        if self._is_dozing:
            self._schedule_early_beat()

    def _schedule_early_beat(self) -> None:
        """Have an early beat started from any thread, unless one is pending or Redis is failing."""
        if not self._session.error and not self._is_early_beat_pending:
            self._is_early_beat_pending = True
            with suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(self._start_early_beat)

    def _start_early_beat(self) -> None:
        """Start an early beat in a task of its own, because the main task is blocked on the subscription."""
        if self._session.selector.on_prompt == self._on_prompt:
            self._early_beat = self._loop.create_task(self._beat_early(self._early_beat))

    async def _beat_early(self, previous: asyncio.Task[None] | None) -> None:
        """Beat once the previous early beat has ended and the heartbeat budget allows it."""
        with suppress(Exception):  # the main task finds and reports any problem with Redis
            if previous is not None:
                await previous
            if delay_seconds := self._session.seconds_until_allowed():
                await asyncio.sleep(delay_seconds)
            if self._is_early_beat_pending:
                await self._beat()
            await self._send_wake_request()

    async def _try_subscribe(self, subscription: AsyncSubscription) -> bool:
        """Subscribe to ranking changes. Return False if Redis denies it, so that the caller polls instead."""
        try:
            await subscription.receive(CALL_SECONDS)
        except NoPermissionError:
            return False
        return True

    async def _read_ranking(self) -> None:
        """Read the ranking from Redis and apply it, using a plain GET if scripts are not permitted."""
        key = self._session.keys.ranking
        if not self._plain_get:
            try:
                reply = await self._client.eval(READ_SCRIPT, 1, key)
            except NoPermissionError:
                self._plain_get = True
        if self._plain_get:
            reply = (await self._client.get(key), None)
        self._session.on_ranking_reply(reply)

    async def _send_heartbeat(self) -> None:
        """Exchange in-flight counts with other clients through Redis, unless sharing is off, suspended or denied."""
        if self._sends_heartbeats and not self._session.is_suspended():
            try:
                if self._session.is_row_current():
                    total = await self._client.hget(self._session.keys.inflight, "total")
                    if self._session.on_total_reply(total):
                        return
                self._session.on_heartbeat_reply(await self._run_heartbeat_script(*self._session.heartbeat_arguments()))
            except NoPermissionError:
                self._sends_heartbeats = False

    async def _send_wake_request(self) -> None:
        """Write a scale-up request to Redis if callers are waiting for a server and one is due."""
        if (since := self._session.next_wake_request()) is not None:
            try:
                await self._client.set(self._session.keys.wanted, since, ex=WANTED_SECONDS)
            except NoPermissionError as error:
                self._session.disable_wake_requests(error)

    async def _exchange_prefixes(self) -> None:
        """Write this client's new prefix records to Redis and read the other clients', if that is due."""
        if self._session.is_prefix_exchange_due():
            exchange = self._session.prefix_log
            try:
                exchange.on_reply(
                    await self._run_script(
                        prefix_log.SCRIPT, prefix_log.SHA, *exchange.arguments(self._session.heartbeat.clients)
                    )
                )
            except (ResponseError, UnicodeDecodeError) as error:
                exchange.on_rejection(error)

    async def _run_heartbeat_script(self, *arguments: Any) -> Any:
        """Run the heartbeat script, and return its reply."""
        return await self._run_script(heartbeat.SCRIPT, heartbeat.SHA, 1, self._session.keys.inflight, *arguments)

    async def _run_script(self, script: str, sha: str, *arguments: Any) -> Any:
        """Run a Lua script with EVALSHA, falling back to EVAL, and return its reply."""
        if self._use_evalsha:
            try:
                return await self._client.evalsha(sha, *arguments)
            except NoScriptError:
                pass  # EVAL below also caches the script
            except NoPermissionError:
                reply = await self._client.eval(script, *arguments)
                self._use_evalsha = False  # only now is it clear that the command was denied, not a key
                return reply
        return await self._client.eval(script, *arguments)

    def _signal_if_ready(self) -> None:
        """Wake the callers that wait for startup, if any endpoint is known."""
        if self._session.selector.names():
            self._ready.set()

    async def _shut_down(self) -> None:
        """Delete this client's heartbeat row and close the Redis client if we created it, ignoring errors."""
        if self._session.selector.on_prompt == self._on_prompt:
            self._session.selector.on_prompt = self._session.selector.on_response = self._session.on_activity = None
        if self._early_beat is not None:
            self._early_beat.cancel()
            await asyncio.wait([self._early_beat], timeout=CALL_SECONDS)
        with suppress(Exception):  # a cluster client also raises built-in exceptions while slots migrate
            async with asyncio.timeout(CALL_SECONDS):
                if self._sends_heartbeats:
                    await self._run_heartbeat_script(*self._session.heartbeat.removal_arguments())
                if self._owned:
                    await self._client.aclose()
