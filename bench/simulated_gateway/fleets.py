"""Plays an LLM workload through the gateway's code to servers with prefix caches, speeds and data-parallel ranks."""

from __future__ import annotations

from bisect import bisect
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from math import inf
from random import Random
from typing import NamedTuple

from bench.llm_routing.workloads import Run, Turn, User
from bench.simulated_gateway.gateways import Gateways, Timeline
from lab.llm.profile import PROFILE
from lab.llm.prompts import BLOCK_TOKENS
from lab.sim.profile import ServerProfile
from lab.sim.server import Request as EngineRequest
from lab.sim.server import Server
from trimtab.balancer.prefix_router import BYTES_PER_TOKEN
from trimtab.balancer.prompt import BLOCK_ENDS, Prompt
from trimtab.contract import Admission
from trimtab_gateway.envoy.token_counts import REPORTED_EVENTS
from trimtab_gateway.pool.membership import Member
from trimtab_gateway.request.headers import Request

DRAIN_SECONDS = 120.0
"""How long the requests that were sent during a run may take to end."""
PROGRESS_POLL_SECONDS = 0.2
"""How often a timed stream's tokens are counted, since the engine has no event for each."""
CLIENT_RETRIES = 2
"""A session fails when a later turn is refused more often than this, as with OpenAI's client."""


class Sender(NamedTuple):
    """How some users send their requests. Each request is from a random one of `tenants` equal tenants."""

    tenant: str = "main"
    priority: str = "normal"
    is_streaming: bool = True
    retries: bool = False
    tenants: int = 1


class Result(NamedTuple):
    """The requests that were first sent after the warm-up. All but the last two fields leave out the background.

    Attributes:
        within_deadline: those that ended within the TTFT target plus one ITL target for each token. A client that does
            not stream sees nothing else.
    """

    goodput_rps: float
    within_slo: float
    within_deadline: float
    failed_sessions: int
    background_rps: float
    tokens_per_second: float


@dataclass(eq=False)
class _Call:
    """One turn, with all its attempts."""

    turn: Turn
    user: User
    sender: Sender
    sent_at: float
    refusals: int = 0
    ended_at: float = inf
    is_within_slo: bool = False
    is_within_deadline: bool = False


class _Attempt:
    """One request at one gateway."""

    def __init__(self, fleet: Fleet, call: _Call) -> None:
        self._fleet = fleet
        self._call = call
        self._service = fleet.random.choice(fleet.gateways.services)
        sender = call.sender
        headers = {":method": "POST", ":path": "/v1/chat/completions", "x-stainless-retry-count": str(call.refusals)}
        tenant = f"{sender.tenant}-{fleet.tenant_random.randrange(sender.tenants)}"
        headers |= {"x-trimtab-tenant": tenant, "x-trimtab-priority": sender.priority}
        self._request = Request(headers, True, is_streaming=sender.is_streaming)
        self._request.is_later_turn = call.turn.is_later_turn
        self._prompt = _prompt_of(call.turn)
        queue = self._service.hold_queue
        self._waiter = queue.arrive(self, self._request)
        queue.admit(self._waiter, queue.need_of(self._waiter, sees_first_token=True), self._prompt)

    def on_refused(self, _reason: object, retry_after_seconds: int) -> None:
        self._service.hold_queue.leave(self._waiter, succeeded=False)
        self._call.refusals += 1
        if self._call.sender.retries:
            self._fleet.timeline.call_later(retry_after_seconds, partial(_Attempt, self._fleet, self._call))

    def on_admitted(self, endpoint: str) -> None:
        service = self._service
        assignment = service.scheduler.assign(self._request, {service.pool: self._prompt}, endpoint=endpoint)
        self._assignment = assignment
        has_permit = self._waiter.permit is not None
        self._is_reported = self._request.is_streaming and (has_permit or assignment.wants_speed_sample())
        self._fleet.submit(self, self._call.turn, assignment.address, assignment.rank)

    def on_first_token(self) -> None:
        if self._is_reported:
            self._assignment.on_first_token()
            self._service.hold_queue.on_first_token(self._waiter)

    def report_progress(self, engine: Server, request: EngineRequest, reported: int = 1) -> None:
        """Poll a timed stream's tokens, and report them as Envoy does."""
        due = next((events for events in REPORTED_EVENTS if events > reported), None)
        if due is None or request.finished_at or self._waiter.progress is None or not self._request.is_streaming:
            return
        timeline = self._fleet.timeline
        if (tokens := engine.tokens_of(request, timeline.monotonic())) >= due:
            self._service.hold_queue.on_tokens(self._waiter, tokens)
            reported = tokens
        timeline.call_later(PROGRESS_POLL_SECONDS, partial(self.report_progress, engine, request, reported))

    def on_finish(self, request: EngineRequest) -> None:
        if not self._request.is_streaming:
            self._service.hold_queue.on_tokens(self._waiter, self._call.turn.output_tokens)
        self._assignment.status = 200
        self._assignment.finish()
        self._service.hold_queue.leave(self._waiter, succeeded=True)
        call = self._call
        profile = self._fleet.profile
        itl_seconds = (request.finished_at - request.first_token_at) / request.output_tokens
        meets_ttft = request.first_token_at - call.sent_at <= profile.ttft_slo_seconds
        call.is_within_slo = meets_ttft and itl_seconds <= profile.itl_slo_seconds
        deadline = call.sent_at + profile.ttft_slo_seconds + request.output_tokens * profile.itl_slo_seconds
        call.is_within_deadline = request.finished_at <= deadline
        call.ended_at = request.finished_at
        self._fleet.schedule(call.user, call.sender)


class Fleet:
    """One run.

    Args:
        tenants: the equal tenants that share the measured requests.
        is_streaming: whether the measured requests are streamed.
        announces_ranks: whether the gateways know the servers' ranks.
        redis_fails_at: the time from which the gateways share nothing.
    """

    def __init__(
        self,
        run: Run,
        *,
        has_admission: bool = True,
        gateways: int = 1,
        tenants: int = 1,
        is_streaming: bool = True,
        announces_ranks: bool = True,
        redis_fails_at: float = inf,
        profile: ServerProfile = PROFILE,
        engine_type: type[Server] = Server,
    ) -> None:
        self._run = run
        self._calls: list[_Call] = []
        self._attempts: dict[int, _Attempt] = {}
        self._wake_at: dict[Server, float] = {}
        self.timeline = Timeline()
        self.random = Random(run.name)
        self.tenant_random = Random(f"tenants of {run.name}")
        self._main = Sender(is_streaming=is_streaming, retries=run.workload.has_agents, tenants=tenants)
        workload = run.workload
        self.profile = profile = replace(profile, kv_cache_tokens=workload.kv_cache_tokens)
        callbacks = {"on_first_token": self._on_first_token, "on_finish": self._on_finish}
        self.engines = {
            f"127.0.0.{number}:80": [engine_type(profile, speed=speed, **callbacks) for _ in range(workload.ranks)]
            for number, speed in enumerate(workload.speeds, 1)
        }
        engines = workload.ranks if announces_ranks else None
        cache_tokens = workload.ranks * workload.kv_cache_tokens
        members = [Member(f"http://{name}", cache_tokens=cache_tokens, engines=engines) for name in self.engines]
        rules = Admission(profile.ttft_slo_seconds, inter_token_seconds=profile.itl_slo_seconds)
        self.gateways = Gateways(self.timeline, members, rules if has_admission else None, gateways, run.seed)
        self.gateways.redis_fails_at = redis_fails_at

    def play(self, background: Sequence[User] | None = None, background_sender: Sender | None = None) -> Result:
        """Play the workload, beside its own background or another."""
        workload = self._run.workload
        is_batch = workload.background is not None and workload.background.is_batch
        default_sender = Sender("background", "low" if is_batch else "normal", not is_batch, retries=True)
        main = self._main
        for user in self._run.users():
            self.schedule(user, main)
        for user in self._run.background_users() if background is None else background:
            self.schedule(user, background_sender or default_sender)
        self.gateways.share_state(until=workload.seconds)
        self.timeline.run(until=workload.seconds + DRAIN_SECONDS)
        seconds = workload.seconds - workload.warm_up_seconds
        measured = [call for call in self._calls if call.sender is main and call.sent_at >= workload.warm_up_seconds]
        ended = [call for call in self._calls if workload.warm_up_seconds <= call.ended_at <= workload.seconds]
        good = sum(call.is_within_slo for call in measured)
        return Result(
            goodput_rps=good / seconds,
            within_slo=good / len(measured),
            within_deadline=sum(call.is_within_deadline for call in measured) / len(measured),
            failed_sessions=sum(call.turn.is_later_turn and call.refusals > CLIENT_RETRIES for call in measured),
            background_rps=sum(call.sender is not main for call in ended) / seconds,
            tokens_per_second=sum(call.turn.input_tokens + call.turn.output_tokens for call in ended) / seconds,
        )

    def schedule(self, user: User, sender: Sender) -> None:
        """Have a user's next turn sent after its pause."""
        turn = next(user, None)
        if turn is not None and (at := self.timeline.monotonic() + turn.pause_seconds) < self._run.workload.seconds:
            self._calls.append(_Call(turn, user, sender, at))
            self.timeline.call_later(turn.pause_seconds, partial(_Attempt, self, self._calls[-1]))

    def submit(self, attempt: _Attempt, turn: Turn, address: str, rank: int | None) -> None:
        """Give a request to a rank, or else to the least loaded one, as vLLM does."""
        engines = self.engines[address]
        shuffled = self.random.sample(engines, len(engines))
        engine = min(shuffled, key=lambda each: each.in_flight + 3 * len(each.queue)) if rank is None else engines[rank]
        now = self.timeline.monotonic()
        blocks = turn.blocks[: turn.input_tokens // BLOCK_TOKENS]
        request = EngineRequest(now, turn.input_tokens, turn.output_tokens, turn.output_tokens, blocks=blocks)
        self._attempts[id(request)] = attempt
        engine.advance_to(now)
        engine.submit(request)
        attempt.report_progress(engine, request)
        self._set_timer(engine)

    def _set_timer(self, engine: Server) -> None:
        self._wake_at[engine] = at = engine.predict_next_event()
        if at < inf:
            seconds = max(at - self.timeline.monotonic(), 1e-9)
            self.timeline.call_later(seconds, partial(self._advance, engine, at))

    def _advance(self, engine: Server, scheduled_at: float) -> None:
        if scheduled_at == self._wake_at[engine]:
            engine.advance_to(self.timeline.monotonic())
            self._set_timer(engine)

    def _on_first_token(self, request: EngineRequest) -> None:
        self.timeline.call_later(0.0, self._attempts[id(request)].on_first_token)

    def _on_finish(self, request: EngineRequest) -> None:
        self.timeline.call_later(0.0, partial(self._attempts.pop(id(request)).on_finish, request))


def _prompt_of(turn: Turn) -> Prompt:
    """Return a prompt whose hashes are equal where the turn's blocks are."""
    block_bytes = BYTES_PER_TOKEN * BLOCK_TOKENS
    size_bytes = BYTES_PER_TOKEN * turn.input_tokens
    ends = BLOCK_ENDS[: bisect(BLOCK_ENDS, min(size_bytes, block_bytes * len(turn.blocks)))]
    return Prompt(tuple(f"{turn.blocks[(end - 1) // block_bytes]} {end}" for end in ends), size_bytes)
