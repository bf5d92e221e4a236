"""A deployment with its clients and its SLO, and how to play it."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import NamedTuple

from lab.mocks.llm.prompts import BLOCK_TOKENS, chain_blocks
from lab.simulations.admission.testbed import Call, Deployment, Testbed
from lab.simulations.llm_fleets.workloads import Turn
from trimtab.contract import Admission

WITHIN_SLO = "within SLO"
WARM_UP_SHARE = 0.3
RAMP_SECONDS = 5.0
"""The time over which the workers of a closed loop start."""


@dataclass(frozen=True)
class Client:
    """One application. It sends `rps` in an open loop, or keeps `workers` sessions open.

    Args:
        input_tokens: the mean new text of a turn.
        spread: the largest fraction by which a length differs from its mean.
        burst: the sessions that begin together in an open loop.
        prefix_tokens: the length of each of the `prefixes` that the sessions share.
        is_few_shot: whether those contain answers, so that a first turn looks like a later one.
        tenant_weights: how the sessions are divided between API keys.
        preprocessed_share: the requests that take `preprocess_seconds`; see `Call`.
    """

    name: str
    input_tokens: int
    output_tokens: int
    rps: float = 0.0
    workers: int = 0
    starts_at: float = 0.0
    spread: float = 0.5
    burst: int = 1
    prefix_tokens: int = 0
    prefixes: int = 1
    is_few_shot: bool = False
    turns: int = 1
    think_seconds: float = 0.0
    tenant_weights: tuple[float, ...] = (1.0,)
    priority: str = "normal"
    retries: int = 0
    streamed_share: float = 1.0
    withheld_share: float = 0.0
    preprocessed_share: float = 0.0
    preprocess_seconds: float = 0.0

    def generate_session(self, key: str) -> Iterator[Call]:
        """Yield the turns of a session. They depend only on its key, so every run gets the same ones."""
        rng = Random(key)
        (tenant,) = rng.choices(range(len(self.tenant_weights)), self.tenant_weights)
        prefix = chain_blocks(range(self.prefix_tokens // BLOCK_TOKENS), f"{self.name} {rng.randrange(self.prefixes)}")
        context_tokens = self.prefix_tokens
        for number in range(self._vary(self.turns, rng) if self.turns > 1 else 1):
            context_tokens += self._vary(self.input_tokens, rng)
            output_tokens = self._vary(self.output_tokens, rng)
            blocks = prefix + chain_blocks(range(len(prefix), context_tokens // BLOCK_TOKENS), key)
            pause_seconds = rng.uniform(0.0, 2.0 * self.think_seconds)
            yield Call(
                Turn(pause_seconds, blocks, context_tokens, output_tokens, number > 0 or self.is_few_shot),
                tenant=f"{self.name}-{tenant}",
                priority=self.priority,
                is_streaming=rng.random() < self.streamed_share,
                is_withheld=rng.random() < self.withheld_share,
                preprocess_seconds=self.preprocess_seconds * (rng.random() < self.preprocessed_share),
                retries=self.retries,
            )
            context_tokens += output_tokens

    def _vary(self, mean: int, rng: Random) -> int:
        return max(round(mean * (1.0 + rng.uniform(-self.spread, self.spread))), 1)


@dataclass(frozen=True)
class Scene:
    """Clients that send requests to a deployment for `seconds`."""

    deployment: Deployment
    clients: tuple[Client, ...]
    seconds: float = 90.0
    ttft_seconds: float = 2.0
    itl_seconds: float = 0.1
    seed: int = 1

    @property
    def warm_up_seconds(self) -> float:
        return WARM_UP_SHARE * self.seconds

    @property
    def measured_seconds(self) -> float:
        return self.seconds - self.warm_up_seconds

    def deadline_of(self, call: Call) -> float:
        """Return when a whole response is due."""
        return call.sent_at + self.ttft_seconds + self.itl_seconds * call.turn.output_tokens

    def judge(self, call: Call) -> str:
        """Return `WITHIN_SLO`, or what went wrong as far as the client can see."""
        served = call.served
        if call.refusals:
            return f"refused: {call.refusals[0]}"
        if served is None:
            return "unfinished"
        if call.is_withheld or not call.is_streaming:
            return WITHIN_SLO if served.finished_at <= self.deadline_of(call) else "late response"
        if served.first_token_at - call.sent_at > self.ttft_seconds:
            return "late first token"
        is_slow = served.finished_at - served.first_token_at > self.itl_seconds * served.output_tokens
        return "slow tokens" if is_slow else WITHIN_SLO


class Tally(NamedTuple):
    """One client's requests after the warm-up.

    Attributes:
        outcomes: by the result of `Scene.judge`.
        refused: those that were refused at least once.
        failed: those that were refused at every attempt.
        throughput_rps: the responses that ended, whenever they were requested.
    """

    outcomes: Counter[str]
    refused: int
    failed: int
    throughput_rps: float

    @property
    def sent(self) -> int:
        return self.outcomes.total()

    @property
    def good(self) -> int:
        return self.outcomes[WITHIN_SLO]


class Simulation:
    """One run of a scene.

    Attributes:
        calls: the requests so far, by the client's name.
    """

    def __init__(self, scene: Scene, *, has_admission: bool = True) -> None:
        self._scene = scene
        slo = Admission(scene.ttft_seconds, inter_token_seconds=scene.itl_seconds)
        self.testbed = Testbed(scene.deployment, slo if has_admission else None, scene.seed)
        self._timeline = self.testbed.timeline
        self.calls: dict[str, list[Call]] = {client.name: [] for client in scene.clients}

    def play(self) -> dict[str, Tally]:
        """Run until no request can still meet the SLO, and return each client's tally."""
        scene = self._scene
        for client in scene.clients:
            for number, at in enumerate(self._start_times(client)):
                self._timeline.call_later(at, partial(self._begin_session, client, number, 0))
        self._timeline.run(until=scene.seconds)
        for calls in self.calls.values():
            for call in calls:
                if not (call.served or call.refusals or call.priority == "low"):
                    self._timeline.run(until=scene.deadline_of(call))
        return {name: self._tally(calls) for name, calls in self.calls.items()}

    def _start_times(self, client: Client) -> Iterator[float]:
        rng = Random(f"{self._scene.seed} {client.name}")
        at = client.starts_at
        yield from (at + rng.uniform(0.0, RAMP_SECONDS) for _ in range(client.workers))
        while client.rps and at < self._scene.seconds:
            at += rng.expovariate(client.rps / (client.turns * client.burst))
            yield from [at] * client.burst

    def _begin_session(self, client: Client, user: int, number: int) -> None:
        """Send a session's turns one after another, until one fails. A worker then begins its next session."""
        session = client.generate_session(f"{self._scene.seed} {client.name} {user} {number}")

        def continue_session(last: Call | None = None) -> None:
            call = None if last and last.has_failed else next(session, None)
            if call is not None:
                call.on_end = continue_session
                self._timeline.call_later(call.turn.pause_seconds, partial(self._send, client, call))
            elif client.workers:
                self._begin_session(client, user, number + 1)

        continue_session()

    def _send(self, client: Client, call: Call) -> None:
        if self._timeline.monotonic() < self._scene.seconds:
            self.calls[client.name].append(call)
            self.testbed.send(call)

    def _tally(self, calls: list[Call]) -> Tally:
        scene = self._scene
        measured = [call for call in calls if call.sent_at >= scene.warm_up_seconds]
        ended = sum(scene.warm_up_seconds <= call.served.finished_at <= scene.seconds for call in calls if call.served)
        return Tally(
            outcomes=Counter(map(scene.judge, measured)),
            refused=sum(bool(call.refusals) for call in measured),
            failed=sum(call.has_failed for call in measured),
            throughput_rps=ended / scene.measured_seconds,
        )
