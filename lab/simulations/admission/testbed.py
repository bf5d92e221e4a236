"""Simulated servers behind the gateway's hold queue and scheduler, and a request's way through them."""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from math import inf
from random import Random

from lab.models.engine.engine import Request as EngineRequest
from lab.models.engine.engine_profile import EngineProfile
from lab.simulations.llm_fleets.attempt import CHAT_HEADERS, Attempt, prompt_of
from lab.simulations.llm_fleets.engines import TimedEngine, read_server
from lab.simulations.llm_fleets.gateways import READING_SECONDS, Gateways, Timeline
from lab.simulations.llm_fleets.workloads import Turn
from trimtab.contract import Admission
from trimtab_gateway.engines.reading import EngineReading, Reading
from trimtab_gateway.pool.membership import Member
from trimtab_gateway.request.headers import RETRY_COUNT_HEADER, Request


@dataclass(frozen=True)
class Deployment:
    """The servers and gateways of one model.

    Args:
        speeds: one for each server.
        ranks: the data-parallel engines of each server.
        without_metrics: how many of the servers report neither their load nor their cache size.
        reports_only_slots: whether the others resemble llama.cpp without `--metrics`, instead of vLLM.
        reading_seconds: the age of a reading when it reaches a gateway.
    """

    profile: EngineProfile
    speeds: tuple[float, ...] = (1.0, 1.0)
    ranks: int = 1
    gateways: int = 1
    without_metrics: int = 0
    reports_only_slots: bool = False
    reading_seconds: float = READING_SECONDS


@dataclass(eq=False)
class Call:
    """One request of a client, with all its attempts.

    Args:
        on_end: called when the response has ended, or the last attempt was refused.
        is_withheld: whether the stream is silent until its last token, as during a tool call.
        preprocess_seconds: the time that it spends in the server before it reaches the engine, as on an image.
        refusals: the reason for each refused attempt.
        served: what the engine has measured, once the response has ended.
    """

    turn: Turn
    on_end: Callable[[Call], None] = lambda _: None
    tenant: str = ""
    priority: str = "normal"
    is_streaming: bool = False
    is_withheld: bool = False
    preprocess_seconds: float = 0.0
    retries: int = 0
    sent_at: float = inf
    refusals: list[str] = field(default_factory=list)
    served: EngineRequest | None = None

    @property
    def has_failed(self) -> bool:
        return len(self.refusals) > self.retries


class Testbed:
    """A running deployment. Its gateways never stop polling, so run its timeline only up to a given time."""

    def __init__(self, deployment: Deployment, rules: Admission | None, seed: int) -> None:
        self._deployment = deployment
        self.random = Random(f"testbed {seed}")
        self.timeline = Timeline()
        ranks = range(deployment.ranks)
        self.engines = {
            f"127.0.0.{number}:80": [TimedEngine(deployment.profile, self.timeline, speed) for _ in ranks]
            for number, speed in enumerate(deployment.speeds, 1)
        }
        self._without_metrics = set(list(self.engines)[: deployment.without_metrics])
        members = [self._describe(address) for address in self.engines]
        self.gateways = Gateways(self.timeline, members, rules, deployment.gateways, seed)
        self.gateways.poll_servers(self._read, inf, deployment.reading_seconds)
        self.gateways.share_state(inf)

    def send(self, call: Call) -> None:
        """Send a request to a random gateway."""
        call.sent_at = min(call.sent_at, self.timeline.monotonic())
        service = self.random.choice(self.gateways.services)
        headers = {
            **CHAT_HEADERS,
            "x-trimtab-tenant": call.tenant,
            "x-trimtab-priority": call.priority,
            RETRY_COUNT_HEADER: str(len(call.refusals)),
        }
        request = Request(headers, True, is_streaming=call.is_streaming, may_withhold_output=call.is_withheld)
        request.is_later_turn = call.turn.is_later_turn
        preprocess = partial(self._preprocess, call)
        Attempt(service, request, prompt_of(call.turn), preprocess, partial(self._on_refused, call)).start()

    def _on_refused(self, call: Call, reason: str, retry_after_seconds: int) -> None:
        call.refusals.append(reason)
        next_step = call.on_end if call.has_failed else self.send
        self.timeline.call_later(retry_after_seconds, partial(next_step, call))

    def _preprocess(self, call: Call, attempt: Attempt) -> None:
        self.timeline.call_later(call.preprocess_seconds, partial(self._submit, call, attempt))

    def _submit(self, call: Call, attempt: Attempt) -> None:
        first_visible_token = call.turn.output_tokens if call.is_withheld else 1

        def on_tokens(tokens: int) -> None:
            if call.is_streaming and tokens == first_visible_token:
                attempt.on_first_token(may_be_withheld=call.is_withheld)
            if tokens == call.turn.output_tokens:
                attempt.on_end()
                call.served = request
                call.on_end(call)

        engines = self.engines[attempt.assignment.address]
        rank = attempt.assignment.rank
        engine = min(engines, key=lambda each: each.load) if rank is None else engines[rank]
        request = call.turn.to_request(self.timeline.monotonic())
        request.on_tokens = on_tokens
        engine.submit(request)

    def _describe(self, address: str) -> Member:
        if address in self._without_metrics:
            return Member(f"http://{address}")
        ranks = self._deployment.ranks
        return Member(f"http://{address}", cache_tokens=ranks * self._deployment.profile.kv_cache_tokens, engines=ranks)

    def _read(self, address: str) -> Reading | None:
        if address in self._without_metrics:
            return None
        if self._deployment.reports_only_slots:
            return Reading([EngineReading(slots=self._deployment.profile.slots)])
        return read_server(self.engines, address)
