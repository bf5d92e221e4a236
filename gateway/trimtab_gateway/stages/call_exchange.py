"""Sends a combined call to its server, divides the response, and learns from the outcome."""

import asyncio
from collections.abc import Sequence
from http import HTTPStatus
from typing import NamedTuple

from trimtab_gateway.combining.failures import Failure
from trimtab_gateway.combining.headers import merge_equal, select_returned
from trimtab_gateway.combining.part import Part
from trimtab_gateway.combining.response import Indivisible, Outputs, Share
from trimtab_gateway.envoy.call_socket import NoListener
from trimtab_gateway.pool import client
from trimtab_gateway.pool.health_check import REFUSED
from trimtab_gateway.reporting.call_times import CallTiming
from trimtab_gateway.request.headers import Request
from trimtab_gateway.scheduling.assignment import Assignment
from trimtab_gateway.services.service import Shared
from trimtab_gateway.stages.call_check import CallCheck, Inconclusive
from trimtab_gateway.stages.call_plan import CallPlan
from trimtab_gateway.stages.call_report import CallReport

TRUNCATED_SHARE = 2.0
"""A response that is too large to read is taken to be this many times the readable size."""
_NOT_DELIVERED = (REFUSED, "connection failure", "connection timeout", "no healthy upstream")
"""Envoy's causes for a call that no server has seen."""


class Outcome(NamedTuple):
    """What a call has brought. After a failure, it has neither shares nor a timing."""

    shares: dict[Part, Share]
    timing: CallTiming | None = None
    is_server_gone: bool = False


class CallExchange:
    """One call's request and response. Failures count for the kind, and never against the server's health."""

    def __init__(self, plan: CallPlan, shared: Shared, leader: Request, assignment: Assignment) -> None:
        self._plan = plan
        self._shared = shared
        self._clock = shared.clock
        self._assignment = assignment
        self._report = CallReport(plan, leader, shared.clock)

    async def run(self, parts: Sequence[Part], body: bytes) -> Outcome:
        """Send the parts in this order, and return their shares once the checks have passed."""
        try:
            return await self._exchange(parts, body)
        except NoListener as error:
            self._report.show_problem(f"requests are not combined, because {error}")
            return Outcome({})
        except (client.ClientError, Indivisible, Inconclusive) as error:
            self._report.explain_failure(error)
            return Outcome({}, is_server_gone=self._check_server(error))

    async def _exchange(self, parts: Sequence[Part], body: bytes) -> Outcome:
        plan = self._plan
        try:
            response = await self._post(parts, body)
            seconds = self._elapsed_seconds()
            outputs = self._read_outputs(response, parts)
            if outputs is None:
                return Outcome({})
            bodies = outputs.divide()
        except (client.ClientError, Indivisible) as error:
            self._record_failure(str(error), is_dropped=_is_dropped(error), has_hung=_has_timed_out(error))
            raise
        except asyncio.CancelledError:
            has_hung = self._elapsed_seconds() > plan.expected_seconds
            self._record_failure("all of their clients have left before the answer", has_hung=has_hung)
            raise
        plan.record.record_call(plan.call, seconds)
        plan.kind.model.ceiling.record_answer(plan.engine.server, plan.call)
        if not await CallCheck(plan, self._post, self._report, self._clock).verify(parts, outputs, seconds):
            return Outcome({})
        self._record_success()
        headers = select_returned(response.header_lines or response.headers.items())
        shares = (Share(each, headers, self._assignment, plan.call.inputs) for each in bodies)
        timing = CallTiming(seconds, plan.count_reachable_members(self._clock.monotonic()))
        return Outcome(dict(zip(parts, shares, strict=True)), timing)

    async def _post(self, parts: Sequence[Part], body: bytes) -> client.Response:
        """Send a body in the name of these parts. May raise `ClientError` or `NoListener`."""
        plan = self._plan
        sender = self._shared.call_sender
        assert sender is not None  # noqa: S101 - a request has no part without one
        headers = merge_equal([part.header_lines for part in parts])
        return await sender(plan.engine.server.address, plan.call.kind.target, headers, body, plan.timeout_seconds)

    def _read_outputs(self, response: client.Response, parts: Sequence[Part]) -> Outputs | None:
        """Parse a response, whose size bounds the next calls; None if it is too large. May raise `Indivisible`."""
        if response.status != HTTPStatus.OK:
            raise Indivisible(f"status {response.status}")
        record = self._plan.record
        inputs = self._plan.call.inputs
        if response.is_truncated:
            record.record_response_size(inputs, TRUNCATED_SHARE)
            return None
        outputs = Outputs(response.body, parts)
        record.record_response_size(inputs, len(response.body) / client.MAX_BODY_BYTES)
        return outputs

    def _record_success(self) -> None:
        self._assignment.on_response(HTTPStatus.OK, "", 1)
        self._assignment.on_answered()
        self._plan.record.failures.record_success(self._plan.call.inputs)
        self._report.count_success()

    def _record_failure(self, cause: str, *, is_dropped: bool = False, has_hung: bool = False) -> None:
        """Limit the next calls. A list that a server drops, or on which it hangs, may have killed it."""
        plan = self._plan
        now = self._clock.monotonic()
        failure = Failure(cause, len(plan.call.parts), plan.call.inputs, self._elapsed_seconds(), now)
        if (is_dropped or has_hung) and plan.kind.model.ceiling.record_loss(plan.engine.server, plan.call, now):
            self._report.explain_ceiling()
        if not is_dropped:
            plan.record.failures.suspicion = failure  # the next request goes alone, to show what was to blame
        elif plan.record.failures.blame(failure, now):
            self._report.show_problem(f"{plan.engine.name} drops combined calls: {cause}")

    def _check_server(self, error: Exception) -> bool:
        """Have a server probed that has not answered, and return whether it is gone."""
        engine = self._plan.engine
        health = self._plan.service.pool.health
        if isinstance(error, client.NoAnswer):
            health.suspect(engine.server)
            if not _has_timed_out(error):  # the leader stays on a server that is only slow, to show whether it hangs
                return True
        return engine not in health.serving_engines()

    def _elapsed_seconds(self) -> float:
        return self._clock.monotonic() - self._assignment.ticket.started


def _has_timed_out(error: Exception) -> bool:
    return isinstance(error, client.NoAnswer) and str(error).startswith(client.TIMED_OUT)


def _is_dropped(error: Exception) -> bool:
    """Return whether a server has taken a call and then dropped it. A sidecar reports that with status 502."""
    if isinstance(error, client.NoAnswer):
        return not any(cause in str(error) for cause in (client.TIMED_OUT, *_NOT_DELIVERED))
    return str(error) == f"status {HTTPStatus.BAD_GATEWAY}"
