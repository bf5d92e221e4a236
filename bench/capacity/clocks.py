"""The two clocks on which a fleet can run. Both count simulated seconds from their creation."""

import asyncio
import time

MIN_SLEEP_SECONDS = 0.005
"""How far the stop clock may drift from its pace. Less costs more wake-ups, and more sends requests in bursts."""
MIN_TIMER_SECONDS = 0.001
"""The resolution of the event loop's timers. A shorter wait would only spin."""


class StopClock:
    """A clock that moves only in `wait_until`, at up to `speedup` times real time. Lost time is not made up.

    Neither a router's latency nor a busy machine adds to a simulated latency, but a router must not hold requests.
    """

    stops = True

    def __init__(self, speedup: float) -> None:
        self._speedup = speedup
        self._now = 0.0
        self._real_deadline = time.monotonic()

    def now(self) -> float:
        return self._now

    async def wait_until(self, at: float) -> None:
        """Wait until the pace allows this time, and move to it."""
        at = max(at, self._now)
        earliest = time.monotonic() - MIN_SLEEP_SECONDS
        self._real_deadline = max(self._real_deadline + (at - self._now) / self._speedup, earliest)
        wait_seconds = self._real_deadline - time.monotonic()
        if wait_seconds > MIN_SLEEP_SECONDS:
            await asyncio.sleep(wait_seconds)
        self._now = at

    def interrupt(self) -> None:
        """Do nothing, because nothing is scheduled while this clock moves."""


class RealClock:
    """Real time multiplied by `speedup`. Every real delay looks that much longer, including that of a busy machine."""

    stops = False

    def __init__(self, speedup: float) -> None:
        self._speedup = speedup
        self._real_origin = time.monotonic()
        self._wakeup = asyncio.Event()

    def now(self) -> float:
        return (time.monotonic() - self._real_origin) * self._speedup

    async def wait_until(self, at: float) -> None:
        """Wait until this time, or until `interrupt` is called."""
        self._wakeup.clear()
        wait_seconds = max((at - self.now()) / self._speedup, MIN_TIMER_SECONDS)
        timer = asyncio.get_running_loop().call_later(wait_seconds, self._wakeup.set)
        await self._wakeup.wait()
        timer.cancel()

    def interrupt(self) -> None:
        """End the current wait, because something may now be due earlier."""
        self._wakeup.set()
