"""Keep most of the replicas for a burst's arrivals, until the error budget that its late tasks have spent is earned."""

from math import ceil

from trimtab_controller.decide.replicas.methods.backlog.workers import Workers
from trimtab_controller.decide.replicas.size.floor import Floor
from trimtab_controller.model.backlog import BacklogView
from trimtab_controller.model.backlog_state import BacklogState, WorkerReserve
from trimtab_controller.model.reason import Code

LATE_SHARE = 0.8
"""A task counts as late once it has waited for this part of the target."""
BUDGET_SHARE = 0.4
"""The part of the error budget for tasks that are seen to be late. Lower keeps the reserve for longer."""
RESERVE_SHARE = 0.8
"""The share of the replicas for a burst's arrivals that stays. Those for a batch do not, since it may never return."""
MAX_RESERVE_SECONDS = 3 * 3600.0
"""The longest that a reserve stays. It is wasted if the burst does not return."""


def charge_late_tasks(workers: Workers, backlog: BacklogView, state: BacklogState) -> WorkerReserve:
    """Extend the reserve by the time in which the usual load earns the budget for this tick's late tasks."""
    if state.growth.useful_replicas is not None:  # replicas do not help
        return WorkerReserve()
    before = state.reserve if state.reserve.until > workers.now else WorkerReserve(until=workers.now)
    if backlog.flow is None or not _are_tasks_late(workers, backlog, state):
        return state.reserve
    usual_seconds = backlog.flow.seconds * max(workers.ready / max(state.lasting_size, 1.0), 1.0)
    until = before.until + usual_seconds / (BUDGET_SHARE * workers.allowed_late_share)
    replicas = ceil(RESERVE_SHARE * min(state.lasting_size, workers.max_replicas))
    return WorkerReserve(max(before.replicas, replicas), min(until, workers.now + MAX_RESERVE_SECONDS))


def reserve_floor(workers: Workers, reserve: WorkerReserve) -> Floor | None:
    """Return the running replicas that the reserve keeps; None once it has ended."""
    if reserve.until <= workers.now:
        return None
    replicas = min(reserve.replicas, workers.replicas)
    return Floor(replicas, Code.SurgeReserve(replicas=replicas, minutes=(reserve.until - workers.now) / 60.0))


def _are_tasks_late(workers: Workers, backlog: BacklogView, state: BacklogState) -> bool:
    """Return whether the oldest task may be late, and has stayed for a tick or stands in a backlog that long."""
    flow = backlog.flow
    late_seconds = LATE_SHARE * workers.target_seconds
    if flow is None or (backlog.oldest_wait_seconds or 0.0) + flow.seconds <= late_seconds:
        return False
    return flow.stayed > 0 or backlog.waiting > late_seconds * state.rates.speed.per_second * workers.ready
