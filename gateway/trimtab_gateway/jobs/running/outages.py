"""Judges by the other jobs whether a failure is the job's fault or an outage. It has no clock and does no I/O.

A failure is a strike against its job, unless fresh jobs were already failing on that server or on all of them.
"""

from collections import defaultdict
from dataclasses import dataclass, field, replace
from math import inf
from typing import NamedTuple

from trimtab_gateway.jobs.lanes import Lane
from trimtab_gateway.jobs.running.history import Attempt, History
from trimtab_gateway.jobs.running.retries import Kind

OUTAGE_JOBS = 3
"""So many fresh jobs that fail in a row are an outage. With fewer, two bad jobs would wait for each other."""
MIN_RUNS = 5
"""Runs before an error becomes the result. If 10 % of all responses fail, that loses one job in 100,000."""
MAX_STRIKES = 3
"""Strikes before an error becomes the result. The first two may come from another job that crashed the server."""
MAX_TIMEOUTS = 2
"""Each may leave a server hanging, and the first may be another job's fault."""
BUSY_SECONDS = 15.0
"""A server at its limit refuses good jobs too, so refusals are strikes only after this long without a good retry."""
LOADING_SECONDS = 300.0
"""The same while no job succeeds at all. Loading a large model takes minutes."""
TRUSTED_RESTARTS = 2
"""Servers that were all down count as working so often without a success. After that, they are in a crash loop."""
MAX_HARMFUL_JOBS = 10
"""A backlog this small may hold only jobs that break servers, so it excuses no crash or timeout. A larger number
protects the servers from more such jobs, and fails more good ones on servers that crash or hang on any request."""
MAX_RECORDS = 10_000
"""Bounds memory, since servers come and go, and clients choose the names of models."""
_FLEET = "*"


class Verdict(NamedTuple):
    """A job's history with its latest failure, whether that ends it, and whether it suggests an outage."""

    history: History
    is_final: bool
    is_fresh: bool


@dataclass(slots=True)
class _Record:
    """The results for one model on one server, or on all of them.

    Attributes:
        succeeded_at: the start of the latest run that succeeded.
        recovered_at: the same among the jobs that had failed before.
        timed_out: the first run that has timed out since that success.
        failures: of the first few fresh jobs since that success, by lane and id.
    """

    succeeded_at: float = -inf
    recovered_at: float = -inf
    timed_out: Attempt | None = None
    failures: defaultdict[Lane, dict[str, Attempt]] = field(default_factory=lambda: defaultdict(dict))

    def add_failure(self, attempt: Attempt) -> None:
        """Keep a fresh job's first failure, unless there are enough for an outage."""
        if len(self.failures[attempt.lane]) < OUTAGE_JOBS:
            self.failures[attempt.lane].setdefault(attempt.job_id, attempt)

    def was_failing(self, attempt: Attempt) -> bool:
        """Return whether a run failed in an outage that had begun before it."""
        others = (each for each in self.failures.get(attempt.lane, {}).values() if each.job_id != attempt.job_id)
        return 1 + sum(each.ended_at <= attempt.sent_at for each in others) >= OUTAGE_JOBS

    def was_hanging(self, attempt: Attempt) -> bool:
        """Return whether another job had timed out before a run, with no success since."""
        other = self.timed_out
        return other is not None and other.job_id != attempt.job_id and other.ended_at <= attempt.sent_at

    def is_fresh(self, history: History) -> bool:
        """Return whether nothing speaks against a job: no later one has succeeded, or it failed only in an outage."""
        return self.succeeded_at < history.since or (not history.strikes and self.recovered_at > history.since)


class Outages:
    """What this gateway has seen of the servers behind one queue."""

    def __init__(self) -> None:
        self._records: defaultdict[tuple[str, str], _Record] = defaultdict(_Record)
        self._since_success = _Record()  # of all lanes together, each of which may be too short to reveal an outage
        self._healthy_servers = 0
        self._restarts = 0  # of all servers, since the last success
        self._may_all_be_harmful = False

    def record_backlog(self, unfinished: int) -> None:
        """Note how many jobs are queued or running."""
        self._may_all_be_harmful = unfinished <= MAX_HARMFUL_JOBS

    def clear(self) -> None:
        """Forget all results."""
        self._records.clear()
        self._since_success.failures.clear()

    def record_health(self, healthy_servers: int) -> None:
        """Assume that each server works again once one has come back, since the picker does not say which."""
        if healthy_servers > self._healthy_servers:
            is_fleet_restored = not self._healthy_servers and self._restarts < TRUSTED_RESTARTS
            for (address, _), record in self._records.items():
                if address != _FLEET or is_fleet_restored or self._may_all_be_harmful:
                    record.failures.clear()
            if is_fleet_restored or self._may_all_be_harmful:
                self._since_success.failures.clear()
            self._restarts += not self._healthy_servers
        self._healthy_servers = healthy_servers

    def record_success(self, attempt: Attempt) -> None:
        """Note that a server was working when it got this job."""
        self._restarts = 0
        self._since_success.failures.clear()
        for record in self._open_records(attempt):
            record.succeeded_at = max(record.succeeded_at, attempt.started_at)
            record.timed_out = None
            if attempt.number > 1:
                record.recovered_at = record.succeeded_at
            for lane, failures in list(record.failures.items()):
                if any(each.started_at <= attempt.started_at for each in failures.values()):
                    del record.failures[lane]

    def record_failure(self, attempt: Attempt, kind: Kind, history: History) -> Verdict:
        """Judge a run that a server has failed, given the job's earlier ones."""
        server, fleet = self._open_records(attempt)
        is_fresh = fleet.is_fresh(history)
        if kind in (Kind.NO_ANSWER, Kind.TIMEOUT):  # the picker avoids such a server until it is back
            server.failures.clear()
            if self._may_all_be_harmful:
                fleet.failures.clear()
        in_any_lane = attempt._replace(lane=Lane())
        is_common_error = kind is Kind.ERROR and self._since_success.was_failing(in_any_lane)
        is_outage = server.was_failing(attempt) or fleet.was_failing(attempt) or is_common_error
        is_strike = kind is not Kind.NO_SERVER and not is_outage
        if kind is Kind.BUSY:
            refused_seconds = attempt.started_at - max(history.since, fleet.recovered_at)
            is_strike &= refused_seconds >= (LOADING_SECONDS if fleet.succeeded_at < history.since else BUSY_SECONDS)
        if is_fresh or attempt.number == 1:
            server.add_failure(attempt)
        if is_fresh:
            fleet.add_failure(attempt)
            self._since_success.add_failure(in_any_lane)

        if kind is Kind.TIMEOUT:
            if is_strike and not (history.timeouts and server.was_hanging(attempt)):
                history = replace(history, timeouts=history.timeouts + 1)
            server.timed_out = server.timed_out or attempt
        history = replace(history, strikes=history.strikes + is_strike)
        is_final = history.timeouts >= MAX_TIMEOUTS or (history.strikes >= MAX_STRIKES and attempt.number >= MIN_RUNS)
        if is_final:  # its failures say nothing about the servers
            self._since_success.failures[Lane()].pop(attempt.job_id, None)
            for record in self._records.values():
                record.failures.get(attempt.lane, {}).pop(attempt.job_id, None)
        return Verdict(history, is_final, is_fresh)

    def server_to_avoid(self, lane: Lane, history: History) -> str:
        """Return where a job last failed. The trials of a past outage avoid no server, which would otherwise idle."""
        record = self._records.get((history.server, lane.model))
        has_recovered = record is not None and record.succeeded_at > history.since and not record.failures.get(lane)
        return "" if has_recovered and not history.strikes else history.server

    def _open_records(self, attempt: Attempt) -> tuple[_Record, _Record]:
        """Return the records of a run's server and of all servers."""
        if len(self._records) >= MAX_RECORDS:
            self.clear()
        return self._records[attempt.server, attempt.lane.model], self._records[_FLEET, attempt.lane.model]


def is_last_chance(history: History, number: int) -> bool:
    """Return whether a job could end if the run with this number fails."""
    return history.timeouts >= MAX_TIMEOUTS - 1 or (needs_isolation(history) and number >= MIN_RUNS)


def needs_isolation(history: History) -> bool:
    """Return whether a job is one strike from its end, so that it must not run beside another such job."""
    return history.strikes >= MAX_STRIKES - 1 or history.timeouts >= MAX_TIMEOUTS - 1
