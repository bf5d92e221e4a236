"""Decides when an Envoy whose port is closed has finished its work.

Envoy counts all open requests, including those that bypass the picker. The picker knows which of them are passive
streams: WebSockets and event streams that are not work. It cannot see their messages, so Envoy's byte counters tell
heartbeats from payload.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress

from trimtab_gateway.envoy.picker import Picker
from trimtab_gateway.envoy.shutdown import DRAIN_SECONDS, POLL_SECONDS
from trimtab_gateway.request.open_streams import IDLE_SECONDS
from trimtab_gateway.standalone.envoy_process import DownstreamStats, Envoy

HEARTBEAT_BYTES_PER_SECOND = 50
"""The most that an idle stream carries. More would cut a slow stream of tokens; less waits for verbose heartbeats."""
MAX_IDLE_BYTES_PER_SECOND = 500
"""The same for all streams together. It is below the rate of compressed speech, which idle streams must not hide."""

log = logging.getLogger("gateway")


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

    def may_close_streams(self) -> bool:
        """Return whether this is a stop, and no stream can be waiting for a task that this gateway has submitted."""
        engines = (engine for service in self._picker.directory for engine in service.pool.members.all_engines)
        return self._stopping.is_set() and not any(engine.state.tasks.own for engine in engines)

    async def wait(self, notice: str = "") -> None:
        """Return when at most idle streams remain, and log any notice if that takes a wait."""
        with suppress(OSError):  # Envoy has ended, or the time is over
            async with asyncio.timeout(DRAIN_SECONDS):
                await self._wait_until_idle(notice)

    async def _wait_until_idle(self, notice: str) -> None:
        """Poll until nothing is open, or there have been only heartbeats for `IDLE_SECONDS`."""
        loop = asyncio.get_running_loop()
        traffic = baseline = await self._envoy.read_downstream_stats()
        idle_since = loop.time()
        if notice and traffic.is_open:
            log.info(notice)
        while traffic.is_open:
            if not self._is_idle(traffic, baseline):
                baseline = traffic
                idle_since = loop.time()
            elif loop.time() - idle_since >= IDLE_SECONDS:
                log.info("closing idle WebSockets and event streams: %d", traffic.requests)
                return
            await asyncio.sleep(POLL_SECONDS)
            traffic = await self._envoy.read_downstream_stats()

    def _is_idle(self, traffic: DownstreamStats, baseline: DownstreamStats) -> bool:
        """Return whether all work has ended, and no more than heartbeats have passed since the baseline."""
        streams = len(self._picker.passive_streams)
        if traffic.requests > streams or traffic.unsent_bytes or not self.may_close_streams():
            return False
        idle_bytes_per_second = min(streams * HEARTBEAT_BYTES_PER_SECOND, MAX_IDLE_BYTES_PER_SECOND)
        return traffic.total_bytes - baseline.total_bytes <= idle_bytes_per_second * IDLE_SECONDS
