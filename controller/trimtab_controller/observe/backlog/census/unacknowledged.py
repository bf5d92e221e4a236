"""Tell the unacknowledged tasks that wait from those that run, and from those of a killed worker.

A worker that acknowledges a task at its end leaves it among the prefetched ones while it runs. Such tasks therefore
count as running as far as workers are busy, until a task is seen to run without being unacknowledged.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from math import inf

from trimtab_controller.model.backlog import BacklogFlow, BacklogView
from trimtab_controller.model.worker_reports import Heartbeat
from trimtab_controller.observe.backlog.waiting import WaitTracker


class UnacknowledgedTasks:
    """The state of one policy's workers between readings."""

    def __init__(self) -> None:
        self._reports: dict[str, Heartbeat] = {}
        self._idle_at: dict[str, float] = {}
        """By instance, a time after which it has been seen without a task."""
        self._acknowledges_early = False
        self._unacknowledged = 0
        self._not_waiting = 0
        self._waits = WaitTracker()

    def follow(
        self,
        view: BacklogView,
        workers: Sequence[str],
        heard: Mapping[str, Heartbeat],
        prefetched_since: Sequence[float],
        at: float,
    ) -> BacklogView:
        """Return the reading, with the running and the stranded tasks taken out of the prefetched ones.

        Args:
            workers: the instances that may hold a task.
        """
        busy_slots = sum(_count_busy_slots(self._reports.get(name), heard.get(name)) for name in workers)
        self._record_heartbeats(workers, heard)
        self._unacknowledged = view.prefetched + view.scheduled
        stranded = min(self._count_stranded(workers, prefetched_since), view.prefetched)
        running = 0 if self._acknowledges_early else min(busy_slots, view.prefetched - stranded)
        view = self._without_tasks(view, running + stranded, at)
        return replace(
            view,
            running=max(view.running or 0, running) if running else view.running,
            stranded=view.stranded + stranded,
            awaiting_worker=view.awaiting_worker + stranded,
        )

    def _record_heartbeats(self, workers: Sequence[str], heard: Mapping[str, Heartbeat]) -> None:
        """Note which workers have been idle, and whether a task has run without being unacknowledged."""
        ran_throughout = 0
        for name in workers:
            last, report = self._reports.get(name), heard.get(name)
            if last is None or report is None or report.heard_at <= last.heard_at:
                continue
            newly_started = abs(report.started - last.started)
            ran_throughout += max(min(last.running, report.running - newly_started), 0)
            if not (report.running or newly_started):
                self._idle_at[name] = last.heard_at
        self._acknowledges_early |= ran_throughout > self._unacknowledged
        latest = self._reports | dict(heard)
        self._reports = {name: latest[name] for name in workers if name in latest}
        self._idle_at = {name: self._idle_at[name] for name in workers if name in self._idle_at}

    def _count_stranded(self, workers: Sequence[str], prefetched_since: Sequence[float]) -> int:
        """Return the tasks that were already held when every worker was last idle, and so are not theirs."""
        all_idle_at = min((self._idle_at.get(name, -inf) for name in workers), default=-inf)
        return sum(since < all_idle_at for since in prefetched_since)

    def _without_tasks(self, view: BacklogView, not_waiting: int, at: float) -> BacklogView:
        """Return the reading without its oldest prefetched tasks, which do not wait."""
        flow = view.flow and _flow_without(view.flow, not_waiting, self._not_waiting)
        self._not_waiting = not_waiting
        waits = self._waits.update(at, view.waiting - not_waiting, flow.stayed if flow else None)
        if not not_waiting:
            return replace(view, flow=flow)
        oldest_seconds = waits.oldest_seconds if flow or not waits.count else None
        max_seconds = waits.max_seconds if view.flow or not view.why_only_length else None
        return replace(
            view,
            prefetched=view.prefetched - not_waiting,
            flow=flow,
            oldest_wait_seconds=oldest_seconds,
            max_wait_seconds=max_seconds,
        )


def _count_busy_slots(last: Heartbeat | None, report: Heartbeat | None) -> int:
    """Return how many tasks a worker may be running.

    A pool with one slot reports no running task, and is silent during one. So is any pool while it stops.
    """
    if report is None:
        return max(last.running if last else 0, 1)
    has_started_one = last is None or report.started != last.started
    return max(report.running, int(has_started_one))


def _flow_without(flow: BacklogFlow, tasks: int, tasks_before: int) -> BacklogFlow:
    """Return the flow without some prefetched tasks of this reading, and of the previous one."""
    flow = replace(flow, still_prefetched=max(flow.still_prefetched - tasks, 0))
    return replace(flow, before=max(flow.before - tasks_before, flow.stayed))
