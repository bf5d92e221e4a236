"""Decides when an Envoy whose port is closed has finished its work.

Envoy counts all open requests, including those that bypass the picker. The picker knows which of them are passive
streams: WebSockets and event streams that are not known to be work. It cannot see their messages, so it judges them by
Envoy's byte counters, and waits when in doubt.
"""

import asyncio
import logging
from contextlib import suppress
from enum import Enum
from math import inf

from trimtab_gateway.envoy.picker import Picker
from trimtab_gateway.envoy.shutdown import DRAIN_SECONDS, HOW_TO_STOP, POLL_SECONDS
from trimtab_gateway.standalone.envoy_process import DownstreamStats, Envoy
from trimtab_gateway.standalone.stream_activity import StreamActivity

IDLE_SECONDS = 45.0
"""How long idle streams outlast the work. Less cuts an answer that begins slowly; more delays a restart."""
DOUBT_SECONDS = 300.0
"""The same for streams that may or may not be idle."""

log = logging.getLogger("gateway")


class Wait(Enum):
    """What a drain waits for, in the words of the log."""

    RESPONSES = "for responses in progress to end"
    TASKS = "for tasks on which an open stream may report"
    STOP = "for the clients of streams to leave"
    ACTIVE_STREAMS = "for WebSockets or event streams that deliver data"
    UNCLEAR_STREAMS = f"up to {DOUBT_SECONDS:g} s for WebSockets or event streams that may carry an answer"
    IDLE_STREAMS = f"{IDLE_SECONDS:g} s before closing WebSockets or event streams that seem idle"


class EnvoyDrain:
    """Waits for the requests of one Envoy.

    Args:
        stopping: set on a stop. A gateway that is only replaced keeps its idle streams, because they may report on
            work that their clients send to the successor.
    """

    def __init__(self, envoy: Envoy, picker: Picker, stopping: asyncio.Event) -> None:
        self._envoy = envoy
        self._picker = picker
        self._stopping = stopping
        self._activity = StreamActivity()
        self._has_work = True
        self._last_logged: Wait | None = None
        self._logged_at: dict[Wait, float] = {}

    def may_close_streams(self) -> bool:
        """Return whether this is a stop, and no stream can be waiting for this gateway's requests or tasks."""
        return self._stopping.is_set() and not (self._has_work or self._has_tasks())

    async def wait(self) -> None:
        """Return when at most idle streams remain."""
        with suppress(OSError):  # Envoy has ended, or the time is over
            async with asyncio.timeout(DRAIN_SECONDS):
                await self._wait_until_idle()
        self._has_work = False

    async def _wait_until_idle(self) -> None:
        """Poll until nothing is open, or the remaining streams have had their time."""
        loop = asyncio.get_running_loop()
        stats = await self._envoy.read_downstream_stats()
        worked_at = idle_since = loop.time()
        while stats.is_open:
            now = loop.time()
            if wait := self._find_known_work(stats):
                self._activity = StreamActivity()  # the counters include that work's bytes
            else:
                self._activity.record(stats.total_bytes, now)
                wait = self._judge_streams()
            self._has_work = wait not in (Wait.IDLE_STREAMS, Wait.UNCLEAR_STREAMS)
            if self._has_work:
                worked_at = now
            if wait is not Wait.IDLE_STREAMS:
                idle_since = now
            is_idle = now - idle_since >= IDLE_SECONDS and not self._activity.has_fresh_data
            if is_idle or now - worked_at >= DOUBT_SECONDS:
                log.info("closing the remaining WebSockets and event streams: %d", stats.requests)
                return
            self._log(wait, stats, now)
            await asyncio.sleep(POLL_SECONDS)
            stats = await self._envoy.read_downstream_stats()

    def _find_known_work(self, stats: DownstreamStats) -> Wait | None:
        """Return what keeps the passive streams open, whatever they carry."""
        if stats.requests > len(self._picker.passive_streams) or stats.unsent_bytes:
            return Wait.RESPONSES
        if not self._stopping.is_set():
            return Wait.STOP
        return Wait.TASKS if self._has_tasks() else None

    def _has_tasks(self) -> bool:
        """Return whether a task that this gateway has submitted is unfinished."""
        engines = (engine for service in self._picker.directory for engine in service.pool.members.all_engines)
        return any(engine.state.tasks.own for engine in engines)

    def _judge_streams(self) -> Wait:
        """Return whether the passive streams are active, idle or unclear."""
        activity = self._activity
        streams = self._picker.passive_streams
        is_large = activity.is_large(len(streams))
        signs_of_payload = (activity.is_steady, is_large, activity.is_frequent(len(streams)))
        if sum(signs_of_payload) > 1:  # unusual heartbeats could explain any one of them
            return Wait.ACTIVE_STREAMS
        may_follow_task = any(streams.values())
        if activity.is_steady or is_large or may_follow_task:
            return Wait.UNCLEAR_STREAMS
        return Wait.IDLE_STREAMS

    def _log(self, wait: Wait, stats: DownstreamStats, now: float) -> None:
        """Log what a stop waits for when that changes. Reasons that alternate are repeated only rarely."""
        is_news = wait is not self._last_logged and now - self._logged_at.get(wait, -inf) >= IDLE_SECONDS
        if is_news and self._stopping.is_set():
            self._last_logged = wait
            self._logged_at[wait] = now
            log.info("waiting %s (%d open); %s", wait.value, stats.requests, HOW_TO_STOP)
