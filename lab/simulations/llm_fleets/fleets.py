"""Plays an LLM workload through the gateway's code to servers with prefix caches, speeds and data-parallel ranks."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from ipaddress import IPv4Address
from itertools import pairwise
from math import inf
from random import Random
from typing import NamedTuple

from lab.mocks.llm.profile import PROFILE
from lab.models.engine.engine import Request as EngineRequest
from lab.simulations.llm_fleets.attempt import CHAT_HEADERS, Attempt, prompt_of
from lab.simulations.llm_fleets.engines import TimedEngine, read_server
from lab.simulations.llm_fleets.gateways import Gateways, Timeline
from lab.simulations.llm_fleets.results import STALL_SECONDS
from lab.simulations.llm_fleets.workloads import Run, Turn, User
from trimtab.contract import Admission
from trimtab_gateway.pool.membership import Member
from trimtab_gateway.request.headers import Request

DRAIN_SECONDS = 120.0
"""How long the requests that were sent during a run may take to reach a server. Their answers may take longer."""
CLIENT_RETRIES = 2
"""A session fails when a later turn is refused more often than this, as with OpenAI's client."""


class Sender(NamedTuple):
    """How some users send their requests."""

    retries: bool = False
    is_direct: bool = False


class Result(NamedTuple):
    """The requests that were first sent after the warm-up. They leave out direct traffic.

    Attributes:
        refused: those that were refused at least once.
        stalled: the share of the finished answers that paused for over `STALL_SECONDS`.
        longest_idle_seconds: the longest time in which some server got none of them.
    """

    goodput_rps: float
    within_slo: float
    failed_sessions: int
    refused: float
    hit_rate: float
    stalled: float
    longest_pause_seconds: float
    longest_idle_seconds: float


@dataclass(eq=False)
class _Call:
    """One turn, with all its attempts."""

    turn: Turn
    user: User
    sender: Sender
    sent_at: float
    refusals: int = 0
    address: str = ""
    request: EngineRequest | None = None
    ended_at: float = inf
    is_within_slo: bool = False


class Fleet:
    """One run.

    Args:
        announces_ranks: whether the gateways know the servers' ranks.
        has_readings: whether the servers report their load.
        retries: whether users repeat a refused request, as agents always do.
    """

    def __init__(
        self,
        run: Run,
        *,
        has_admission: bool = True,
        gateways: int = 1,
        announces_ranks: bool = True,
        has_readings: bool = True,
        retries: bool = False,
        ttft_slo_seconds: float = PROFILE.ttft_slo_seconds,
        itl_slo_seconds: float = PROFILE.itl_slo_seconds,
    ) -> None:
        self._run = run
        self._calls: list[_Call] = []
        self._has_readings = has_readings
        self._ttft_slo_seconds = ttft_slo_seconds
        self._itl_slo_seconds = itl_slo_seconds
        self.timeline = Timeline()
        self.random = Random(run.name)
        self._main = Sender(retries=retries or run.workload.has_agents)
        workload = run.workload
        profile = workload.engine
        self.engines = {
            f"{IPv4Address('127.0.0.0') + number}:80": [
                TimedEngine(profile, self.timeline, speed) for _ in range(workload.ranks)
            ]
            for number, speed in enumerate(workload.speeds, 1)
        }
        engines = workload.ranks if announces_ranks else None
        cache_tokens = workload.ranks * profile.kv_cache_tokens
        members = [Member(f"http://{name}", cache_tokens=cache_tokens, engines=engines) for name in self.engines]
        rules = Admission(ttft_slo_seconds, inter_token_seconds=itl_slo_seconds)
        self.gateways = Gateways(self.timeline, members, rules if has_admission else None, gateways, run.seed)

    def play(self) -> Result:
        """Play the workload."""
        workload = self._run.workload
        main = self._main
        for user in self._run.users():
            self.schedule(user, main)
        for user in self._run.direct_users():
            self.schedule(user, Sender(is_direct=True))
        drained_at = workload.seconds + DRAIN_SECONDS
        if self._has_readings:
            self.gateways.poll_servers(partial(read_server, self.engines), until=drained_at)
        self.gateways.share_state(until=workload.seconds)
        self.timeline.run(until=drained_at)
        while any(call.request and call.ended_at == inf for call in self._calls if call.sender is main):
            drained_at += DRAIN_SECONDS
            self.timeline.run(until=drained_at)
        return self._summarize()

    def _summarize(self) -> Result:
        workload = self._run.workload
        main = self._main
        seconds = workload.seconds - workload.warm_up_seconds
        measured = [call for call in self._calls if call.sender is main and call.sent_at >= workload.warm_up_seconds]
        served = [call.request for call in measured if call.ended_at < inf]
        pauses = [request.longest_pause_seconds for request in served]
        good = sum(call.is_within_slo for call in measured)
        return Result(
            goodput_rps=good / seconds,
            within_slo=good / len(measured),
            failed_sessions=sum(call.turn.is_later_turn and call.refusals > CLIENT_RETRIES for call in measured),
            refused=sum(call.refusals > 0 for call in measured) / len(measured),
            hit_rate=sum(each.cached_tokens for each in served) / max(sum(each.input_tokens for each in served), 1),
            stalled=sum(pause > STALL_SECONDS for pause in pauses) / max(len(pauses), 1),
            longest_pause_seconds=max(pauses, default=0.0),
            longest_idle_seconds=max(self._longest_idle_seconds(address, measured) for address in self.engines),
        )

    def _longest_idle_seconds(self, address: str, calls: Sequence[_Call]) -> float:
        workload = self._run.workload
        arrivals = sorted(min(call.request.at, workload.seconds) for call in calls if call.address == address)
        return max(end - start for start, end in pairwise((workload.warm_up_seconds, *arrivals, workload.seconds)))

    def schedule(self, user: User, sender: Sender) -> None:
        """Have a user's next turn sent after its pause."""
        turn = next(user, None)
        if turn is not None and (at := self.timeline.monotonic() + turn.pause_seconds) < self._run.workload.seconds:
            self._calls.append(_Call(turn, user, sender, at))
            self.timeline.call_later(turn.pause_seconds, partial(self._send, self._calls[-1]))

    def submit(self, call: _Call, address: str, on_tokens: Callable[[int], None], rank: int | None = None) -> None:
        """Give a request to a rank, or else to the least loaded one, as vLLM does."""

        def report(tokens: int) -> None:
            on_tokens(tokens)
            if tokens == call.turn.output_tokens:
                self._finish(call)

        engines = self.engines[address]
        shuffled = self.random.sample(engines, len(engines))
        engine = min(shuffled, key=lambda each: each.load) if rank is None else engines[rank]
        call.address = address
        call.request = call.turn.to_request(self.timeline.monotonic())
        call.request.on_tokens = report
        engine.submit(call.request)

    def _send(self, call: _Call) -> None:
        if call.sender.is_direct:
            self.submit(call, next(iter(self.engines)), lambda _: None, rank=0)
            return
        service = self.random.choice(self.gateways.services)
        request = Request({**CHAT_HEADERS, "x-stainless-retry-count": str(call.refusals)}, True, is_streaming=True)
        request.is_later_turn = call.turn.is_later_turn
        submit = partial(self._on_admitted, call)
        Attempt(service, request, prompt_of(call.turn), submit, partial(self._on_refused, call)).start()

    def _on_refused(self, call: _Call, _reason: str, retry_after_seconds: int) -> None:
        call.refusals += 1
        if call.sender.retries:
            self.timeline.call_later(retry_after_seconds, partial(self._send, call))

    def _on_admitted(self, call: _Call, attempt: Attempt) -> None:
        def on_tokens(tokens: int) -> None:
            if tokens == 1:
                attempt.on_first_token()
            if tokens == call.turn.output_tokens:
                attempt.on_end()

        self.submit(call, attempt.assignment.address, on_tokens, attempt.assignment.rank)

    def _finish(self, call: _Call) -> None:
        request = call.request
        itl_seconds = (request.finished_at - request.first_token_at) / request.output_tokens
        meets_ttft = request.first_token_at - call.sent_at <= self._ttft_slo_seconds
        call.is_within_slo = meets_ttft and itl_seconds <= self._itl_slo_seconds
        call.ended_at = request.finished_at
        self.schedule(call.user, call.sender)
