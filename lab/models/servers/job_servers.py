"""Kinds of plain servers that work off a backlog of jobs."""

from dataclasses import replace

from lab.models.servers.plain import ServerSpec

KINDS = {
    "queueing": ServerSpec("queue", slots=2),
    "refusing": ServerSpec("refuse", slots=2),
    "batching": ServerSpec("dynamic-batch", slots=8),
    "one-pass": ServerSpec("dynamic-batch", slots=8, batch_window_seconds=0.0),
    "parallel": ServerSpec("queue", slots=16),
}
BATCH_WINDOW_SHARE = 0.05
"""How long a server waits for a batch of long jobs to fill, as a share of their length."""


def describe_server(kind: str, job_seconds: float) -> ServerSpec:
    """Return a kind of server, with any batch window fitted to the jobs."""
    spec = KINDS[kind]
    if not spec.batch_window_seconds:
        return spec
    return replace(spec, batch_window_seconds=max(spec.batch_window_seconds, BATCH_WINDOW_SHARE * job_seconds))
