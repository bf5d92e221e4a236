"""Infers from response times how many requests a server runs at once. This module is pure.

The hypothesis is a server with k slots and a queue. A request that finds n others there then starts when n - k + 1 of
them have ended, and takes as long from that moment as one that did not wait. If it ends sooner, more concurrency has
raised the throughput, as on a server that batches, and k is too low.
"""

from __future__ import annotations

from collections import deque
from itertools import islice
from math import inf
from statistics import fmean
from typing import NamedTuple

SAMPLES = 32
"""The responses that are kept. More give a steadier estimate, which follows a change later."""
MIN_DEEP_SAMPLES = 3
"""The responses that must have found twice the slots taken. Fewer mistake long requests for a queue."""
MIN_SERVICE_SHARE = 0.8
"""The part of the usual service time that those must still have taken after their wait."""
MIN_SERVICE_SECONDS = 0.04
"""A faster server is never bounded, because it would idle while its next request passes the gateway."""
SHORT_SERVICE_SECONDS = 0.25
"""A faster server gets one more request, so that it does not idle while the next one passes the gateway."""
SAME_BATCH_SECONDS = 0.005
"""Responses that end this close together have run together."""
TEST_SAMPLES = 6
"""The last of every `SAMPLES` responses, during which the bound is raised to test it. More find a change sooner."""
MAX_ENDS = 1024
"""Bounds the memory for the times of responses. A request that waits for more of them is no sample."""


class Position(NamedTuple):
    """Where a request joined a server.

    Attributes:
        ahead: the requests in flight that it found there.
        ended_before: the number of requests that had ended by then.
    """

    sent_at: float
    ahead: int
    ended_before: int


class _Sample(NamedTuple):
    """A response, and when the requests ended that it may have waited for, in seconds since it was sent."""

    ahead: int
    seconds: float
    ends: tuple[float, ...]

    def service_seconds(self, slots: int) -> float:
        """Return its time after the wait that it would have had on a server with this many slots."""
        if self.ahead < slots:
            return self.seconds
        return self.seconds - self.ends[self.ahead - slots] if self.ahead - slots < len(self.ends) else 0.0


class SlotInference:
    """One server's slots, judged by this gateway's requests. Times are monotonic.

    Attributes:
        slots: the estimate; None until a queue has been seen.
        parallel: the most requests that have recently run at once for certain.
    """

    def __init__(self) -> None:
        self._end_times: deque[float] = deque(maxlen=MAX_ENDS)
        self._ended = 0
        self._samples: deque[_Sample] = deque(maxlen=SAMPLES)
        self._idle_seconds: deque[float] = deque(maxlen=SAMPLES)
        self._has_new_queue = False
        self.slots: int | None = None
        self.parallel = 1

    @property
    def bound(self) -> float:
        """The requests that the server should get at once."""
        if self.slots is None:
            return inf
        two_batches = 2 * self.slots  # so that it can fill one while another runs
        is_testing = self._ended % SAMPLES >= SAMPLES - TEST_SAMPLES
        if is_testing:
            return two_batches + 1
        return two_batches if self.idle_seconds < SHORT_SERVICE_SECONDS else two_batches - 1

    @property
    def idle_seconds(self) -> float:
        """The mean time of the requests that found the server idle; 0 if there were none."""
        return fmean(self._idle_seconds) if self._idle_seconds else 0.0

    def position(self, ahead: int, now: float) -> Position:
        """Return the position of a request that is being sent."""
        return Position(now, ahead, self._ended)

    def record_end(self, position: Position, now: float, *, succeeded: bool) -> None:
        """Note that a request has left the server, and keep it as a sample if it has succeeded."""
        ended_since = self._ended - position.ended_before
        if succeeded and ended_since <= MAX_ENDS:
            times = reversed(list(islice(reversed(self._end_times), ended_since)))
            ends = tuple(at - position.sent_at for at in times if at < now - SAME_BATCH_SECONDS)
            self._samples.append(_Sample(position.ahead, now - position.sent_at, ends))
            if position.ahead:
                self._has_new_queue = True
            else:
                self._idle_seconds.append(now - position.sent_at)
        self._ended += 1
        self._end_times.append(now)

    def update(self) -> None:
        """Revise the estimate by the new samples."""
        if not self._has_new_queue:
            return
        self._has_new_queue = False
        self.parallel = max(1, *(each.ahead + 1 - len(each.ends) for each in self._samples))
        if self.idle_seconds < MIN_SERVICE_SECONDS:
            self.slots = None
            return
        depths = sorted((each.ahead for each in self._samples), reverse=True)
        repeated_depth = depths[MIN_DEEP_SAMPLES - 1] if len(depths) >= MIN_DEEP_SAMPLES else 0
        testable = range(self.parallel, repeated_depth // 2 + 1)
        if slots := next(filter(self._explains_samples, testable[:SAMPLES]), None):
            self.slots = slots
        elif self.slots is not None and (self.slots < self.parallel or self.slots in testable):
            self.slots = max(2 * self.slots, self.parallel)  # a sudden end of the bound would release a whole backlog

    def _explains_samples(self, slots: int) -> bool:
        """Return whether requests beyond this many have only waited, and not raised the throughput."""
        direct = [*self._idle_seconds, *(each.seconds for each in self._samples if 0 < each.ahead < slots)]
        queued = [each.service_seconds(slots) for each in self._samples if each.ahead >= slots]
        return fmean(queued) >= MIN_SERVICE_SHARE * fmean(direct)
