"""Snapshots of a policy's request queues, for the dashboard."""

from collections.abc import Sequence
from typing import Any

from redis import Redis

from trimtab.queue import Inspection, inspect_command, parse_inspection
from trimtab_controller.clients.redis import redis_errors


def inspect_queues(client: Redis, policy: str, names: Sequence[str]) -> list[Inspection]:
    """Read the named queues in one round trip. May raise `DependencyError` or `QueueError`."""
    pipeline: Any = client.pipeline(transaction=False)
    for name in names:
        pipeline.execute_command(*inspect_command(policy, name))
    with redis_errors():
        return [parse_inspection(reply) for reply in pipeline.execute(raise_on_error=False)]
