"""The picker's counts that must return to zero after the last request."""

import asyncio
from collections import Counter
from math import ceil

from trimtab_gateway.envoy.picker import Picker

MAX_CHECKS = 200


async def find_leaks(picker: Picker, interval_seconds: float) -> dict[str, int]:
    """Give abandoned requests time to expire, and return the counts that remain."""
    await asyncio.sleep(0)
    for _ in range(MAX_CHECKS):
        if not _count_resources(picker):
            break
        await asyncio.sleep(interval_seconds)
    return _count_resources(picker)


def _count_resources(picker: Picker) -> dict[str, int]:
    counts = Counter(
        assignments=len(picker.directory.shared.assignments),
        timed_bodies=len(picker.awaiting_activity),
        deadlines=len(picker.wait_deadlines),
        bytes=picker.body_budget.used_bytes + picker.directory.proxy_buffers.used_bytes,
    )
    for service in picker.directory:
        counts.update(waiting=len(service.hold_queue.waiters), permits=service.hold_queue.ledger.held)
        counts.update(downloads=len(service.hold_queue.meter.downloads))
        for engine in service.pool.engines:
            capacity = engine.state.capacity
            counts.update(
                in_flight=ceil(abs(engine.stats.in_flight)),
                downloads=abs(engine.state.downloads),
                predictions=abs(engine.state.predictions.in_flight),
                claims=abs(capacity.claims.granted) + abs(capacity.claims.pending),
                samples=len(capacity.learner._in_flight),  # noqa: SLF001 - no public view
                attempts=len(engine.health.progress._open),  # noqa: SLF001 - no public view
            )
    return {name: count for name, count in counts.items() if count}
