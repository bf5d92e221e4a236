"""The latest reading of the stored jobs, with the history of their backlog."""

import asyncio
from collections import deque
from collections.abc import Mapping
from typing import Any

from trimtab._clock import Clock
from trimtab.errors import QueueError
from trimtab_gateway.request.headers import ADMIN_HEADER, TENANT_HEADER
from trimtab_gateway.runtime.tasks import is_cancelled
from trimtab_gateway.services.service import JobQueues

READ_SECONDS = 2.0
"""The interval at which the jobs are read. A shorter one costs more Redis calls."""
HISTORY_POINTS = 360
"""The points of the chart. When they are used up, every second one is dropped, so that it covers twice the time."""
MAX_POINT_SECONDS = 1024.0
"""The coarsest step, with which the chart covers four days. A longer one hides short backlogs."""
TENANT_FAILURES_CALL = "GET /trimtab/jobs?status=failed"
"""How a tenant lists its failed jobs. It cannot run `trimtab queue`, which needs the gateway's Redis."""


class JobFigures:
    """Keeps the figures current.

    Attributes:
        document: the figures as JSON; None until the first reading. It is replaced whole, so any thread may read it.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._points: deque[tuple[float, dict[str, int]]] = deque(maxlen=HISTORY_POINTS)
        self._point_seconds = READ_SECONDS
        self.document: dict[str, Any] | None = None

    async def follow(self, queues: JobQueues) -> None:
        """Read the jobs until cancelled. While Redis is unavailable, there is a problem and no figures."""
        while not is_cancelled():
            try:
                self.record(await queues.inspect())
            except QueueError as error:
                self.record({"problem": str(error)})
            await asyncio.sleep(READ_SECONDS)

    def record(self, reading: Mapping[str, Any]) -> None:
        """Publish a reading. The chart always ends with it."""
        now = self._clock.time()
        backlogs = {queue["policy"]: queue["backlog"] for queue in reading.get("queues", ())}
        points = [*self._points, (now, backlogs)]
        if not self._points or abs(now - self._points[-1][0]) >= self._point_seconds:
            self._points.append(points[-1])
        if len(self._points) == HISTORY_POINTS and self._point_seconds < MAX_POINT_SECONDS:
            self._points = deque(list(self._points)[::2], HISTORY_POINTS)
            self._point_seconds *= 2
        history = {
            "at": [at for at, _ in points],
            "queued": {policy: [counts.get(policy) for _, counts in points] for policy in backlogs},
        }
        empty: dict[str, Any] = {"queues": [], "failures": [], "batches": [], "storage": None, "problem": None}
        self.document = {**empty, **reading, "history": history}


def hide_other_tenants(document: Mapping[str, Any], headers: Mapping[str, str]) -> Mapping[str, Any]:
    """Remove the failures and batches that the viewer's API key does not cover. An error may quote a job's input."""
    jobs = document.get("jobs")
    if not jobs or TENANT_HEADER not in headers or ADMIN_HEADER in headers:
        return document
    tenant = headers[TENANT_HEADER]
    visible = {name: [row for row in jobs[name] if row["tenant"] == tenant] for name in ("failures", "batches")}
    return {**document, "jobs": {**jobs, **visible, "failures_command": TENANT_FAILURES_CALL}}


def hide_ids(document: Mapping[str, Any]) -> Mapping[str, Any]:
    """Remove the ids, which give access to the results, and the errors, which may quote an input."""
    jobs = document.get("jobs")
    if not jobs:
        return document
    hidden = dict.fromkeys(("id", "batch", "error", "last_error"))
    rows = {name: [row | hidden for row in jobs[name]] for name in ("failures", "batches")}
    return {**document, "jobs": {**jobs, **rows}}
