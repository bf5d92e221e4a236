"""Splitting of a range query into chunks whose size adapts to what the store can answer."""

from collections.abc import Iterator
from dataclasses import dataclass
from math import ceil

from trimtab_common.deadline import Deadline
from trimtab_common.errors import DependencyError, drop_frames
from trimtab_controller.observe.prometheus.retry import Retrier

type Points = tuple[tuple[float, float], ...]

MAX_CHUNK_POINTS = 1440
"""The most points of one query: a day of minutes, a 40 kB response, and an eighth of what Prometheus allows."""
MIN_CHUNK_SECONDS = 900
"""The shortest range that is tried before giving up. Shorter ranges would need too many queries."""


@dataclass(frozen=True, slots=True)
class Chunk:
    """The (Unix time, value) points of a query from `first` to `last`, or the error that prevented reading them."""

    first: int
    last: int
    points: Points = ()
    error: DependencyError | None = None


class ChunkedQuery:
    """A single-series range query that is read in chunks.

    The chunks halve when the store refuses them or times out, and double again after successes. A slow answer alone
    changes nothing, because the latency of a distant store does not depend on the range.
    """

    def __init__(self, retrier: Retrier, query: str, step_seconds: int) -> None:
        self._retrier = retrier
        self._query = query
        self._step_seconds = step_seconds
        self._min_points = ceil(MIN_CHUNK_SECONDS / step_seconds)
        self._points = MAX_CHUNK_POINTS
        self._successes = 0
        self._successes_to_grow = 1
        self._has_just_grown = False
        self._last_error: DependencyError | None = None

    def read(self, since: int, until: int) -> Iterator[Chunk]:
        """Yield consecutive chunks that cover every step from `since` to `until`.

        Each failure in a row skips twice as far as the one before, so an unreadable period costs few queries. It never
        skips more than half of the rest, because the newest data often comes from another part of the store.
        """
        points_to_skip = self._min_points
        while since <= until:
            try:
                chunk = self._read_next(since, until)
                points_to_skip = self._min_points
            except DependencyError as error:
                half_of_the_rest = (until - since) // self._step_seconds // 2
                points_to_skip = max(self._min_points, min(points_to_skip, half_of_the_rest))
                chunk = Chunk(since, self._end_of(since, until, points_to_skip), error=drop_frames(error))
                points_to_skip *= 2
            self._last_error = chunk.error
            yield chunk
            since = chunk.last + self._step_seconds

    def _read_next(self, since: int, until: int) -> Chunk:
        """Read the longest chunk from `since` that the store answers."""
        points_left = (until - since) // self._step_seconds + 1

        def request(limit: Deadline) -> Chunk:
            """Query a chunk of the current size."""
            last = self._end_of(since, until, self._points)
            return Chunk(since, last, self._retrier.server.range(self._query, since, last, self._step_seconds, limit))

        permanent = () if self._last_error is None else (type(self._last_error),)  # it has had its retries
        chunk = self._retrier.call(request, lambda: self._shrink(points_left), permanent=permanent)
        if self._points <= points_left:  # a shorter chunk says nothing about the size
            self._grow()
        return chunk

    def _end_of(self, since: int, until: int, points: int) -> int:
        """Return the last step of a chunk that has at most this many points and does not pass `until`."""
        return since + self._step_seconds * min(points - 1, (until - since) // self._step_seconds)

    def _shrink(self, points_left: int) -> bool:
        """Halve the chunk that has just failed, and return False if it already had the smallest size."""
        failed_points = min(self._points, points_left)
        if failed_points <= self._min_points:
            return False
        self._points = max(self._min_points, ceil(failed_points / 2))
        if self._has_just_grown:  # the store's limit is here, so test it ever less often
            self._successes_to_grow *= 2
        self._has_just_grown = False
        self._successes = 0
        return True

    def _grow(self) -> None:
        """Count a success, and double the size after enough of them."""
        if self._has_just_grown:
            self._successes_to_grow = 1
        self._successes += 1
        self._has_just_grown = self._successes >= self._successes_to_grow and self._points < MAX_CHUNK_POINTS
        if self._has_just_grown:
            self._points = min(MAX_CHUNK_POINTS, 2 * self._points)
            self._successes = 0
