"""The request queue: at most `limit` requests in flight across the fleet, and none lost.

    RequestQueue        for threads and processes
    AsyncRequestQueue   for asyncio
    Request             one request of `enqueue_many`, with its id, priority, deadline, cost, and when it is due
    Job                 one leased request; what a handler is given
    Reject, Retry       what a handler raises to say what should become of its request
    Counters            the counters that the scripts keep, parsed
    Due                 when work that can wait is due, as `inspect()` tells it
    inspect_command, parse_inspection, between   read them in a pipeline of your own; rates of two readings

Both forms run the same Lua scripts; docs/internals/queue.md documents these for other languages.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

from trimtab.queue.counters import Counters, Due, Inspection
from trimtab.queue.job import DeadLetter, Job, Reject, Retry, to_json
from trimtab.queue.meter import Discontinuity, Window, between, inspect_command, parse_inspection

if TYPE_CHECKING:
    from trimtab.queue.asynchronous import AsyncRequestQueue
    from trimtab.queue.protocol import Request
    from trimtab.queue.synchronous import RequestQueue

__all__ = [
    "AsyncRequestQueue",
    "Counters",
    "DeadLetter",
    "Discontinuity",
    "Due",
    "Inspection",
    "Job",
    "Reject",
    "Request",
    "RequestQueue",
    "Retry",
    "Window",
    "between",
    "inspect_command",
    "parse_inspection",
    "to_json",
]

_LAZY_MODULES = {
    "AsyncRequestQueue": "trimtab.queue.asynchronous",
    "Request": "trimtab.queue.protocol",
    "RequestQueue": "trimtab.queue.synchronous",
}


def __getattr__(name: str) -> Any:
    """Import the one form that is used: redis.asyncio is not for those who need threads only."""
    if name not in _LAZY_MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    value = getattr(import_module(_LAZY_MODULES[name]), name)
    globals()[name] = value
    return value
