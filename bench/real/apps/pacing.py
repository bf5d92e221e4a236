"""Stretch measured CPU times, so that many servers can share a core without slowing each other down."""

from collections import deque
from statistics import fmean

RECENT_REQUESTS = 50
"""Fewer follow a change in the machine's speed sooner, but hide more of the variation between requests."""


class Pacer:
    """The schedule of a device that runs one request at a time."""

    def __init__(self) -> None:
        self._recent_cpu_seconds: deque[float] = deque(maxlen=RECENT_REQUESTS)
        self._free_at = 0.0

    def reserve(self, arrived_at: float, cpu_seconds: float, mean_seconds: float) -> float:
        """Occupy the device in proportion to a request's CPU time, `mean_seconds` on average, and return its end."""
        self._recent_cpu_seconds.append(cpu_seconds)
        service_seconds = mean_seconds * cpu_seconds / fmean(self._recent_cpu_seconds)
        # Start at the planned end of the last request, so that late wake-ups do not add up.
        self._free_at = max(arrived_at, self._free_at) + service_seconds
        return self._free_at
