"""Lets a prediction that has got a slot take similar waiting requests along.

The picker sends the batch itself, so that no member's disconnect can cancel it. After any failure, each member goes
through Envoy alone, so errors, retries and failover are those of a request that was never combined.
"""

import asyncio
from dataclasses import replace
from http import HTTPStatus
from math import inf

from trimtab.balancer.prompt import Prompt
from trimtab.contract import DEFAULT_COMBINE_LIMIT
from trimtab_gateway.admission.passage import Passage
from trimtab_gateway.admission.waiter import Waiter
from trimtab_gateway.combining.batch import Batch, Indivisible, Share
from trimtab_gateway.combining.headers import merge_equal, select_returned
from trimtab_gateway.combining.part import Part, build_body, read_part
from trimtab_gateway.envoy import replies
from trimtab_gateway.envoy.proxy import Proxy
from trimtab_gateway.follow_ups.follow_up import FollowUp
from trimtab_gateway.pool import client
from trimtab_gateway.pool.server import Engine
from trimtab_gateway.pool.upstream import Upstream
from trimtab_gateway.runtime.promise import Promise
from trimtab_gateway.scheduling.assignment import Assignment
from trimtab_gateway.scheduling.metrics import metrics_of
from trimtab_gateway.services.service import Service, Shared
from trimtab_gateway.stages.routing import PROBE_GRACE_SECONDS

CALLERS_FAULTS = frozenset({HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN, HTTPStatus.NOT_FOUND})
"""A wrong key or model says nothing about batches, and must not end them for the other callers."""


class Combined(Exception):
    """Raised once a request has been answered with its share of a batch."""


async def admit_or_combine(
    proxy: Proxy, service: Service, passage: Passage, follow_up: FollowUp, prompt: Prompt | None
) -> str:
    """Wait for admission, and return the request's engine if it has to go alone. Otherwise raise `Combined`."""
    waiter = passage.waiter
    if service.pool.settings.combine and waiter.is_prediction and not follow_up.has_session:
        waiter.part = _read_part(proxy, service)
    if waiter.part is None:
        return await passage.admit(prompt, sees_first_token=proxy.sees_first_token)
    must_drain = proxy.call.must_drain
    proxy.call.must_drain = True  # if the picker stopped, Envoy would send all members at once
    engine_name = await passage.admit(prompt, sees_first_token=proxy.sees_first_token)
    engine = service.pool.members.engine(engine_name)
    part = waiter.part if engine is not None else None  # a member of a failed batch has none
    if part and engine and passage.holds_server_slot and service.hold_queue.waiters:
        run = _BatchRun(service, proxy.picker.directory.shared, passage, part, engine)
        passage.batch = run.start()
        await run.ended
        passage.batch = None
        if passage.busy_seconds:  # its server is gone, so it would go to another without a slot
            engine_name = await passage.readmit()
    proxy.call.must_drain = must_drain
    if waiter.share is None:
        return engine_name
    passage.has_succeeded = True
    _answer(proxy, service, waiter.share)
    raise Combined


def _read_part(proxy: Proxy, service: Service) -> Part | None:
    """Return a request's inputs, if its route allows a batch and nothing binds it to one server."""
    request = proxy.request
    if not proxy.picker.directory.shared.sees_whole_requests:
        proxy.picker.warn_once("routing.combine has no effect, because Envoy must run with the files of --envoy-dir")
    if proxy.whole_request is None or request.holder is not None or request.failed_on or not request.is_body_readable:
        return None
    rules = service.pool.routes.combine_rules(request)
    return read_part(request, rules, *proxy.whole_request) if rules else None


def _answer(proxy: Proxy, service: Service, share: Share) -> None:
    """Send a member its share, which the logs and metrics treat as its server's response."""
    facts = proxy.facts
    facts.status = HTTPStatus.OK
    facts.assignment = share.assignment
    facts.routed_at = share.assignment.ticket.started
    facts.batch_size = share.batch_size
    headers = list(share.headers)
    if proxy.picker.names_server:
        upstreams = proxy.picker.directory.shared.upstreams
        headers.append((replies.SERVER_HEADER, upstreams.name_of(share.assignment.address)))
    reply = replies.server_response(tuple(headers), share.body)
    proxy.call.send(reply + proxy.describe(is_metered=service.pool.settings.llm))


class _BatchRun:
    """One batch, which uses the slot of its leader.

    Attributes:
        ended: done once the leader has its share, or has to go alone.
    """

    def __init__(self, service: Service, shared: Shared, passage: Passage, part: Part, engine: Engine) -> None:
        self._service = service
        self._queue = service.hold_queue
        self._shared = shared
        self._passage = passage
        self._leader = passage.waiter
        self._engine = engine
        self._limit = service.batches.limit_of(engine.server, part.rule)
        input_limit = service.pool.settings.combine_limit or DEFAULT_COMBINE_LIMIT
        self._batch = Batch(part, input_limit, self._limit.max_inputs(input_limit, shared.clock.monotonic()))
        self.ended: Promise[None] = Promise()

    def start(self) -> asyncio.Task[None]:
        """Start the batch once the current round has given out all of its slots."""
        return self._service.batches.start(self._run())

    async def _run(self) -> None:
        """Send the batch, and answer its members or return them to the queue."""
        riders = self._take_riders()
        shares: list[Share] = []
        try:
            if riders:
                shares = await self._send(riders)
        finally:
            self._leader.share = shares[0] if shares else None
            self._leader.part = None
            self.ended.set_result(None)
            for position, rider in enumerate(riders, 1):
                self._queue.take_back(rider, shares[position] if shares else None)

    def _take_riders(self) -> list[Waiter]:
        """Take similar requests out of the queue, but leave the other new batches their share of it."""
        queue = self._queue
        most = self._service.batches.claim_share(len(queue.waiters))
        unclaimed = ((each, each.part) for each in queue.waiters if each.part and each not in queue.ledger.claims)
        riders = self._batch.choose(unclaimed, most)
        queue.lend(riders)
        return riders

    async def _send(self, riders: list[Waiter]) -> list[Share]:
        """Call the server, and return each member's share; nothing if the batch has failed."""
        service = self._service
        leader = self._leader
        body = build_body(self._batch.parts)
        # With its own size, the batch does not look like a slow response to its leader.
        request = replace(leader.request, headers={**leader.request.headers, "content-length": str(len(body))})
        request.set_target(leader.request.target)
        assignment = service.scheduler.assign(request, {}, 0.0, self._engine.name)
        if assignment is None:
            return []
        self._queue.ledger.record_route(leader, assignment.engine.endpoint)
        self._queue.meter.record_start(leader, leader.request, assignment)
        self._queue.meter.record_batch_start(leader, riders)
        service.poller.on_request()
        shares: list[Share] = []
        try:
            shares = await self._exchange(assignment, request.target, body)
        finally:
            assignment.finish()
            self._queue.meter.record_batch_end(leader, riders, succeeded=bool(shares))
        return shares

    async def _exchange(self, assignment: Assignment, target: str, body: bytes) -> list[Share]:
        """Get and divide the response, and learn from its outcome."""
        upstream = assignment.engine.server.upstream
        headers = _with_host(merge_equal([part.header_lines for part in self._batch.parts]), upstream)
        seconds = self._limit.timeout_seconds(self._batch.inputs, assignment.engine.stats.latency)
        seconds = min(seconds, self._service.timeout_seconds or inf)
        try:
            response = await self._shared.send_batch(
                upstream, "POST", target, body=body, headers=headers, timeout_seconds=seconds
            )
            if response.status in CALLERS_FAULTS:
                return []
            bodies = self._split(response)
        except (client.ClientError, Indivisible) as error:
            self._record_failure(assignment, error)
            return []
        self._record_success(assignment)
        returned = select_returned(response.header_lines or response.headers.items())
        return [Share(each, returned, assignment, self._batch.inputs) for each in bodies]

    def _split(self, response: client.Response) -> list[bytes]:
        """Return each member's body, or raise `Indivisible`."""
        if response.status != HTTPStatus.OK:
            raise Indivisible(f"status {response.status}")
        if response.is_truncated:
            raise Indivisible(f"the response is larger than {client.MAX_BODY_BYTES >> 20} MiB")
        return self._batch.split(response.body)

    def _record_success(self, assignment: Assignment) -> None:
        service = self._service
        now = self._shared.clock.monotonic()
        assignment.on_response(HTTPStatus.OK, "", 1)
        assignment.on_answered()
        self._limit.record_success(self._batch.inputs, now - assignment.ticket.started)
        metrics_of(assignment.engine.server).count_batch(len(self._batch.parts), self._leader.traffic)
        service.batches.log.succeeded("%s: batches succeed again", service.policy, now=now)

    def _record_failure(self, assignment: Assignment, error: Exception) -> None:
        """Lower the server's limit. Only the members' own attempts can show that the server is unhealthy."""
        service = self._service
        now = self._shared.clock.monotonic()
        if isinstance(error, client.NoAnswer):
            service.pool.health.suspect(assignment.engine.server)
        # The leader stays on a server that is only slow, to show whether it hangs.
        is_disconnected = isinstance(error, client.NoAnswer) and not str(error).startswith(client.TIMED_OUT)
        if is_disconnected or assignment.engine not in service.pool.health.serving_engines():
            self._passage.busy_seconds = PROBE_GRACE_SECONDS
        self._limit.record_failure(self._batch.inputs, len(self._batch.parts), now - assignment.ticket.started, now)
        metrics_of(assignment.engine.server).failed_batches += 1
        service.batches.log.failed(
            "%s: a batch has failed on %s, so its requests go alone: %s",
            service.policy,
            assignment.engine.name,
            error,
            now=now,
        )


def _with_host(headers: dict[str, str], upstream: Upstream) -> dict[str, str]:
    """Give a batch the `Host` that Envoy would send, as in `upstream.lua`. Servers may check it."""
    host = headers.pop(":authority", "")
    is_own_page = upstream.keeps_page_host and headers.get("origin", "").partition("://")[2] == host
    if upstream.rewrites_host:
        headers.setdefault("x-forwarded-host", host)
    return headers if not host or (upstream.rewrites_host and not is_own_page) else headers | {"host": host}
