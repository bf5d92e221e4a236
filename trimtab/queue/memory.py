"""What a worker does at the limits of Redis: results that it can never store, and a Redis that is full."""

import logging
from collections.abc import Sequence

from redis import exceptions as redis_errors

from trimtab._outage_log import OutageLog
from trimtab.queue.job import Job
from trimtab.queue.protocol import Settlement, mark_repeated

log = logging.getLogger("trimtab.queue")

LARGE_RESULT_BYTES = 1 << 20
"""Size above which a result is checked, at the cost of a round trip. Redis cannot be set to refuse a smaller one."""
MAX_CUT_OFFS = 3
"""Cut-off uploads after which a result counts as too large. Fewer could mistake a network fault for a refusal."""
_RESULT_VERBS = (b"done", b"whole", b"failed")
_CUT_OFF_MESSAGES = ("Protocol error", "while writing to socket", "Error while reading from", "Connection closed by")


def has_large_result(settlements: Sequence[Settlement]) -> bool:
    """Return whether one of these settlements has a result that Redis might be unable to store."""
    return any(len(value) > LARGE_RESULT_BYTES and verb in _RESULT_VERBS for verb, _, value in settlements)


class LargeResults:
    """The large results in one call of the `next` script. Those that cannot be stored become dead letters, in place.

    A worker may not read `proto-max-bulk-len`, and Redis enforces it by closing the connection. So a result is too
    large if its upload is cut off repeatedly, although Redis answers a small call before and after each time.
    """

    def __init__(self, arguments: list[bytes]) -> None:
        self._arguments = arguments
        self._cut_offs = 0

    def check(self, maxmemory_bytes: int) -> None:
        """Reject the results that cannot be stored, given the reply of the `memory` script."""
        for index in self._indexes():
            if 0 < maxmemory_bytes < len(self._arguments[index]):
                self._reject(index, f"Redis's maxmemory is {maxmemory_bytes:,} bytes")
        if self._cut_offs >= MAX_CUT_OFFS and (indexes := self._indexes()):
            self._cut_offs = 0
            largest = max(indexes, key=lambda index: len(self._arguments[index]))
            self._reject(
                largest, "Redis closes the connection; see its proto-max-bulk-len and client-query-buffer-limit"
            )

    def record_failure(self, error: Exception) -> None:
        """Count a failed call if the size of a result may be the cause. Otherwise raise the error."""
        is_cut_off = any(message in str(error) for message in _CUT_OFF_MESSAGES)
        if not is_cut_off or isinstance(error, redis_errors.TimeoutError) or not self._indexes():
            raise error
        self._cut_offs += 1
        mark_repeated(self._arguments)

    def _indexes(self) -> list[int]:
        """Return the indexes of the large results among the arguments, which end with triples: verb, lease, value."""
        arguments = self._arguments
        values = range(4, len(arguments), 3)
        return [i for i in values if arguments[i - 2] in _RESULT_VERBS and len(arguments[i]) > LARGE_RESULT_BYTES]

    def _reject(self, index: int, cause: str) -> None:
        """Replace the result at this index with a dead letter."""
        reason = f"the result of {len(self._arguments[index]):,} bytes is too large to store: {cause}"
        log.error("request %s failed: %s", Job(self._arguments[index - 1], b"").id, reason)
        self._arguments[index - 2] = b"dead"
        self._arguments[index] = reason.encode()


class FullRedisWarning:
    """The warning that a queue starts no jobs because Redis is full."""

    def __init__(self, queue_name: str) -> None:
        self._queue_name = queue_name
        self._outage_log = OutageLog(log)

    def update(self, now: float, *, is_full: bool) -> None:
        """Report whether Redis was too full for an attempt to take jobs."""
        if is_full:
            message = "queue %s starts no jobs: Redis is at maxmemory, until results are deleted or expire"
            self._outage_log.failed(message, self._queue_name, now=now)
        else:
            self._outage_log.succeeded("queue %s starts jobs again", self._queue_name, now=now)
