"""Runs one combined call: takes its members, sends it, checks its outputs, and gives each member its result.

It is a task of its own, so that no single member's disconnect can end it.
"""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import replace
from enum import Enum, auto
from http import HTTPStatus
from itertools import chain
from math import inf

from trimtab.contract import DEFAULT_COMBINE_LIMIT
from trimtab_gateway.admission.waiter import Waiter
from trimtab_gateway.combining.call import CombinedCall, Limits
from trimtab_gateway.combining.comparison import Verdict, judge
from trimtab_gateway.combining.failures import Failure
from trimtab_gateway.combining.headers import merge_equal, select_returned
from trimtab_gateway.combining.obstacles import explain_separation
from trimtab_gateway.combining.part import Part, build_body
from trimtab_gateway.combining.record import TRIAL_MEMBERS, KindRecord
from trimtab_gateway.combining.response import Indivisible, Outputs, Share
from trimtab_gateway.envoy.call_socket import NoListener
from trimtab_gateway.pool import client
from trimtab_gateway.pool.server import Engine
from trimtab_gateway.reporting.call_times import CallTiming
from trimtab_gateway.runtime.promise import Promise
from trimtab_gateway.runtime.tasks import release_later
from trimtab_gateway.scheduling.assignment import BUSY_STATUSES, Assignment
from trimtab_gateway.scheduling.metrics import metrics_of
from trimtab_gateway.services.request_counts import RequestCounts
from trimtab_gateway.services.service import Service, Shared

TRUNCATED_SHARE = 2.0
"""A response that is too large to read is taken to be this many times the readable size."""
MAX_PATH_CHARACTERS = 80
_DIFFERENCES = {
    Verdict.CHANGED: "a list changes its results",
    Verdict.REORDERED: "it returns a list's outputs in another order",
    Verdict.REFUSED: "it answers requests in a list that it refuses alone",
}


class NoShare(Enum):
    """What a leader does if its call has brought it nothing."""

    ALONE = auto()
    WAIT_AGAIN = auto()


class _Inconclusive(Exception):
    """A check has got no result, so the call's outputs are not used. The message says why."""


class CallRun:
    """One call, which uses the slot of its leader. It starts once the current round has given out all slots.

    Attributes:
        result: the leader's. The other members get theirs through the hold queue.
    """

    def __init__(self, service: Service, shared: Shared, leader: Waiter, part: Part, engine: Engine) -> None:
        self._service = service
        self._queue = service.hold_queue
        self._shared = shared
        self._leader = leader
        self._part = part
        self._engine = engine
        self._riders: list[Waiter] = []
        self._has_leader = True
        self._is_server_gone = False
        self._busy_seconds = 0.0  # for which the server goes on after all members have left
        self._timing: CallTiming | None = None
        self.result: Promise[Share | NoShare] = Promise()
        self._task = service.combiner.start(self._run())

    def take_over(self, free_slot: Callable[[], None]) -> None:
        """Keep the slot of a leader whose client has left, until the call ends."""
        self._has_leader = False
        self._task.add_done_callback(lambda _: release_later(self._busy_seconds, free_slot))
        self._end_if_abandoned()

    def _end_if_abandoned(self) -> None:
        if not self._has_leader and all(rider.is_decided for rider in self._riders):
            self._task.cancel()

    async def _run(self) -> None:
        """Send the call, and answer its members or return them to the queue."""
        shares: dict[Part, Share] = {}
        try:
            if self._take_riders():
                shares = await self._send()
        finally:
            parts = [rider.part for rider in self._riders]
            self._leader.part = None
            no_share = NoShare.WAIT_AGAIN if self._is_server_gone else NoShare.ALONE
            self.result.set_result(shares.get(self._part, no_share))
            for rider, part in zip(self._riders, parts, strict=True):
                self._queue.take_back(rider, shares.get(part) if part else None)

    def _take_riders(self) -> bool:
        """Take similar requests out of the queue, and return whether there are any."""
        queue = self._queue
        combiner = self._service.combiner
        server = self._engine.server
        self._record = combiner.find_record(server, self._part.kind) or KindRecord()
        if self._record.is_paused(self._shared.clock.monotonic()):
            return False
        limits = _next_limits(self._service, self._record, self._part)
        self._call = CombinedCall(self._part, limits)
        unclaimed = [(each, each.part) for each in queue.waiters if each.part and each not in queue.ledger.claims]
        # Until the first checks are over, a call takes as long as its members would alone. A short queue is faster.
        most = queue.waiters_per_slot if self._record.checks.are_first else queue.fair_call_members - 1
        self._riders = self._call.choose(unclaimed, most)
        if not self._riders:
            if most and (reason := explain_separation(self._part.kind, (part.kind for _, part in unclaimed))):
                combiner.report_obstacle(reason)
            return False
        combiner.keep_record(server, self._part.kind, self._record)
        queue.lend(self._riders, self._end_if_abandoned)
        return True

    async def _send(self) -> dict[Part, Share]:
        """Count the call as in flight while it runs, and return each member's share; nothing after a failure."""
        service = self._service
        leader = self._leader
        parts = self._record.checks.arrange(self._call)
        body = build_body(parts)
        # With its own size, the call does not look like a slow response to its leader.
        request = replace(leader.request, headers={**leader.request.headers, "content-length": str(len(body))})
        request.set_target(leader.request.target)
        assignment = service.scheduler.assign(request, {}, 0.0, self._engine.name)
        if assignment is None:
            return {}
        self._queue.ledger.record_route(leader, assignment.engine.endpoint)
        self._queue.meter.record_start(leader, leader.request, assignment)
        self._queue.meter.record_call_start(leader, self._riders)
        service.poller.on_request()
        try:
            return await self._exchange(assignment, parts, body)
        except asyncio.CancelledError:
            self._suspect(assignment, "all of their clients have left before the answer")
            self._busy_seconds = assignment.abandon()
            raise
        finally:
            release_later(self._busy_seconds, assignment.finish)
            self._queue.meter.record_call_end(leader, self._riders, self._timing)

    async def _exchange(self, assignment: Assignment, parts: Sequence[Part], body: bytes) -> dict[Part, Share]:
        """Get, check and divide the response, and learn from its outcome."""
        try:
            response = await self._post(parts, body)
            seconds = self._shared.clock.monotonic() - assignment.ticket.started
            outputs = self._read_outputs(response, parts)
            if outputs is None:
                return {}
            bodies = outputs.divide()
        except NoListener as error:
            self._report_problem(f"requests are not combined, because {error}")
            return {}
        except (client.ClientError, Indivisible) as error:
            self._suspect(assignment, str(error))
            self._record_failure(error)
            return {}
        self._record.record_call(self._call, seconds)
        if not await self._check(parts, outputs, seconds):
            return {}
        self._record_success(assignment, seconds)
        headers = select_returned(response.header_lines or response.headers.items())
        shares = (Share(each, headers, assignment, self._call.inputs) for each in bodies)
        return dict(zip(parts, shares, strict=True))

    def _read_outputs(self, response: client.Response, parts: Sequence[Part]) -> Outputs | None:
        """Parse a response, whose size bounds the next calls; None if it is too large. May raise `Indivisible`."""
        if response.status != HTTPStatus.OK:
            raise Indivisible(f"status {response.status}")
        if response.is_truncated:
            self._record.record_response_size(self._call.inputs, TRUNCATED_SHARE)
            return None
        outputs = Outputs(response.body, parts)
        self._record.record_response_size(self._call.inputs, len(response.body) / client.MAX_BODY_BYTES)
        return outputs

    async def _post(self, parts: Sequence[Part], body: bytes) -> client.Response:
        """Send a body in the name of these parts. May raise `ClientError` or `NoListener`."""
        sender = self._shared.call_sender
        assert sender is not None  # noqa: S101 - a request has no part without one
        seconds = self._record.timeout_seconds(self._call, self._engine.stats.latency)
        seconds = min(seconds, self._service.timeout_seconds or inf)
        headers = merge_equal([part.header_lines for part in parts])
        return await sender(self._engine.server.address, self._part.kind.target, headers, body, seconds)

    async def _check(self, parts: Sequence[Part], outputs: Outputs, call_seconds: float) -> bool:
        """Send the members alone that are due for a check, and return whether the call's outputs may be used."""
        checks = self._record.checks
        positions = checks.select(self._call, parts, outputs.by_part)
        for position in positions:
            try:
                verdict = await self._compare_alone(parts[position], outputs, position)
            except (client.ClientError, NoListener, _Inconclusive) as error:
                self._record_failure(error)
                return False
            metrics_of(self._engine.server).checks[verdict] += 1
            if verdict is not Verdict.EQUAL:
                self._record_difference(verdict, call_seconds)
                return False
        if self._shared.clock.monotonic() < checks.paused_until:  # a call in another slot has found a difference
            return False
        checks.record_success(self._call, outputs.by_part, len(positions))
        return True

    async def _compare_alone(self, part: Part, outputs: Outputs, position: int) -> Verdict:
        """Send a member as its client has sent it, and compare the outputs."""
        clock = self._shared.clock
        started_at = clock.monotonic()
        response = await self._post([part], part.body)
        if response.status in BUSY_STATUSES or response.status >= HTTPStatus.INTERNAL_SERVER_ERROR:
            raise _Inconclusive(f"status {response.status} for a member alone")
        if response.status != HTTPStatus.OK:
            return Verdict.REFUSED
        self._record.cost.record(part.padded_bytes, clock.monotonic() - started_at)
        try:
            [alone] = Outputs(response.body, [part]).by_part
        except Indivisible:
            return Verdict.CHANGED
        return judge(alone, outputs.by_part[position], chain.from_iterable(outputs.by_part))

    def _record_success(self, assignment: Assignment, seconds: float) -> None:
        service = self._service
        record = self._record
        assignment.on_response(HTTPStatus.OK, "", 1)
        assignment.on_answered()
        record.failures.record_success(self._call.inputs)
        limits = record.learned_limits(_max_inputs(service), _target_seconds(service))
        self._timing = CallTiming(seconds, limits.count_fitting(self._part))
        metrics_of(self._engine.server).count_combined_call(len(self._call.parts))
        self._request_counts().combined_calls += 1
        if not record.checks.are_first:
            service.combiner.clear_problem(record)
        now = self._shared.clock.monotonic()
        service.combiner.failure_log.succeeded("%s: combined calls succeed again", service.policy, now=now)

    def _record_difference(self, verdict: Verdict, call_seconds: float) -> None:
        self._record.checks.record_difference(call_seconds, self._shared.clock.monotonic())
        self._count_failed_call()
        path = self._leader.request.path[:MAX_PATH_CHARACTERS]
        text = f"requests to {path!r} go alone to {self._engine.name}, because {_DIFFERENCES[verdict]}"
        self._report_problem(text)

    def _report_problem(self, text: str) -> None:
        self._service.combiner.report_problem(self._record, text, self._leader.request.key_tenant)

    def _count_failed_call(self) -> None:
        metrics_of(self._engine.server).failed_combined_calls += 1
        self._request_counts().failed_combined_calls += 1

    def _request_counts(self) -> RequestCounts:
        return self._service.outcomes.counts_for(self._leader.request, self._shared.clock.monotonic())

    def _suspect(self, assignment: Assignment, cause: str) -> None:
        """Let the next request of the kind go alone, to show whether the list was to blame."""
        now = self._shared.clock.monotonic()
        seconds = now - assignment.ticket.started
        self._record.failures.suspicion = Failure(cause, len(self._call.parts), self._call.inputs, seconds, now)

    def _record_failure(self, error: Exception) -> None:
        """Report a failed call. Only the members' own attempts can show that the server is unhealthy."""
        service = self._service
        if isinstance(error, client.NoAnswer):
            service.pool.health.suspect(self._engine.server)
        # The leader stays on a server that is only slow, to show whether it hangs.
        is_disconnected = isinstance(error, client.NoAnswer) and not str(error).startswith(client.TIMED_OUT)
        self._is_server_gone = is_disconnected or self._engine not in service.pool.health.serving_engines()
        self._count_failed_call()
        service.combiner.failure_log.failed(
            "%s: a combined call has failed on %s, so its requests go alone: %s",
            service.policy,
            self._engine.name,
            error,
            now=self._shared.clock.monotonic(),
        )


def size_job_window(service: Service, engine: Engine, part: Part) -> None:
    """Have as many jobs wait for each slot as the next call can take, and enough for a trial."""
    record = service.combiner.find_record(engine.server, part.kind) or KindRecord()
    members = _next_limits(service, record, part).count_fitting(part)
    service.hold_queue.jobs.per_slot = max(members, TRIAL_MEMBERS)


def _next_limits(service: Service, record: KindRecord, first: Part) -> Limits:
    return record.next_limits(first, _max_inputs(service), _target_seconds(service))


def _max_inputs(service: Service) -> int:
    return service.pool.settings.combine_limit or DEFAULT_COMBINE_LIMIT


def _target_seconds(service: Service) -> float:
    """Return the time within which the user wants a response."""
    return min(service.pool.target_seconds, service.timeout_seconds or inf)
