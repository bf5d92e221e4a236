"""The exceptions of the client library.

* TrimtabError
  + NoEndpoints             no endpoint is known, or all are excluded
  + QueueError
    - QueueFull             the queue holds `max_length` requests
      * RedisFull           Redis is at `maxmemory`; also a QueueUnavailable
    - IdReused              the id is already in use with a different payload
    - LeaseLost             the lease expired and another worker has the request
    - RequestDead           the request failed its last attempt, or was rejected
    - RequestExpired        the deadline passed before the request started
    - RequestCancelled      the request was cancelled
    - UnknownRequest        the id was never enqueued, or its result has expired
    - WaitTimedOut          there is no result yet; the request continues
    - QueueUnavailable      Redis did not answer in time, or refused the call

Invalid arguments raise ValueError or TypeError. All exceptions can be pickled, so they cross process pools intact.
"""

from collections.abc import Callable, Collection
from typing import Any


class TrimtabError(Exception):
    """Base class of the client library's exceptions."""

    def __reduce__(self) -> tuple[Callable[..., TrimtabError], tuple[Any, ...]]:
        """Pickle the exception without calling `__init__`, whose arguments differ from `args` in most subclasses."""
        return _restore_error, (type(self), self.args, vars(self))


def _restore_error(kind: type[TrimtabError], args: tuple[Any, ...], attributes: dict[str, Any]) -> TrimtabError:
    """Rebuild an unpickled exception from its `args` and attributes, bypassing `__init__`."""
    error = kind.__new__(kind, *args)
    error.args = args
    vars(error).update(attributes)
    return error


class NoEndpoints(TrimtabError):
    """There is nowhere to send a request.

    Args:
        message: one line, what is missing and what to do.
        excluded: the endpoints that the caller excluded, when that is why none is left.
    """

    def __init__(self, message: str = "", *, excluded: Collection[str] = ()) -> None:
        if not message:
            message = (
                f"every endpoint is excluded ({', '.join(sorted(excluded))})"
                if excluded
                else "no endpoint is known: no ranking has been read yet and no fallback endpoints were given. "
                "The policy needs `routing` "
                "and `mode: enforce`; if it has them, look at the balancer's `status().fault`"
            )
        super().__init__(message)
        self.excluded = frozenset(excluded)


class QueueError(TrimtabError):
    """Base class of the request queue's exceptions."""


class QueueFull(QueueError):
    """The queue holds `max_length` requests; nothing of the call was accepted.

    Attributes:
        retry_after_seconds: estimated time until there is room, from the recent start rate; at most 60.
        depth: requests waiting now.
    """

    def __init__(self, name: str, depth: int, retry_after_seconds: float) -> None:
        super().__init__(f"queue {name} is full: {depth} requests wait; try again in {retry_after_seconds:.1f} s")
        self.depth = depth
        self.retry_after_seconds = retry_after_seconds


class IdReused(QueueError):
    """An id is known already, with another payload; nothing of the call was accepted.

    Attributes:
        ids: the ids concerned.
    """

    def __init__(self, ids: tuple[str, ...]) -> None:
        super().__init__(
            f"id used before with another payload: {', '.join(ids)}; give each request an id of its own, or none"
        )
        self.ids = ids


class LeaseLost(QueueError):
    """The lease ran out before the request was settled. The worker that holds it now settles it.

    Attributes:
        ids: the requests concerned.
    """

    def __init__(self, ids: tuple[str, ...]) -> None:
        super().__init__(f"lease lost, another worker has the request: {', '.join(ids)}")
        self.ids = ids


class RequestDead(QueueError):
    """The request became a dead letter. `reason` describes its last failure."""

    def __init__(self, request_id: str, reason: str) -> None:
        super().__init__(f"request {request_id} was given up: {reason}")
        self.id = request_id
        self.reason = reason


class RequestExpired(QueueError):
    """The deadline passed before the request started."""

    def __init__(self, request_id: str) -> None:
        super().__init__(f"request {request_id} expired: its deadline passed before it started")
        self.id = request_id


class RequestCancelled(QueueError):
    """The request was cancelled. It has no result, even if its handler ran to completion."""

    def __init__(self, request_id: str) -> None:
        super().__init__(f"request {request_id} was cancelled")
        self.id = request_id


class UnknownRequest(QueueError):
    """The request was never enqueued, or its result has expired."""

    def __init__(self, request_id: str) -> None:
        super().__init__(
            f"request {request_id} is unknown: never enqueued, its result was dropped after its TTL, or Redis lost it"
        )
        self.id = request_id


class WaitTimedOut(QueueError, TimeoutError):
    """No result arrived within the timeout. The request itself continues."""

    def __init__(self, request_id: str, timeout_seconds: float) -> None:
        super().__init__(f"request {request_id} has no result after {timeout_seconds:g} s")
        self.id = request_id


class QueueUnavailable(QueueError, ConnectionError):
    """Redis did not answer within `timeout_seconds`, or refused. Calls may be repeated with the same id."""


class RedisFull(QueueFull, QueueUnavailable):
    """Redis is at `maxmemory`; nothing of the call was accepted. `retry_after_seconds` is not an estimate."""

    def __init__(self, name: str, depth: int, retry_after_seconds: float = 5.0) -> None:
        super().__init__(name, depth, retry_after_seconds)
        self.args = (
            (
                f"queue {name} is full: Redis is at maxmemory (OOM), with {depth} requests waiting; "
                "delete results once they are fetched, or raise maxmemory"
            ),
        )
