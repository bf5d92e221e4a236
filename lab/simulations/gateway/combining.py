"""Takes the picker's batches to the servers, and checks that no answer is wrong, lost or given twice."""

import asyncio
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from http import HTTPStatus
from random import Random
from typing import Any
from zlib import crc32

from lab.models.servers.calls import HOP_SECONDS, Call, Reply
from lab.models.servers.plain import RESET, Server
from lab.simulations.gateway.envoy import Envoy, RoutedCall, connect
from lab.simulations.gateway.ext_proc import ExtProcStream, LocalReply
from lab.simulations.gateway.gateway import Gateway
from lab.simulations.gateway.generator import VARIANT_HEADER
from lab.simulations.gateway.world import World
from trimtab_gateway.envoy.picker import Picker
from trimtab_gateway.pool.client import TIMED_OUT, NoAnswer, Response
from trimtab_gateway.pool.health_check import REFUSED
from trimtab_gateway.pool.upstream import Upstream

WRONG = "wrong-answer"
LOST = "lost-answer"
TWICE = "second-answer"
FURTHER_MEMBER_COST = 0.1
"""What each further member adds to the time of a batch's longest one."""
SMALL_LIMIT_INPUTS = 4
SERVER_ERRORS = (HTTPStatus.REQUEST_ENTITY_TOO_LARGE, HTTPStatus.UNPROCESSABLE_ENTITY, HTTPStatus.INTERNAL_SERVER_ERROR)
"""The picker has no such errors of its own, so it can only have passed on a batch's."""


class Stage(Enum):
    """Where a request is, as far as Envoy and the servers can tell."""

    HELD = auto()
    IN_BATCH = auto()
    COMPUTED = auto()
    GONE = auto()


@dataclass(slots=True)
class _Attempt:
    call: Call
    stage: Stage = Stage.GONE
    was_in_batch: bool = False


class Audit:
    """Follows each request through the pickers of one run. Its inputs get a serial number, which identifies it."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._servers = {server.address: server for server in world.servers}
        self._attempts: list[_Attempt] = []
        self.violations: dict[str, str] = {}
        self.combined = 0

    def attach(self, gateway: Gateway, random: Random) -> Gateway:
        """Return the gateway with an Envoy that reports to this audit."""
        shared = gateway.picker.directory.shared
        shared.sees_whole_requests = True
        shared.send_batch = self._send_batch
        return replace(gateway, envoy=_AuditedEnvoy(gateway.picker, self._servers, random, self))

    def begin(self, call: Call) -> _Attempt:
        """Note that a request has reached a picker."""
        inputs = tuple(f"{len(self._attempts)} {position} {text}" for position, text in enumerate(call.inputs))
        attempt = _Attempt(replace(call, inputs=inputs))
        self._attempts.append(attempt)
        self.move(attempt, Stage.HELD)
        return attempt

    def move(self, attempt: _Attempt, stage: Stage) -> None:
        """Change a request's stage. One in a batch does not count as waiting."""
        if change := (stage is Stage.HELD) - (attempt.stage is Stage.HELD):
            self._world.invariants.count_held(change)
        attempt.stage = stage

    def require(self, holds: bool, harm: str, attempt: _Attempt, otherwise: str) -> None:
        """Record the first violation of each kind."""
        if not holds:
            self.violations.setdefault(harm, f"request {attempt.call.number} {otherwise}")

    def check_reply(self, attempt: _Attempt, reply: Reply) -> None:
        """Compare the picker's own response with what a server would give to the request alone."""
        call = attempt.call
        self.require(reply.status not in SERVER_ERRORS, WRONG, attempt, f"got a batch's {reply.status}")
        if reply.status != HTTPStatus.OK:
            self.require(attempt.stage is not Stage.COMPUTED, LOST, attempt, "was refused after its batch's success")
            return
        self.combined += 1
        expected = _embed(json.loads(call.encode()), dict(call.headers))
        is_right = attempt.stage is Stage.COMPUTED and reply.document == expected
        self.require(is_right, WRONG, attempt, f"got {reply.document} instead of {expected}")

    async def _send_batch(
        self, upstream: Upstream, _method: str, _target: str, *, body: bytes, headers: Mapping[str, str], **options: Any
    ) -> Response:
        request = json.loads(body)
        serials = dict.fromkeys(int(text.split()[0]) for text in request["input"])
        members = [self._attempts[serial] for serial in serials]
        for member in members:
            self.require(not member.was_in_batch, TWICE, member, "was in two batches")
            member.was_in_batch = True
        self._move_present(members, Stage.IN_BATCH)
        is_divisible = False
        try:
            async with asyncio.timeout(options["timeout_seconds"]):
                status = await self._compute(upstream.address, self._merge(members))
            document = _spoil(_embed(request, headers), self._world.scene.batch_fault)
            is_divisible = status == HTTPStatus.OK and self._world.scene.batch_fault not in ("short", "second-list")
            return Response(status, {"content-type": "application/json"}, json.dumps(document).encode())
        except TimeoutError:
            raise NoAnswer(f"{TIMED_OUT} {options['timeout_seconds']:g} s") from None
        finally:
            self._move_present(members, Stage.COMPUTED if is_divisible else Stage.HELD)
            asyncio.get_running_loop().call_later(HOP_SECONDS, self._check_delivery, members)

    def _move_present(self, members: Sequence[_Attempt], stage: Stage) -> None:
        for member in members:
            if member.stage is not Stage.GONE:
                self.move(member, stage)

    def _check_delivery(self, members: Sequence[_Attempt]) -> None:
        for member in members:
            self.require(member.stage is not Stage.COMPUTED, LOST, member, "got nothing of its batch's response")

    def _merge(self, members: Sequence[_Attempt]) -> Call:
        """Return a batch as one request to a server. Any bad input fails all of it."""
        calls = [member.call for member in members]
        seconds = max(call.seconds for call in calls) * (1 + FURTHER_MEMBER_COST * (len(calls) - 1))
        status = max(call.status for call in calls)
        if self._world.scene.batch_fault == "limit" and sum(len(call.inputs) for call in calls) > SMALL_LIMIT_INPUTS:
            status = HTTPStatus.REQUEST_ENTITY_TOO_LARGE
        return replace(calls[0], seconds=seconds, status=status)

    async def _compute(self, address: str, batch: Call) -> int:
        server = self._servers[address]
        if not await connect(server):
            raise NoAnswer(REFUSED)
        work = server.submit(batch)
        try:
            status = await asyncio.shield(work.done)
        finally:
            server.disconnect(work)
        if status == RESET:
            raise NoAnswer("connection reset")
        return status


class _AuditedEnvoy(Envoy):
    def __init__(self, picker: Picker, servers: Mapping[str, Server], random: Random, audit: Audit) -> None:
        super().__init__(picker, servers, random)
        self._audit = audit

    async def _ask_picker(self, call: Call, stream: ExtProcStream) -> RoutedCall:
        audit = self._audit
        attempt = audit.begin(call)
        try:
            routed = await super()._ask_picker(attempt.call, stream)
            audit.require(attempt.stage is Stage.HELD, TWICE, attempt, "was sent alone beside its batch")
        except LocalReply as local:
            audit.check_reply(attempt, local.reply)
            audit.move(attempt, Stage.GONE)
            await asyncio.sleep(HOP_SECONDS)
            audit.require(not stream.has_unread_reply, TWICE, attempt, "got a further reply")
            raise
        except asyncio.CancelledError:
            if attempt.was_in_batch and attempt.stage is Stage.HELD and not stream.has_unread_reply:
                is_queued = any(service.hold_queue.waiters for service in self._picker.directory)
                audit.require(is_queued, LOST, attempt, "was in no queue after its batch's failure")
            raise
        finally:
            audit.move(attempt, Stage.GONE)
        return routed


def _embed(request: Mapping[str, Any], headers: Mapping[str, str]) -> dict[str, Any]:
    """Return a server's response. Each output depends on its input, the model and one header."""
    context = f"{request.get('model')} {headers.get(VARIANT_HEADER)}"
    vectors = [[crc32(f"{context} {text}".encode())] for text in request["input"]]
    return {"data": [{"index": index, "embedding": vector} for index, vector in enumerate(vectors)]}


def _spoil(response: dict[str, Any], batch_fault: str) -> dict[str, Any]:
    """Return the response to a batch from a server with this fault."""
    outputs = response["data"]
    changes = {"short": {"data": outputs[1:]}, "reversed": {"data": outputs[::-1]}, "second-list": {"debug": outputs}}
    return response | changes.get(batch_fault, {})
