"""A Redis-backed request queue with a fleet-wide concurrency limit and at-least-once delivery.

    RequestQueue        for threads and processes
    AsyncRequestQueue   for asyncio
    Request             one request for `enqueue_many`
    Job                 one leased request, as passed to a handler
    Reject, Retry       exceptions with which a handler decides what happens to its request
    Status              where one request stands, as reported by `status()`
    Counters            the queue's cumulative counters
    Due                 a group of deferred requests, as reported by `inspect()`

`inspect_command` and `parse_inspection` read the counters in your own pipeline, and `between` computes rates from two
readings. Both queues run the same Lua scripts, which docs/queue-protocol.md documents for other languages.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

from trimtab.queue.counters import Counters, Due, Inspection
from trimtab.queue.job import DeadLetter, Job, Reject, Retry, to_json
from trimtab.queue.meter import Discontinuity, Window, between, inspect_command, parse_inspection
from trimtab.queue.status import Status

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
    "Status",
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
    """Import a queue class on first use, so that programs load only the one they need."""
    if name not in _LAZY_MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    value = getattr(import_module(_LAZY_MODULES[name]), name)
    globals()[name] = value
    return value
