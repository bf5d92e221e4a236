"""The work that an engine continues after it has answered its submission. This module is pure.

A task's end shows in the server's count of its work, in the end of a stream that awaits it, or in the end of its polls.
The jobs process reads the status of its own tasks, and reports their ends.
"""

from collections import deque
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from itertools import islice
from math import inf
from operator import attrgetter
from statistics import median_low

from trimtab_gateway.capacity.record import Capacity

TASK_SECONDS = 3.0
"""How long a task counts after its submission or a poll, at least. More also counts tasks that have long ended."""
JOB_SECONDS = 15.0
"""How long a job's task counts after a poll. Less frees its slot during a slow poll; more idles it after a crash."""
SESSION_SECONDS = 10.0
"""How long a new session counts. With less, clients that connect together all get the same idle server."""
MIN_POLL_GAP_SECONDS = 0.2
"""Requests that are closer together count as one poll, such as a status and the download that follows it."""
MAX_POLL_GAP_SECONDS = 60.0
"""A task that is polled less often than this counts only briefly after each poll."""
OVERDUE_FACTOR = 2.0
"""A poll is overdue after this multiple of the last gap. Less loses the tasks of clients that back off."""
SAMPLES = 16
"""The gaps between polls and the ended tasks from which to estimate. More follow a change of clients later."""
REPORT_SECONDS = 10.0
"""How long a server's report of its queue applies."""
RESULT_SECONDS = 300.0
"""How long a client may still come for a result. No protocol says when it has given up."""
IDLE_SHARE = 0.1
"""A slot may idle for this part of the time because ends are seen late. With less, more tasks queue in the server."""
MAX_TASKS = 1000
"""Bounds the memory, and the time for counting."""


@dataclass(slots=True, eq=False)
class Task:
    """One task. Times are monotonic.

    Attributes:
        ids: empty if only the server's count shows it.
        is_own: whether this gateway has submitted it or has its stream, and so accounts for it.
        unfinished_at: the last time at which it is known not to have ended.
        worked_until: the best estimate of its end, if nothing more is heard of it.
        expires_at: when it counts as ended without further evidence.
        started_at: when it got a slot, if the server works in order.
        polled_until: when its next poll is overdue.
        streams: the open responses that await it.
        has_job: whether one of this gateway's jobs follows it.
    """

    ids: Collection[str]
    submitted_at: float
    unfinished_at: float
    worked_until: float
    expires_at: float
    is_own: bool = False
    sessions: Collection[str] = ()
    started_at: float = inf
    polled_at: float = -inf
    polled_until: float = -inf
    streams: int = 0
    has_ended: bool = False
    has_job: bool = False

    @property
    def seconds(self) -> float:
        """Its time in a slot so far."""
        return max(self.worked_until - self.started_at, 0.0)

    @property
    def is_fetched(self) -> bool:
        """Whether its client was still asking for it at its end."""
        return self.polled_until >= self.worked_until


class Tasks:
    """One engine's tasks and new sessions. Times are monotonic.

    Attributes:
        open: the tasks that have not ended, oldest first, whoever has submitted them.
    """

    def __init__(self, capacity: Capacity) -> None:
        self._capacity = capacity
        self.open: dict[Task, None] = {}
        self._by_key: dict[str, Task] = {}  # also the ended ones, for which a client may return
        self._sessions: deque[float] = deque(maxlen=MAX_TASKS)
        self._poll_gaps: deque[float] = deque(maxlen=SAMPLES)
        self._proven_and_open_seconds: deque[tuple[float, float]] = deque(maxlen=SAMPLES)
        self._streamed = 0
        self._reported = 0.0
        self._reported_at = self._submitted_at = -inf
        self._has_full_report = False

    @property
    def count(self) -> float:
        """The load beyond the requests in flight, which include the streams that await a task."""
        return max(self._reported, len(self.open) - self._streamed) + len(self._sessions)

    @property
    def unfinished(self) -> int:
        """The tasks that run or wait in the server."""
        return max(round(self._reported), len(self.open))

    @property
    def own(self) -> int:
        """Those of them that this gateway accounts for."""
        return sum(task.is_own for task in self.open)

    @property
    def jobs(self) -> int:
        """Those of them that this gateway's jobs follow."""
        return sum(task.has_job for task in self.open) if self.open else 0

    @property
    def own_slots(self) -> int:
        """The slots that this gateway's tasks take."""
        return self._without_unseen_ends(self.own) if self.open else 0

    @property
    def taken_slots(self) -> int:
        """The slots that all tasks take."""
        seen = max(round(self._reported), self._without_unseen_ends(len(self.open)))
        return max(seen, self.own_slots + self._capacity.claims.tasks_elsewhere)

    @property
    def were_seen(self) -> bool:
        """Whether the engine has recently had a task with an id."""
        return bool(self._by_key)

    def has_unfetched(self, now: float) -> bool:
        """Return whether a client may still come for a result."""
        recent = (task for task in self._by_key.values() if now - task.worked_until < RESULT_SECONDS)
        return any(task.is_own and not task.is_fetched for task in recent)

    def _without_unseen_ends(self, count: int) -> int:
        """Discount open tasks by Little's law, or short tasks with slow polls would leave their server idle."""
        open_seconds = sum(seconds for _, seconds in self._proven_and_open_seconds)
        if self._has_full_report or not open_seconds:
            return count
        proven_share = sum(seconds for seconds, _ in self._proven_and_open_seconds) / open_seconds
        jobs = self.jobs  # their ends are seen
        return min(jobs + int((count - jobs) * proven_share / (1.0 - IDLE_SHARE)), count)

    # Observations

    def record_submission(
        self, ids: Collection[str], now: float, *, sent_at: float = inf, sessions: Collection[str] = ()
    ) -> Task:
        """Open a task that the server has accepted, and that a client may poll by any of these ids."""
        self._submitted_at = now
        self._capacity.claims.tasks += self._capacity.has_no_queue
        newest = next(reversed(self.open), None)
        if newest is not None and not (newest.is_own or newest.ids) and newest.submitted_at >= sent_at:
            del self.open[newest]  # a report has overtaken the response
        elif now - self._reported_at <= REPORT_SECONDS and self._reported:
            self._reported += 1  # until the next report
        if self._sessions and sessions:
            self._sessions.popleft()  # its work has come
        task = self._add(ids, now)
        task.is_own = True
        task.sessions = sessions
        return task

    def record_session(self, now: float) -> None:
        """Count a new session, whose work is yet to come."""
        self._sessions.append(now)

    def record_poll(self, key: str, now: float) -> None:
        """Keep a task open until its next poll is overdue, unless the server's own count says more."""
        if self._has_full_report and key not in self._by_key:
            return
        task = self._by_key.get(key) or self._add([key], now)
        previous_at = max(task.polled_at, task.submitted_at)
        gap_seconds = now - previous_at
        is_regular = MIN_POLL_GAP_SECONDS <= gap_seconds < MAX_POLL_GAP_SECONDS
        if gap_seconds >= MIN_POLL_GAP_SECONDS:
            task.polled_at = now
        if is_regular:
            self._poll_gaps.append(gap_seconds)
        task.polled_until = max(task.polled_until, now + self._patience_seconds(gap_seconds if is_regular else 0.0))
        task.expires_at = max(task.expires_at, task.polled_until)
        if self._has_full_report or task.has_job:
            return
        if is_regular:
            task.unfinished_at = previous_at
            task.worked_until = now - gap_seconds / 2
        self._open(task)

    def record_job_poll(self, key: str, now: float) -> None:
        """Keep a job's task open. This fetches no result, for which its client is yet to come."""
        task = self._by_key.get(key) or self._add([key], now)
        task.has_job = task.is_own = True
        task.expires_at = now + JOB_SECONDS
        if not self._has_full_report:
            task.unfinished_at = task.worked_until = now
            self._open(task)

    def record_job_end(self, key: str, now: float) -> None:
        """End a job's task, unless the server's own count has done so."""
        for task in self._named([key]):
            task.unfinished_at = task.worked_until = now
            self._end(task, now)

    def record_stream(self, names: Collection[str], now: float) -> None:
        """Keep the tasks of these ids or sessions open. The caller must call `record_stream_end`."""
        tasks = self._named(names) or [self._add(names, now)]
        for task in tasks:
            self._streamed += not task.streams
            task.streams += 1
            task.is_own = True

    def record_stream_end(self, names: Collection[str], now: float) -> None:
        """End the tasks for which no other stream waits."""
        for task in self._named(names):
            if task.streams > 1:
                task.streams -= 1
            elif task.streams:
                task.unfinished_at = task.worked_until = task.polled_until = now
                self._end(task, now)

    def record_report(self, count: float, asked_at: float, *, is_full: bool = False) -> None:
        """Take the server's own count. One that was asked for before a submission may lack that.

        Args:
            is_full: whether it covers both the running and the waiting tasks, and so shows their ends.
        """
        self._reported_at = asked_at
        self._has_full_report = is_full
        self._reported = count
        if not count and asked_at > self._submitted_at:
            self._capacity.claims.tasks = 0
        if not is_full:
            return
        covered = [task for task in self.open if task.submitted_at < asked_at]
        for position, task in enumerate(covered):
            if position < len(covered) - count:
                task.worked_until = (task.unfinished_at + asked_at) / 2
                self._end(task, asked_at)
            else:
                task.unfinished_at = task.worked_until = asked_at
                task.expires_at = max(task.polled_until, asked_at + REPORT_SECONDS)
        for _ in range(min(round(count), MAX_TASKS) - len(self.open)):
            self._add((), asked_at)

    def refresh(self, now: float) -> None:
        """End the tasks of which nothing is heard any more. Call this regularly."""
        if now - max(self._reported_at, self._submitted_at) > REPORT_SECONDS:
            self._capacity.claims.tasks = 0
        if now - self._reported_at > REPORT_SECONDS:
            self._reported = 0.0
            self._has_full_report = False
        while self._sessions and now - self._sessions[0] >= SESSION_SECONDS:
            self._sessions.popleft()
        if self.open:
            self._expire(now)
        while self._by_key:
            key, oldest = next(iter(self._by_key.items()))
            if not oldest.has_ended or now - oldest.worked_until < RESULT_SECONDS:
                break
            del self._by_key[key]

    # Helpers

    def _expire(self, now: float) -> None:
        overdue = []
        for task in self.open:
            if task.streams:
                task.worked_until = now
            elif task.expires_at <= now and not self._has_full_report:
                overdue.append(task)
        for task in sorted(overdue, key=attrgetter("worked_until")):
            if task.worked_until == task.submitted_at and not task.is_fetched:  # nothing was ever heard of it
                task.worked_until = task.expires_at
            self._end(task, task.expires_at)

    def _patience_seconds(self, gap_seconds: float = 0.0) -> float:
        """Return the time after which a poll is overdue, given the task's last gap."""
        usual_seconds = median_low(self._poll_gaps) if self._poll_gaps else 0.0
        return max(TASK_SECONDS, OVERDUE_FACTOR * (gap_seconds or usual_seconds))

    def _named(self, names: Iterable[str]) -> list[Task]:
        wanted = set(names)
        return [task for task in self.open if not wanted.isdisjoint((*task.ids, *task.sessions))]

    def _add(self, ids: Collection[str], now: float) -> Task:
        task = Task(ids, now, unfinished_at=now, worked_until=now, expires_at=now + self._patience_seconds())
        self._by_key |= dict.fromkeys(ids, task)
        while len(self._by_key) > MAX_TASKS:
            del self._by_key[next(iter(self._by_key))]
        self._open(task)
        return task

    def _open(self, task: Task) -> None:
        if task in self.open:
            return
        task.has_ended = False
        self.open[task] = None
        if len(self.open) <= self._capacity.slots:
            task.started_at = min(task.started_at, task.worked_until)
        elif task.started_at < inf:  # it was taken for ended, and its slot has been passed on
            task.started_at = inf
        if len(self.open) > MAX_TASKS:
            self._end(next(iter(self.open)), task.worked_until)

    def _end(self, task: Task, noticed_at: float) -> None:
        """End a task, and pass its slot to the next."""
        del self.open[task]
        task.has_ended = True
        self._streamed -= bool(task.streams)
        task.streams = 0
        if task.is_own and not task.has_job:
            sample = task.unfinished_at - task.submitted_at, noticed_at - task.submitted_at
            self._proven_and_open_seconds.append(sample)
        for successor in islice(self.open, int(min(self._capacity.slots, MAX_TASKS))):
            if successor.started_at == inf:
                successor.started_at = max(task.worked_until, successor.submitted_at)
