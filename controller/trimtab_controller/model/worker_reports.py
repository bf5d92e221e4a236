"""What a broker shows of its workers, before it is matched with a policy's pods."""

from collections.abc import Mapping
from typing import NamedTuple


class Heartbeat(NamedTuple):
    """A worker's latest report.

    Args:
        running: the tasks that it runs.
        started: how many it has ever started.
        heard_at: the Unix time of the reading that received it.
    """

    running: int
    started: int
    heard_at: float


class WorkerReports(NamedTuple):
    """One reading of a broker's workers.

    Args:
        heartbeats: by worker, named `NAME@HOST`, also those of other services; None if none were listened for.
        consumers: how many worker processes take from the queues; None if the broker does not count them.
        prefetched_since: when each prefetched task was first seen as such; empty if they were only sampled.
    """

    heartbeats: Mapping[str, Heartbeat] | None = None
    consumers: int | None = None
    prefetched_since: tuple[float, ...] = ()
