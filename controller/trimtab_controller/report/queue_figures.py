"""The dashboard's figures of a policy's request queues. They are read on request, so they cost a tick nothing."""

import threading
from collections.abc import Callable, Sequence
from dataclasses import asdict
from typing import Any

from trimtab.contract import JOBS_QUEUE
from trimtab.errors import QueueError
from trimtab.queue import Inspection
from trimtab_common.errors import DependencyError
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.queue_summary import QueueMeter


class QueueFigures:
    """Summarizes queues for any thread.

    Args:
        inspect: reads the named queues of a policy from Redis.
    """

    def __init__(self, inspect: Callable[[str, Sequence[str]], list[Inspection]]) -> None:
        self._inspect = inspect
        self._meter = QueueMeter()
        self._lock = threading.Lock()  # also keeps viewers from using up the connections that ticks need

    def describe(self, policy: LoadPolicy) -> dict[str, Any]:
        """Return the summaries of a policy's queues that have been used, or why they cannot be read, as JSON."""
        concurrency = policy.spec.concurrency
        names = list(dict.fromkeys(["model_requests" if concurrency is None else concurrency.queue, JOBS_QUEUE]))
        with self._lock:
            try:
                readings = zip(names, self._inspect(policy.key, names), strict=True)
            except (QueueError, DependencyError) as error:
                return {"queues": [], "problem": str(error)}
            used = [self._meter.summarize(policy.key, name, seen) for name, seen in readings if seen.counters.arrivals]
        return {"queues": list(map(asdict, used)), "problem": None}
