"""Add up a service's queues: that of its Python workers, and that of its HTTP jobs.

Both are demand in the same way. Gateways leave their requests out of the admission counters, so each counts once.
"""

from dataclasses import replace
from operator import attrgetter

from trimtab_controller.model.snapshot import QueueView, ServiceSnapshot, Unknown, known


def total_queue(service: ServiceSnapshot) -> QueueView | None:
    """Return both queues as one; None if the policy has neither, or if one is unreadable.

    `has_counters` stays that of the workers' queue, because it shows that callers use it in place of the gateway.
    """
    if isinstance(service.queue, Unknown) or isinstance(service.jobs, Unknown):
        return None
    queue = known(service.queue)
    jobs = known(service.jobs)
    if jobs is None:
        return queue
    if queue is None:
        return replace(jobs, has_counters=False)
    with_most_due = max(queue, jobs, key=lambda each: sum(step.requests for step in each.due))
    return QueueView(
        depth=queue.depth + jobs.depth,
        in_flight=queue.in_flight + jobs.in_flight,
        has_counters=queue.has_counters,
        due=tuple(sorted((*queue.due, *jobs.due), key=attrgetter("at"))),
        due_starts=queue.due_starts + jobs.due_starts,
        takes=with_most_due.takes,
    )
