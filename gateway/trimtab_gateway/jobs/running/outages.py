"""Judges by the other jobs whether a failure is the job's fault or an outage. It has no clock and does no I/O.

A failure is the job's fault if it repeats on a server that has meanwhile completed another job for the same model.
While all jobs of a lane fail, that lane slows to the pace of a queue worker in an outage, and loses no job.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum, auto
from math import inf
from typing import NamedTuple, TypeVar

from trimtab.queue.outage import FIRST_SCAN_JOBS, OutagePace
from trimtab_gateway.jobs.lanes import Lane
from trimtab_gateway.jobs.running.retries import Kind, Outcome
from trimtab_gateway.jobs.storage.store import MAX_ATTEMPTS

ISOLATED_ATTEMPT = 3
"""From this attempt on, jobs run one at a time, so that one that crashes a server takes no other with it."""
FAILURES_BEFORE_PAUSE = 3
"""Jobs that fail in a row before their lane pauses. With fewer, a few bad jobs would slow the others."""
LONE_JOB_SECONDS = 15.0
"""How long a job is retried if there is no other to compare it with. Its caller waits that long for the error."""
PATIENCE_FACTOR = 6
"""Each further unfinished job multiplies that time by this, since it becomes less likely that all of them are bad."""
BUSY_SECONDS = 300.0
"""The least such time if the server asks for a later attempt. Loading a large model takes minutes."""
MIN_DELAY_SECONDS = 0.5
MAX_DELAY_SECONDS = 30.0
"""A longer delay loads a failing server less, and holds a job back for longer after an outage."""
MAX_REMEMBERED = 100_000
"""Bounds memory, because a job that is cancelled, or that ends at another gateway, is never forgotten otherwise."""

Key = TypeVar("Key")
Value = TypeVar("Value")


class Attempt(NamedTuple):
    """One run of a job. Times are monotonic.

    Attributes:
        number: the queue's count, which leaves out the runs that were released.
        server: the address that got it; empty if none did.
    """

    job_id: str
    lane: Lane
    number: int
    server: str
    enqueued_at: float
    sent_at: float
    ended_at: float


class Action(Enum):
    """What becomes of a job that has failed."""

    RELEASE = auto()
    """It returns to the queue, and the attempt is not counted."""
    RETRY = auto()
    FAIL = auto()


class Verdict(NamedTuple):
    """An action, and the delay before the next attempt."""

    action: Action
    delay_seconds: float = 0.0


@dataclass(slots=True)
class _Streak:
    """The failures of one server and model between two successes. If one of those jobs succeeds, all are excused."""

    is_excused: bool = False


@dataclass(slots=True)
class _Server:
    """One server's results for one model."""

    last_success: Attempt | None = None
    streak: _Streak = field(default_factory=_Streak)


@dataclass(slots=True)
class _FailedJob:
    """A job's failures.

    Attributes:
        evidence: the one that counts against it if it repeats.
        streak: the one to which that belongs.
        outage: the failures of its lane among which its first one was.
    """

    since: float
    streak: _Streak
    outage: LaneOutage | None
    evidence: Attempt | None = None
    server: str = ""
    failures: int = 0
    unanswered: int = 0


@dataclass(slots=True)
class LaneOutage:
    """A lane's failures since the last success for its model.

    Attributes:
        began_at: when the first of them was sent.
        since: the same, not counting the time before a gap in which no server got a job.
        last_failure_at: of an attempt that a server got.
        suspect_ids: the jobs that had also failed before that success, and so do not suggest an outage.
        pace: None unless the lane is paused.
    """

    outcome: Outcome
    began_at: float
    since: float = inf
    last_attempt_at: float = -inf
    last_failure_at: float = -inf
    job_ids: set[str] = field(default_factory=set)
    suspect_ids: set[str] = field(default_factory=set)
    pace: OutagePace | None = None


class Outages:
    """The failures of one queue's jobs at this gateway.

    Attributes:
        lanes: those whose last job has failed.
    """

    def __init__(self, max_seconds: float) -> None:
        self._max_seconds = max_seconds
        self._jobs: dict[str, _FailedJob] = {}
        self._servers: dict[tuple[str, str], _Server] = {}  # by address and model
        self._recovered_at = -inf  # when a job last succeeded after it had failed
        self.lanes: dict[Lane, LaneOutage] = {}

    def allowed_starts(self, lane: Lane, now: float) -> float:
        """Return how many jobs of a lane may start now."""
        pace = outage.pace if (outage := self.lanes.get(lane)) else None
        if pace is None:
            return inf
        return 0 if pace.wait_seconds(now) else 1

    def record_start(self, lane: Lane, now: float) -> bool:
        """Use up a paused lane's turn, and return whether the lane may be paused only for its first jobs."""
        outage = self.lanes.get(lane)
        if outage is None or outage.pace is None:
            return False
        outage.pace.claim_turn(now)
        return outage.outcome.kind not in (Kind.NO_SERVER, Kind.NO_ROOM)

    def describe(self) -> dict[Lane, str]:
        """Return why each paused lane is paused. Waits for a slot are left out."""
        paused = {lane: outage.outcome for lane, outage in self.lanes.items() if outage.pace}
        return {lane: outcome.reason for lane, outcome in paused.items() if outcome.kind is not Kind.NO_ROOM}

    def forget_lanes_except(self, active: set[Lane], now: float) -> None:
        """Forget the other lanes, unless they may still have a job that is delayed."""
        for lane in self.lanes.keys() - active:
            if now - self.lanes[lane].last_attempt_at > 2 * MAX_DELAY_SECONDS:
                del self.lanes[lane]

    def last_server(self, job_id: str) -> str:
        """Return the address on which a job has last failed; empty if there is none."""
        return job.server if (job := self._jobs.get(job_id)) else ""

    def may_crash_server(self, job_id: str, attempt_number: int) -> bool:
        """Return whether a job must not run beside another such job."""
        job = self._jobs.get(job_id)
        unanswered = job.unanswered if job and not job.streak.is_excused else 0
        return max(attempt_number, unanswered + 1) >= ISOLATED_ATTEMPT

    def record_success(self, attempt: Attempt) -> None:
        """Note that a server was working when it got this job."""
        server = self._server(attempt)
        server.streak = _Streak()
        if server.last_success is None or server.last_success.sent_at <= attempt.sent_at:
            server.last_success = attempt
        if job := self._jobs.pop(attempt.job_id, None):
            job.streak.is_excused = True
            self._recovered_at = attempt.ended_at
        for lane, outage in list(self.lanes.items()):
            has_freed_room = outage.outcome.kind is Kind.NO_ROOM
            if lane.model == attempt.lane.model and (outage.began_at <= attempt.sent_at or has_freed_room):
                del self.lanes[lane]

    def record_failure(self, attempt: Attempt, outcome: Outcome, *, unfinished: int, running: int) -> Verdict:
        """Return what becomes of a job.

        Args:
            unfinished: the jobs for its model that have not ended, including this one.
            running: the other jobs of its lane that are open.
        """
        if outcome.kind is Kind.FINAL:
            return self._fail(attempt)
        now = attempt.ended_at
        outage = _remember(self.lanes, attempt.lane, LaneOutage(outcome, attempt.sent_at))
        outage.outcome = outcome
        outage.last_attempt_at = now
        if len(outage.job_ids) < MAX_REMEMBERED:
            outage.job_ids.add(attempt.job_id)
        lacks_server = outcome.kind is Kind.NO_SERVER and now - outage.began_at >= MIN_DELAY_SECONDS
        if outage.pace is None and (len(outage.job_ids) >= max(FAILURES_BEFORE_PAUSE, running) or lacks_server):
            outage.pace = OutagePace(now, max_scan_jobs=FIRST_SCAN_JOBS)
        if outcome.kind not in (Kind.NO_SERVER, Kind.NO_ROOM):
            return self._judge(attempt, outage, unfinished)
        if outage.pace is not None and now >= outage.pace.scan_at:  # a scan would only change the jobs' order
            outage.pace.end_scan(now)
        return Verdict(Action.RELEASE, MIN_DELAY_SECONDS)

    def _judge(self, attempt: Attempt, outage: LaneOutage, unfinished: int) -> Verdict:
        """Return the verdict on a failure that the job may have caused."""
        now = attempt.ended_at
        kind = outage.outcome.kind
        if attempt.sent_at - outage.last_failure_at > 2 * MAX_DELAY_SECONDS:
            outage.since = attempt.sent_at
        outage.last_failure_at = now
        job = self._count_failure(attempt, outage)
        if job.evidence is not None and job.outage is not outage:
            outage.suspect_ids.add(attempt.job_id)
        patience_seconds = self._patience_seconds(kind, unfinished - len(outage.suspect_ids))
        is_overdue = now - max(outage.since, attempt.enqueued_at) >= patience_seconds
        has_repeated = self._has_repeated(job, attempt, kind)
        if has_repeated and job.outage is not None and job.outage.pace is not None:
            job.outage = job.evidence = None  # all jobs were failing then, so this is the first failure of its own
            has_repeated = False
            outage.job_ids.discard(attempt.job_id)
        is_to_blame = has_repeated or (is_overdue and job.failures > 1)
        # The trials of a long outage are no evidence, or one chance success would condemn them all.
        is_first = job.evidence is None and (outage.pace is None or len(outage.job_ids) <= FIRST_SCAN_JOBS)
        if is_first or is_to_blame:
            job.evidence = attempt
            job.streak = self._server(attempt).streak
        if is_overdue:
            outage.pace = None

        is_counted = (is_first or is_to_blame) and kind is not Kind.BUSY
        is_last = attempt.number >= MAX_ATTEMPTS
        if (is_counted and is_last) if kind is Kind.NO_ANSWER else is_to_blame:
            return self._fail(attempt)
        delay_seconds = min(max((now - max(job.since, outage.since)) / 2, MIN_DELAY_SECONDS), MAX_DELAY_SECONDS)
        if outage.pace is not None:
            delay_seconds = outage.pace.record_failure(now - attempt.sent_at, now)
        return Verdict(Action.RETRY if is_counted and not is_last else Action.RELEASE, delay_seconds)

    def _count_failure(self, attempt: Attempt, outage: LaneOutage) -> _FailedJob:
        """Return a job's failures with this one, and without those that were the server's fault."""
        first = _FailedJob(attempt.sent_at, self._server(attempt).streak, outage)
        job = _remember(self._jobs, attempt.job_id, first)
        if job.streak.is_excused:
            job = self._jobs[attempt.job_id] = first
        job.server = attempt.server
        job.failures += 1
        job.unanswered += outage.outcome.kind is Kind.NO_ANSWER
        return job

    def _has_repeated(self, job: _FailedJob, attempt: Attempt, kind: Kind) -> bool:
        """Return whether a job has failed again, on a server that has completed a later job in between."""
        success = self._server(attempt).last_success
        if job.evidence is None or success is None:
            return False
        # A server that is at its limit refuses good jobs, too, between its successes.
        if kind is Kind.BUSY and success.sent_at - max(job.since, self._recovered_at) < LONE_JOB_SECONDS:
            return False
        return success.sent_at >= job.evidence.sent_at and success.ended_at >= job.evidence.ended_at

    def _patience_seconds(self, kind: Kind, unfinished: int) -> float:
        """Return how long jobs may fail without any success before their failures become final."""
        if kind is Kind.NO_ANSWER and unfinished <= 1:  # it still gets all its attempts
            return 0.0
        seconds = LONE_JOB_SECONDS * float(PATIENCE_FACTOR ** min(max(unfinished - 1, 0), 20))
        return min(max(seconds, BUSY_SECONDS if kind is Kind.BUSY else 0.0), self._max_seconds)

    def _fail(self, attempt: Attempt) -> Verdict:
        """Forget a job that ends. It says nothing about the rest of its lane."""
        self._jobs.pop(attempt.job_id, None)
        if outage := self.lanes.get(attempt.lane):
            outage.job_ids.discard(attempt.job_id)
            outage.suspect_ids.discard(attempt.job_id)
        return Verdict(Action.FAIL)

    def _server(self, attempt: Attempt) -> _Server:
        """Return the results of an attempt's server. After an excused streak, a new one begins."""
        server = _remember(self._servers, (attempt.server, attempt.lane.model), _Server())
        if server.streak.is_excused:
            server.streak = _Streak()
        return server


def _remember(entries: dict[Key, Value], key: Key, default: Value) -> Value:
    """Return an entry, adding it in place of the oldest if there are too many."""
    if key not in entries and len(entries) >= MAX_REMEMBERED:
        del entries[next(iter(entries))]
    return entries.setdefault(key, default)
