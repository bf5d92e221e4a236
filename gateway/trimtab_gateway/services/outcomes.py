"""How requests ended for their clients: the counts, the latency, and the recent slowest and failed requests."""

import logging
from bisect import insort
from collections import defaultdict, deque
from dataclasses import dataclass
from http import HTTPStatus
from itertools import chain
from math import inf
from operator import attrgetter
from typing import NamedTuple

from trimtab._outage_log import OutageLog
from trimtab_gateway.pool.hang import Hang
from trimtab_gateway.profiles.routes import UNKNOWN_ROUTE, Route
from trimtab_gateway.request.answer import RESPONSE_TIMEOUT, Answer
from trimtab_gateway.request.headers import Request
from trimtab_gateway.request.proxy_buffers import UNKNOWN_SERVICE
from trimtab_gateway.request.reasons import ChosenBy, WaitedFor
from trimtab_gateway.request.redaction import redact_path
from trimtab_gateway.runtime import http_status
from trimtab_gateway.scheduling.assignment import Assignment, failure_of
from trimtab_gateway.scheduling.metrics import RESPONSE_SECONDS_BUCKETS, Failure, Histogram
from trimtab_gateway.services.request_counts import REFUSALS, SUCCEEDED, UNREACHABLE, Period, RequestCounts

LISTED_REQUESTS = 10
"""The slowest requests that are kept for each minute, and the failed ones. More make the dashboard longer."""
RECENT_MINUTES = 15
"""How long a request is listed. This is the period of the dashboard's charts."""
MAX_TEXT_CHARACTERS = 200
"""The part of a path or a model's name that is kept, which bounds the memory."""
_RANK = attrgetter("rank")

log = logging.getLogger("gateway")


@dataclass(slots=True)
class Facts:
    """What the stages have found out about a request, for the access log, spans and dashboard. Times are monotonic.

    Attributes:
        outcomes: where its end is recorded; None if it is not, as for the gateway's own calls.
        arrived_at: when the bundled Envoy had its body or sent it to the picker, or else when the picker got it.
        routed_at: when it got its `assignment`.
        prefill_server: None unless its service has the decode role.
        status: the one that its client got; 0 if there is none yet.
        answer: the gateway's own response, if any.
        combined_inputs: those of the combined call that has answered it; 0 if it went alone.
        is_unreachable: whether the proxy has made the response, because the connection to the server failed.
    """

    outcomes: Outcomes | None = None
    policy: str = UNKNOWN_SERVICE
    arrived_at: float = 0.0
    routed_at: float = 0.0
    assignment: Assignment | None = None
    prefill_server: str | None = None
    status: int = 0
    answer: Answer | None = None
    combined_inputs: int = 0
    is_unreachable: bool = False


class Outcome(NamedTuple):
    """A request that has ended. Its path and model are the client's text, and must be redacted before they are shown.

    Attributes:
        tenant: the one that its API key names; empty if the gateway checks no keys.
        reason: why it failed; empty if it did not.
    """

    ended_at: float
    method: str
    path: str
    route: Route
    model: str
    tenant: str
    is_job: bool
    status: int
    reason: str
    seconds: float
    wait_seconds: float
    waited_for: WaitedFor | None
    server: str | None
    chosen_by: ChosenBy | None
    rank: tuple[bool, float]


class _Recent:
    """The slowest and the latest failed requests of one tenant, or of all."""

    def __init__(self) -> None:
        self.failed: deque[Outcome] = deque(maxlen=LISTED_REQUESTS)
        self.slowest_by_minute: deque[list[Outcome]] = deque(maxlen=RECENT_MINUTES + 1)
        self._minute = -inf
        self._rank_to_beat: tuple[bool, float] | None = None

    def is_slow(self, rank: tuple[bool, float], ended_at: float) -> bool:
        """Return whether a request is among its minute's slowest."""
        return self._rank_to_beat is None or rank > self._rank_to_beat or ended_at // 60 > self._minute

    def keep_slow(self, outcome: Outcome) -> None:
        """Add a request to its minute's slowest."""
        if outcome.ended_at // 60 > self._minute:
            self._minute = outcome.ended_at // 60
            self.slowest_by_minute.append([])
        slowest = self.slowest_by_minute[-1]
        insort(slowest, outcome, key=_RANK)
        del slowest[:-LISTED_REQUESTS]
        self._rank_to_beat = slowest[0].rank if len(slowest) == LISTED_REQUESTS else None


class Outcomes:
    """The ended requests of one service, or those that found none. Times are monotonic.

    Attributes:
        period: by tenant, the counts since `take_period`.
        latency_seconds: from the arrival to the end, for each successful inference that a client waited for.
        wait_seconds: the part of that before the request had a server.
        server_seconds: the rest.
        hang: whether the service has stopped answering.
    """

    def __init__(self) -> None:
        self.period = defaultdict[str, RequestCounts](RequestCounts)
        self.latency_seconds = Histogram(RESPONSE_SECONDS_BUCKETS)
        self.wait_seconds = Histogram(RESPONSE_SECONDS_BUCKETS)
        self.server_seconds = Histogram(RESPONSE_SECONDS_BUCKETS)
        self.hang = Hang()
        self._recent = defaultdict[str | None, _Recent](_Recent)  # by tenant, and under None for all
        self._timeout_log = OutageLog(log)
        self._period_expires_at = inf

    def take_period(self) -> Period:
        """Return the counts, and start again at zero."""
        period, self.period = self.period, defaultdict(RequestCounts)
        self._period_expires_at = inf
        return period

    def counts_for(self, request: Request, now: float) -> RequestCounts:
        """Return where a request is counted. Without a dashboard to take them, old counts are dropped."""
        if now > self._period_expires_at:
            self.take_period()
        if not self.period:
            self._period_expires_at = now + 60 * RECENT_MINUTES
        return self.period[request.key_tenant]

    def record(self, request: Request, facts: Facts, ended_at: float) -> None:
        """Count a request, and keep it if it has failed or is among the slowest. Any other builds no object."""
        assignment = facts.assignment
        tenant = request.key_tenant
        seconds = ended_at - facts.arrived_at
        server_seconds = 0.0 if assignment is None else ended_at - facts.routed_at
        has_caller = request.traffic.has_caller
        has_failed = not 0 < facts.status < http_status.BAD_REQUEST or bool(assignment and assignment.failure)
        is_inference = assignment and request.classification and request.classification.is_inference
        is_timed = is_inference and not has_failed and facts.status >= http_status.OK  # a WebSocket has 101
        counts = self.counts_for(request, ended_at)
        result = _count(counts, facts, has_failed=has_failed, has_caller=has_caller)
        if has_failed:
            self._record_given_up(request, facts, result, ended_at)
            self._log_timeout(facts, ended_at)
        elif is_timed:
            self._timeout_log.succeeded("%s: requests finish in time again", facts.policy, now=ended_at)
        if is_timed and has_caller:
            self.latency_seconds.observe(seconds)
            self.wait_seconds.observe(seconds - server_seconds)
            self.server_seconds.observe(server_seconds)
            if tenant:
                counts.latency_seconds.observe(seconds)
        rank = (has_caller, seconds)  # jobs are meant to wait, so they displace no client's request
        is_slow = is_timed and self._recent[tenant or None].is_slow(rank, ended_at)
        is_logged = log.isEnabledFor(logging.DEBUG)
        if not (has_failed or is_slow or is_logged):
            return
        outcome = Outcome(
            ended_at=ended_at,
            method=request.method,
            path=request.path[:MAX_TEXT_CHARACTERS],
            route=request.classification.route if request.classification else UNKNOWN_ROUTE,
            model=(request.model or request.checkpoint)[:MAX_TEXT_CHARACTERS],
            tenant=tenant,
            is_job=not has_caller,
            status=facts.status,
            reason=(_error_code(facts) or _failure_of(facts)) if has_failed else "",
            seconds=seconds,
            wait_seconds=seconds - server_seconds,
            waited_for=request.reasons.waited_for(seconds - server_seconds),
            server=assignment.engine.name if assignment else None,
            chosen_by=assignment.chosen_by if assignment else None,
            rank=rank,
        )
        if is_logged:
            log.debug("%s: %s", facts.policy, _summarize(outcome))
        for recent in (self._recent[each] for each in {tenant or None, None}):
            if is_slow:
                recent.keep_slow(outcome)
            elif has_failed and (has_caller or outcome.reason != "yielded"):  # such a job only returns to its queue
                recent.failed.appendleft(outcome)

    def record_abandoned_call(self, assignment: Assignment, now: float) -> None:
        """Note a combined call whose members have all left. Their own records name no server."""
        if not assignment.engine.health.breaker.is_hung:
            self.hang.record_unanswered(assignment.timed_route, assignment.ticket.started, now)

    def _record_given_up(self, request: Request, facts: Facts, result: str | None, ended_at: float) -> None:
        """Pass on an inference that has waited in vain. A job is left unanswered only when it is cancelled."""
        is_given_up = result == Failure.TIMEOUT or (result == Failure.UNANSWERED and request.traffic.has_caller)
        if not (is_given_up and request.classification and request.classification.is_inference):
            return
        if facts.assignment is None:
            self.hang.record_given_up(None, facts.arrived_at, inf, ended_at)
        elif not facts.assignment.engine.health.breaker.is_hung:  # that server has its own report
            self.hang.record_given_up(facts.assignment.timed_route, facts.arrived_at, facts.routed_at, ended_at)

    def _log_timeout(self, facts: Facts, ended_at: float) -> None:
        """Log a request that has timed out on a server, unless a hang's own lines explain it."""
        if self.hang.since is not None:
            self._timeout_log.reset()
        elif facts.assignment and facts.status == HTTPStatus.GATEWAY_TIMEOUT:
            server = facts.assignment.engine.name
            self._timeout_log.failed("%s: requests time out, as on %s", facts.policy, server, now=ended_at)

    def slowest(self, now: float, tenant: str | None = None) -> list[Outcome]:
        """Return the slowest recent successes of one tenant or of all, slowest first."""
        kept = chain(*self._recent.get(tenant, _Recent()).slowest_by_minute)
        recent = (each for each in kept if now - each.ended_at < 60 * RECENT_MINUTES)
        return sorted(recent, key=_RANK, reverse=True)[:LISTED_REQUESTS]

    def failed(self, now: float, tenant: str | None = None) -> list[Outcome]:
        """Return the recent failures of one tenant or of all, latest first."""
        return [
            each for each in self._recent.get(tenant, _Recent()).failed if now - each.ended_at < 60 * RECENT_MINUTES
        ]


def _count(counts: RequestCounts, facts: Facts, *, has_failed: bool, has_caller: bool) -> str | None:
    """Count a request, and return its one result. A refusal has none, and neither has a job without an attempt."""
    result = SUCCEEDED
    if has_failed:
        if (code := _error_code(facts)) in REFUSALS:
            counts.refused[code] += has_caller
            return None
        result = Failure.TIMEOUT if code == RESPONSE_TIMEOUT else _failure_of(facts)
        if result == Failure.UNANSWERED and not (has_caller or facts.assignment):
            return None
    counts.count(result, facts.assignment, is_job=not has_caller)
    counts.combined += bool(facts.combined_inputs)
    return result


def _error_code(facts: Facts) -> str:
    """Return the code of the gateway's own error; empty if it has sent none."""
    match facts.answer:
        case Answer(document={"error": {"code": str(code)}}):
            return code
    return ""


def _failure_of(facts: Facts) -> str:
    """Return the class of a failure."""
    if facts.is_unreachable:
        return UNREACHABLE
    if facts.status >= http_status.BAD_REQUEST:
        is_own_outage = facts.answer is not None and facts.status == HTTPStatus.SERVICE_UNAVAILABLE
        return Failure.NO_SERVER if is_own_outage else failure_of(facts.status)
    failure = facts.assignment.failure if facts.assignment else None
    return failure or Failure.UNANSWERED


def _summarize(outcome: Outcome) -> str:
    """Describe a request in one line, with the access log's field names."""
    fields = {
        "status": outcome.status,
        "reason": outcome.reason or None,
        "duration_ms": round(1000 * outcome.seconds),
        "wait_ms": round(1000 * outcome.wait_seconds),
        "waited_for": outcome.waited_for,
        "server": outcome.server,
        "chosen_by": outcome.chosen_by,
    }
    details = " ".join(f"{name}={value}" for name, value in fields.items() if value is not None)
    return f"{outcome.method} {redact_path(outcome.path, outcome.route)} {details}"
