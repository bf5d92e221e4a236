"""The task that writes one service's traffic to Redis. No request waits for it."""

import asyncio
import json
from importlib.resources import files
from math import inf
from typing import Any

from trimtab._clock import Clock
from trimtab.balancer.shared_state import SharedState
from trimtab.contract import Keys
from trimtab_common.traffic_report import GATEWAY_PREFIX, KEY_TTL_SECONDS, SILENT_SECONDS
from trimtab_gateway.reporting.meter import WINDOW_SECONDS, TrafficMeter
from trimtab_gateway.runtime.redis_errors import explain_error
from trimtab_gateway.runtime.tasks import is_cancelled, wait_for_event

SCRIPT = files("trimtab_gateway.reporting").joinpath("report.lua").read_text(encoding="utf-8")
BUSY_SECONDS = 1.0
"""The interval of reports while there is work. A longer one makes the controller's rates less exact."""
IDLE_SECONDS = 20.0
"""The interval without work, which only shows that the gateway is alive. A request ends the wait."""
RETRY_SECONDS = 5.0
"""The same after a failure. Less sends more calls that an ACL denies."""
GRACE_SECONDS = 10.0
"""How late a report may be. Less takes a busy gateway for a silent one."""
LEFT_TO_ENVOY = "a gateway has left requests to Envoy"
LOST_COUNTS = "a gateway could not report some requests"


class TrafficReporter:
    """Reports one meter.

    Args:
        redis: an asyncio client for the policy's keys; None if there is none.

    Attributes:
        error: why the last report failed; empty if it did not.
    """

    def __init__(
        self, meter: TrafficMeter, state: SharedState, redis: Any, timeout_seconds: float, clock: Clock
    ) -> None:
        self._meter = meter
        self._state = state
        self._redis = redis
        self._timeout_seconds = timeout_seconds
        self._clock = clock
        self._has_news = asyncio.Event()
        self._task_observers = 1
        self._gap = ""
        self._gap_at = -inf
        self.error = ""
        meter.is_enabled = redis is not None and state.expects_ranking
        meter.on_activity = self._has_news.set

    def record_gap(self, cause: str) -> None:
        """Mark the reports as incomplete, for as long as their rates cover this moment."""
        now = self._clock.monotonic()
        if now - self._gap_at >= WINDOW_SECONDS:
            self._has_news.set()
        self._gap = cause
        self._gap_at = now

    async def run(self) -> None:
        """Report until cancelled, and then sign off. Without a controller, return at once."""
        if not self._meter.is_enabled:
            return
        script = self._redis.register_script(SCRIPT)
        try:
            while not is_cancelled():
                self._has_news.clear()
                seconds = await self._report(script)
                if not is_cancelled():
                    await asyncio.sleep(BUSY_SECONDS)
                    await wait_for_event(self._has_news, seconds - BUSY_SECONDS)
        finally:
            if not self.error:
                await self._report(script, is_leaving=True)

    async def _report(self, script: Any, *, is_leaving: bool = False) -> float:
        """Send one report, and return the seconds until the next is due.

        Counts are sent once, even if the call fails: saved up, they would reach the controller as a surge.
        """
        now = self._clock.monotonic()
        report, counts = self._meter.take_report(now, self._task_observers)
        report.gap = self._gap if now - self._gap_at < WINDOW_SECONDS else ""
        is_busy = (
            counts
            or report.waiting
            or report.transfers
            or any(each.requests or each.tasks or each.has_state for each in report.servers.values())
        )
        seconds = BUSY_SECONDS if is_busy else IDLE_SECONDS
        text = "" if is_leaving else report.to_json()
        field = GATEWAY_PREFIX + self._state.client_id
        arguments = [field, text, json.dumps(counts), seconds + GRACE_SECONDS, SILENT_SECONDS, KEY_TTL_SECONDS]
        try:
            async with asyncio.timeout(self._timeout_seconds):
                self._task_observers = max(await script(keys=[Keys(self._state.policy).traffic], args=arguments), 1)
        except Exception as error:  # noqa: BLE001 - routing goes on whatever the client raises
            self.error = explain_error(error) or "no reply"
            if counts:
                self.record_gap(LOST_COUNTS)
            return min(seconds, RETRY_SECONDS)
        self.error = ""
        return seconds
