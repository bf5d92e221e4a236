"""Slows a lane to a few trials while its jobs all fail, and delays each retry. It has no clock and does no I/O."""

from collections.abc import Collection
from dataclasses import dataclass, field
from math import inf

from trimtab_gateway.jobs.lanes import Lane
from trimtab_gateway.jobs.running.history import Attempt
from trimtab_gateway.jobs.running.outages import MIN_RUNS, OUTAGE_JOBS
from trimtab_gateway.jobs.running.retries import Kind, Outcome

TRIAL_SECONDS = 0.5
"""The longest interval between a paused lane's trials. More loads failing servers less, and finds a recovery later."""
TRIAL_AGE_SHARE = 0.25
"""Until then, the interval is this share of the pause's age, so that a few bad jobs in a row cost little time."""
BACKOFF_SECONDS = (1.0, 2.0, 4.0, 8.0)
"""The delay after each failed run; the last repeats. Together, they let a bad job end within a minute."""
EXIT_SECONDS = 0.5
"""The time that a crashed server gets to close its port. More protects other jobs better, and ends bad ones later."""
MAX_SPACED_RUNS = 10
"""Consecutive failed final attempts after which `EXIT_SECONDS` is skipped. More delays the end of many bad jobs."""
YIELD_FACTOR = 3.0
"""While other routes have jobs, they get this multiple of a failed trial's duration. More delays a recovery."""
IDLE_SECONDS = 60.0
"""After this long without a run, as while the servers are down, a lane's failures are no longer one outage."""


@dataclass(slots=True)
class _Failures:
    """A lane's failures since the last success for its model and route. Times are monotonic.

    Attributes:
        began_at: when the first was sent.
        errors_since: the same, counting only the time in which servers have kept getting jobs.
        yields_until: the end of the time that belongs to other routes.
    """

    outcome: Outcome
    began_at: float
    errors_since: float = inf
    last_error_at: float = -inf
    last_attempt_at: float = -inf
    next_trial_at: float = -inf
    yields_until: float = -inf
    job_ids: set[str] = field(default_factory=set)
    last_runs: int = 0
    is_paused: bool = False


class Pauses:
    """The pace of one queue's lanes at this gateway."""

    def __init__(self, max_seconds: float) -> None:
        self._max_seconds = max_seconds
        self._lanes: dict[Lane, _Failures] = {}

    @property
    def paused_lanes(self) -> set[Lane]:
        """Those that get only trials."""
        return {lane for lane, failures in self._lanes.items() if failures.is_paused}

    def allowed_starts(self, queued: Collection[Lane], running: Collection[Lane], now: float) -> dict[Lane, float]:
        """Return how many jobs of each lane may start now. Slow trials must not take the slots of other routes."""
        paused = {lane: failures for lane, failures in self._lanes.items() if failures.is_paused and lane in queued}
        allowed = dict.fromkeys(queued, inf)
        for lane, failures in paused.items():
            rivals = (each for each in queued if each.tenant == lane.tenant and each.route != lane.route)
            yields = (lane in running or now < failures.yields_until) and any(each not in paused for each in rivals)
            allowed[lane] = int(now >= failures.next_trial_at and not yields)
        return allowed

    def has_just_failed(self, lane: Lane, now: float) -> bool:
        """Return whether a lane's latest job may have crashed a server that still accepts requests."""
        return any(
            failures.last_runs < MAX_SPACED_RUNS and now - failures.last_error_at < EXIT_SECONDS
            for each, failures in self._lanes.items()
            if each.family == lane.family
        )

    def record_start(self, lane: Lane, now: float) -> bool:
        """Use up a paused lane's turn, and return whether the lane may be paused only for its first jobs."""
        failures = self._lanes.get(lane)
        if failures is None or not failures.is_paused:
            return False
        failures.next_trial_at = now + min(TRIAL_SECONDS, TRIAL_AGE_SHARE * (now - failures.began_at))
        return not failures.outcome.is_wait

    def record_success(self, attempt: Attempt) -> None:
        """End the pauses of a job's model. Another route that has had errors only gets its next trial sooner."""
        for lane, failures in list(self._lanes.items()):
            has_freed_room = failures.outcome.kind is Kind.NO_ROOM
            if lane.model != attempt.lane.model or not (failures.began_at <= attempt.sent_at or has_freed_room):
                continue
            if lane.route == attempt.lane.route or failures.outcome.is_wait:
                del self._lanes[lane]
            else:
                failures.next_trial_at = -inf

    def resume(self, lane: Lane) -> None:
        """End a lane's pause, because its jobs fail by their own fault."""
        self._lanes.pop(lane, None)

    def record_failure(self, attempt: Attempt, outcome: Outcome, *, is_fresh: bool, running: int) -> None:
        """Pause a lane that has no server, or once its fresh jobs that failed outnumber those still running."""
        now = attempt.ended_at
        failures = self._lanes.setdefault(attempt.lane, _Failures(outcome, attempt.sent_at))
        failures.outcome = outcome
        failures.last_attempt_at = now
        if not outcome.is_wait:
            if attempt.sent_at - failures.last_error_at > IDLE_SECONDS + outcome.retry_after_seconds:
                failures.errors_since = attempt.sent_at
            failures.last_error_at = now
            failures.yields_until = now + YIELD_FACTOR * (now - attempt.sent_at)
        failures.last_runs += not is_fresh and attempt.number >= MIN_RUNS
        threshold = max(OUTAGE_JOBS, running)
        if is_fresh and len(failures.job_ids) < threshold:
            failures.job_ids.add(attempt.job_id)
        lacks_server = outcome.kind is Kind.NO_SERVER and now - failures.began_at >= TRIAL_SECONDS
        failures.is_paused |= lacks_server or len(failures.job_ids) >= threshold

    def give_up_if_overdue(self, attempt: Attempt, age_seconds: float) -> bool:
        """Return whether a job that has just failed has waited out the longest outage, and if so end the pause."""
        failures = self._lanes[attempt.lane]
        if failures.outcome.is_wait or min(age_seconds, attempt.ended_at - failures.errors_since) < self._max_seconds:
            return False
        failures.is_paused = False
        return True

    def describe(self) -> dict[Lane, str]:
        """Return why each paused lane is paused. Waits for a slot are left out."""
        paused = {lane: failures.outcome for lane, failures in self._lanes.items() if failures.is_paused}
        return {lane: outcome.reason for lane, outcome in paused.items() if outcome.kind is not Kind.NO_ROOM}

    def clear(self) -> None:
        """Forget all lanes."""
        self._lanes.clear()

    def forget_lanes_except(self, active: set[Lane], now: float) -> None:
        """Forget the other lanes, unless they may still have a job that is delayed."""
        for lane in self._lanes.keys() - active:
            failures = self._lanes[lane]
            if now - failures.last_attempt_at > IDLE_SECONDS + failures.outcome.retry_after_seconds:
                del self._lanes[lane]


def backoff_seconds(runs: int) -> float:
    """Return the retry delay for a job with this number of failed runs."""
    return BACKOFF_SECONDS[min(runs, len(BACKOFF_SECONDS)) - 1]
