"""The latest reading of the stored jobs, with the history of their backlog."""

import asyncio
from collections import deque
from collections.abc import Container, Mapping
from typing import Any

from trimtab._clock import Clock
from trimtab.errors import QueueError
from trimtab_gateway.dashboard.viewer import Viewer
from trimtab_gateway.runtime.tasks import is_cancelled
from trimtab_gateway.services.service import JobQueues

READ_SECONDS = 2.0
"""The interval at which the jobs are read. A shorter one costs more Redis calls."""
HISTORY_POINTS = 360
"""The points of the chart. When they are used up, every second one is dropped, so that it covers twice the time."""
MAX_POINT_SECONDS = 1024.0
"""The coarsest step, with which the chart covers four days. A longer one hides short backlogs."""
TENANT_READ_SECONDS = 3.0
"""How long a tenant's page waits for Redis. After 5 s, the page would take the gateway for unreachable."""
TENANT_FAILURES_CALL = "GET /trimtab/jobs?status=failed"
"""How a tenant lists its failed jobs. It cannot run `trimtab queue`, which needs the gateway's Redis."""
_NO_READING: dict[str, Any] = {"queues": [], "failures": [], "batches": [], "storage": None, "problem": None}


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
        self.document = {**_NO_READING, **reading, "history": history}

    async def describe(
        self, queues: JobQueues | None, viewer: Viewer, policies: Container[str]
    ) -> dict[str, Any] | None:
        """Return the figures that a viewer of these policies may see. A tenant's are read for each call."""
        document = self.document
        if document is None:
            return None
        if viewer.tenant is not None:
            reading = {"problem": document["problem"]}
            if queues and not document["problem"]:
                reading = await _read_tenant(queues, viewer.tenant)
            history: dict[str, Any] = {"at": [], "queued": {}}
            document = {**_NO_READING, **reading, "history": history, "failures_command": TENANT_FAILURES_CALL}
        if viewer.models is not None:
            document = _select_services(document, policies)
        return document if viewer.is_operator else hide_ids(document)


async def _read_tenant(queues: JobQueues, tenant: str) -> dict[str, Any]:
    """Return a reading of one tenant's jobs, or else the problem."""
    try:
        async with asyncio.timeout(TENANT_READ_SECONDS):
            return await queues.inspect(tenant)
    except (QueueError, TimeoutError) as error:
        return {"problem": str(error) or "Redis does not answer"}


def _select_services(document: dict[str, Any], policies: Container[str]) -> dict[str, Any]:
    """Keep the jobs of some services. A batch that is not validated yet may turn out to be another's."""
    batches = (each for each in document["batches"] if each["services"])
    return document | {
        "queues": [queue for queue in document["queues"] if queue["policy"] in policies],
        "failures": [job for job in document["failures"] if job["service"] in policies],
        "batches": [batch for batch in batches if all(policy in policies for policy in batch["services"])],
    }


def hide_ids(document: dict[str, Any]) -> dict[str, Any]:
    """Remove the ids, which give access to the results, and the errors, which may quote an input."""
    hidden = dict.fromkeys(("id", "batch", "error", "last_error"))
    return document | {name: [row | hidden for row in document[name]] for name in ("failures", "batches")}
