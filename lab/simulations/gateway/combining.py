"""Takes the picker's combined calls to the servers, and checks that no answer is wrong, lost or given twice."""

import asyncio
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from http import HTTPStatus
from itertools import pairwise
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

WRONG = "wrong-answer"
LOST = "lost-answer"
TWICE = "second-answer"
FURTHER_MEMBER_COST = 0.1
"""What each further member adds to the time of a call's longest one."""
SMALL_LIMIT_INPUTS = 4
USABLE_FAULTS = ("", "limit", "reversed")
"""With these, each member of a call with status 200 must get its outputs."""
SERVER_ERRORS = (HTTPStatus.REQUEST_ENTITY_TOO_LARGE, HTTPStatus.UNPROCESSABLE_ENTITY, HTTPStatus.INTERNAL_SERVER_ERROR)
"""The picker has no such errors of its own, so it can only have passed on a call's."""


class Stage(Enum):
    """Where a request is, as far as Envoy and the servers can tell."""

    HELD = auto()
    IN_CALL = auto()
    COMPUTED = auto()
    GONE = auto()


@dataclass(slots=True)
class _Attempt:
    call: Call
    stage: Stage = Stage.GONE
    was_combined: bool = False


class Audit:
    """Follows each request through the pickers of one run. Its inputs get a serial number, which identifies it."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._servers = {server.address: server for server in world.servers}
        self._attempts: list[_Attempt] = []
        self._calls: dict[asyncio.Task[Any] | None, list[_Attempt]] = {}
        self._random = Random(f"list faults {world.scene.seed}")
        self.violations: dict[str, str] = {}
        self.combined = 0

    def attach(self, gateway: Gateway, random: Random) -> Gateway:
        """Return the gateway with an Envoy that reports to this audit."""
        shared = gateway.picker.directory.shared
        shared.call_sender = self._send
        return replace(gateway, envoy=_AuditedEnvoy(gateway.picker, self._servers, random, self))

    def begin(self, call: Call) -> _Attempt:
        """Note that a request has reached a picker."""
        inputs = tuple(f"{len(self._attempts)} {position} {text}" for position, text in enumerate(call.inputs))
        attempt = _Attempt(replace(call, inputs=inputs))
        self._attempts.append(attempt)
        self.move(attempt, Stage.HELD)
        return attempt

    def move(self, attempt: _Attempt, stage: Stage) -> None:
        """Change a request's stage. One in a call does not count as waiting."""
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
        self.require(reply.status not in SERVER_ERRORS, WRONG, attempt, f"got a call's {reply.status}")
        if reply.status != HTTPStatus.OK:
            self.require(attempt.stage is not Stage.COMPUTED, LOST, attempt, "was refused after its call's success")
            return
        self.combined += 1
        expected = _embed(json.loads(call.encode()), dict(call.headers))
        is_right = attempt.was_combined and reply.document == expected
        self.require(is_right, WRONG, attempt, f"got {reply.document} instead of {expected}")

    async def _send(
        self, address: str, _target: str, headers: Mapping[str, str], body: bytes, timeout_seconds: float
    ) -> Response:
        """Answer a combined call, or one of its checks. Its members are in it until its task ends."""
        request = json.loads(body)
        serials = dict.fromkeys(int(text.split()[0]) for text in request["input"])
        members = [self._attempts[serial] for serial in serials]
        if len(members) > 1:
            self._begin_call(members)
        all_members = self._calls[asyncio.current_task()]
        self._move_present(all_members, Stage.IN_CALL)
        try:
            async with asyncio.timeout(timeout_seconds):
                status = await self._compute(address, self._merge(members))
        except TimeoutError:
            raise NoAnswer(f"{TIMED_OUT} {timeout_seconds:g} s") from None
        finally:
            self._move_present(all_members, Stage.HELD)
        fault = self._world.scene.list_fault if len(members) > 1 else ""
        document = _spoil(_embed(request, headers), request["input"], fault, self._random)
        if status == HTTPStatus.OK and self._world.scene.list_fault in USABLE_FAULTS:
            self._move_present(all_members, Stage.COMPUTED)
        return Response(status, {"content-type": "application/json"}, json.dumps(document).encode())

    def _begin_call(self, members: list[_Attempt]) -> None:
        for member in members:
            self.require(not member.was_combined, TWICE, member, "was in two combined calls")
            member.was_combined = True
        if task := asyncio.current_task():
            self._calls[task] = members
            task.add_done_callback(self._end_call)

    def _end_call(self, task: asyncio.Task[Any]) -> None:
        asyncio.get_running_loop().call_later(HOP_SECONDS, self._check_delivery, self._calls.pop(task))

    def _move_present(self, members: Sequence[_Attempt], stage: Stage) -> None:
        for member in members:
            if member.stage is not Stage.GONE:
                self.move(member, stage)

    def _check_delivery(self, members: Sequence[_Attempt]) -> None:
        for member in members:
            self.require(member.stage is not Stage.COMPUTED, LOST, member, "got nothing of its call's response")

    def _merge(self, members: Sequence[_Attempt]) -> Call:
        """Return a call as one request to a server. Any bad input fails all of it."""
        calls = [member.call for member in members]
        seconds = max(call.seconds for call in calls) * (1 + FURTHER_MEMBER_COST * (len(calls) - 1))
        status = max(call.status for call in calls)
        if self._world.scene.list_fault == "limit" and sum(len(call.inputs) for call in calls) > SMALL_LIMIT_INPUTS:
            status = HTTPStatus.REQUEST_ENTITY_TOO_LARGE
        return replace(calls[0], seconds=seconds, status=status)

    async def _compute(self, address: str, merged: Call) -> int:
        server = self._servers[address]
        if not await connect(server):
            raise NoAnswer(REFUSED)
        work = server.submit(merged)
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
            audit.require(attempt.stage is Stage.HELD, TWICE, attempt, "was sent alone beside its call")
        except LocalReply as local:
            audit.check_reply(attempt, local.reply)
            audit.move(attempt, Stage.GONE)
            await asyncio.sleep(HOP_SECONDS)
            audit.require(not stream.has_unread_reply, TWICE, attempt, "got a further reply")
            raise
        except asyncio.CancelledError:
            if attempt.was_combined and attempt.stage is Stage.HELD and not stream.has_unread_reply:
                is_queued = any(service.hold_queue.waiters for service in self._picker.directory)
                audit.require(is_queued, LOST, attempt, "was in no queue after its call's failure")
            raise
        finally:
            audit.move(attempt, Stage.GONE)
        return routed


def _embed(request: Mapping[str, Any], headers: Mapping[str, str]) -> dict[str, Any]:
    """Return a server's response. Each output depends on its input, the model and one header."""
    context = f"{request.get('model')} {headers.get(VARIANT_HEADER)}"
    vectors = [[crc32(f"{context} {text}".encode())] for text in request["input"]]
    return {"data": [{"index": index, "embedding": vector} for index, vector in enumerate(vectors)]}


def _spoil(response: dict[str, Any], texts: Sequence[str], fault: str, random: Random) -> dict[str, Any]:
    """Return the response to a list from a server with this fault."""
    outputs = response["data"]
    vectors = [output["embedding"] for output in outputs]
    by_length = sorted(range(len(texts)), key=lambda position: len(texts[position]))
    wrong_vectors = {
        "rotated": vectors[1:] + vectors[:1],
        "sorted": [vectors[position] for position in by_length],
        "shuffled": random.sample(vectors, len(vectors)),
        "mixed": vectors[:1] + [[before[0] ^ own[0]] for before, own in pairwise(vectors)],
    }
    if fault in wrong_vectors:
        return {"data": [{"index": index, "embedding": vector} for index, vector in enumerate(wrong_vectors[fault])]}
    changes = {"short": {"data": outputs[1:]}, "reversed": {"data": outputs[::-1]}, "second-list": {"debug": outputs}}
    return response | changes.get(fault, {})
