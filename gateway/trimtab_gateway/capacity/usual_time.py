"""Tells responses that have used a slot from those that were too quick, such as cache hits. This module is pure."""

from collections import deque
from statistics import fmean

from trimtab_gateway.capacity.estimate import without_outlier

SAMPLES = 32
"""The service times that are kept. More outlast a longer run of cache hits, and ignore shorter requests for longer."""
MIN_WORK_SHARE = 0.1
"""A response within this part of the usual time has run no model. More would ignore ordinary short inputs."""
MIN_OVERTAKING_SHARE = 0.3
"""One within this part may be a slow cache hit, so it proves no slot by overtaking. More finds real slots later."""


class UsualTime:
    """A server's mean service time. Quick responses count too, so that they become usual if they last."""

    def __init__(self) -> None:
        self._samples: deque[float] = deque(maxlen=SAMPLES)
        self._seconds = 0.0

    def record(self, seconds: float) -> None:
        """Add a service time, which counts from the next `update`."""
        self._samples.append(seconds)

    def update(self, open_seconds: float) -> None:
        """Recompute the mean, given how long the open requests have typically run: cache hits end before them."""
        if len(self._samples) > 1:  # the first response may be a warm-up
            self._seconds = max(fmean(without_outlier(self._samples)), open_seconds)

    def is_long(self, seconds: float) -> bool:
        """Return whether a response took so long that the server seemed to have one slot less."""
        return MIN_WORK_SHARE * seconds > self._seconds

    def is_work(self, seconds: float) -> bool:
        """Return whether a response took long enough to have run the model."""
        return seconds >= MIN_WORK_SHARE * self._seconds

    def proves_slot(self, seconds: float) -> bool:
        """Return whether a response took too long to have bypassed the server's queue."""
        return seconds >= MIN_OVERTAKING_SHARE * self._seconds
