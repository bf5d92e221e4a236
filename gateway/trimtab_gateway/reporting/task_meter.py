"""Counts the time and the outcomes of the tasks that this gateway accounts for. This module is pure."""

from collections import defaultdict
from dataclasses import dataclass
from math import inf

from trimtab_common.traffic_report import Activity
from trimtab_gateway.engines.tasks import MAX_POLL_GAP_SECONDS, Task
from trimtab_gateway.pool.pool import Pool
from trimtab_gateway.pool.server import Engine


@dataclass(slots=True)
class _Account:
    """What has been counted for a task. A late poll reopens one, which then adds only the difference."""

    engine: Engine
    awaits_outcome: bool = False
    late_at: float = inf
    busy_seconds: float = 0.0
    open_seconds: float = 0.0  # not yet added to those of the completions


class TaskMeter:
    """Adds one service's tasks to the totals, and to each endpoint's activity. Times are monotonic."""

    def __init__(self, pool: Pool, counts: defaultdict[str, float], activity: defaultdict[str, Activity]) -> None:
        self._pool = pool
        self._counts = counts
        self._activity = activity
        self._accounts: dict[Task, _Account] = {}

    def follow(self, task: Task, engine: Engine, late_at: float, *, submission_seconds: float) -> None:
        """Count a task's end as the outcome of its submission."""
        account = self._accounts.setdefault(task, _Account(engine))
        account.awaits_outcome = True
        account.late_at = late_at
        account.open_seconds += submission_seconds

    def count_progress(self, now: float) -> float:
        """Count what has happened since the last call, and return the longest time that a task has had on a server."""
        engines = set(self._pool.members.all_engines)
        longest_seconds = 0.0
        for engine in engines:
            for task in engine.state.tasks.open:
                if task.streams:  # another gateway may have had its submission
                    self._accounts.setdefault(task, _Account(engine))
                if task.ids:
                    longest_seconds = max(longest_seconds, task.worked_until - task.submitted_at)
        for task, account in list(self._accounts.items()):
            longest_seconds = max(longest_seconds, task.worked_until - task.submitted_at)
            if task.seconds > account.busy_seconds:
                self.add_busy_time(account.engine, task.seconds - account.busy_seconds)
                account.open_seconds += task.seconds - account.busy_seconds
                account.busy_seconds = task.seconds
            if task.has_ended:
                self._count_end(task, account, now)
                if now - max(task.worked_until, task.polled_at) > MAX_POLL_GAP_SECONDS:
                    del self._accounts[task]
            elif account.engine not in engines:
                self._counts["failures"] += account.awaits_outcome
                del self._accounts[task]
        return longest_seconds

    def add_busy_time(self, engine: Engine, seconds: float) -> None:
        """Count time that tasks have spent in an engine's slots."""
        self._activity[engine.endpoint].busy_seconds += seconds
        self._counts["busy_seconds"] += seconds

    def _count_end(self, task: Task, account: _Account, now: float) -> None:
        if task.worked_until > account.late_at:
            self._counts["late"] += 1
            account.late_at = inf
        seconds = account.open_seconds
        completions = float(account.awaits_outcome)
        if not (seconds or completions):
            return
        self._counts["completions"] += completions
        self._counts["completed_seconds"] += seconds
        ended = Activity(finished=completions, finished_seconds=seconds, timed=completions, timed_seconds=seconds)
        ended.unnoticed_seconds = max(min(now, task.expires_at) - task.worked_until, 0.0)
        self._activity[account.engine.endpoint].add(ended)
        account.open_seconds = 0.0
        account.awaits_outcome = False
