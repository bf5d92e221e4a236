"""Whether a service holds requests for their model, and submissions for a task's end. This module is pure."""

from math import inf

from trimtab_gateway.pool.pool import Pool
from trimtab_gateway.pool.server import ServerPool
from trimtab_gateway.request.headers import Request


def holds_for_models(pool: Pool) -> bool:
    """Return whether requests may wait for their model without any stated limit."""
    return pool.settings.may_infer_slots and pool.swaps_models


def holds_tasks(pool: Pool) -> bool:
    """Return whether the user has turned on admission control, so that tasks take slots."""
    return pool.settings.admission is not None and pool.settings.may_hold_tasks


def is_task_job(pool: ServerPool, request: Request) -> bool:
    """Return whether a request is a job that holds a slot until its task ends."""
    return not request.traffic.has_caller and pool.routes.classify(request).route.has_task_status


def holds_submission(pool: Pool, request: Request) -> bool:
    """Return whether a request waits until a slot is free of tasks. A bound one could not get another server."""
    if is_task_job(pool, request):
        return True
    is_free = request.holder is None and request.traffic.has_caller
    if not (holds_tasks(pool) and is_free and pool.routes.classify(request).starts_task):
        return False
    return bool(pool.settings.slots) or any(engine.state.capacity.slots < inf for engine in pool.engines)
