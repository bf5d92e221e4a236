"""Draws a scene of ordinary load from a seed: a small fleet that is far from full."""

from collections.abc import Sequence
from dataclasses import replace
from itertools import count, islice
from random import Random
from statistics import fmean
from typing import NamedTuple

from lab.models.engine.engine_profile import QWEN_32B, EngineProfile
from lab.simulations.admission.random_scenes import log_uniform
from lab.simulations.llm_fleets.workloads import Turn
from lab.simulations.routing.ordinary_player import OrdinaryScene
from lab.simulations.routing.player import ITL_SECONDS, TTFT_SECONDS
from trimtab.contract import Admission


class Hardware(NamedTuple):
    """An engine, its batch at full load, and the factor by which its users shorten long texts."""

    name: str
    engine: EngineProfile
    full_batch: int = 32
    length_scale: float = 1.0


_H100_8B = EngineProfile(0.0062, 15e-6, 20e-6, 0, 42e-9, 0.8e-9, kv_cache_tokens=430_000)
"""Fitted to aiconfigurator's estimates."""
_L4 = EngineProfile(0.033, 290e-6, 290e-6, 0, 500e-9, 10e-9, max_step_tokens=2048, kv_cache_tokens=90_000)
"""An 8B model with 8-bit weights, calculated from 300 GB/s and about 55 TFLOPS."""
_CPU = EngineProfile(0.04, 0.008, 0.002, 0, 3e-6, 100e-9, max_step_tokens=2048, kv_cache_tokens=60_000)
"""Assumed."""
HARDWARE = (
    Hardware("H100 8B", _H100_8B),
    Hardware("H100 32B", QWEN_32B),
    Hardware("H100 with costly batches", replace(_H100_8B, decode_token_seconds=280e-6)),
    Hardware("L4", _L4),
    Hardware("CPU", _CPU, full_batch=8, length_scale=0.4),
)
SYSTEM_PROMPT = "system prompt"
DOCUMENTS = "documents"
SHORT_CHATS = "short chats"
LONG_CHATS = "long chats"
WORKLOADS = (SYSTEM_PROMPT, DOCUMENTS, SHORT_CHATS, LONG_CHATS, "unrelated")
LOADS = (0.03, 0.1, 0.2, 0.4, 0.7)
"""Shares of the throughput with a full batch on each engine."""
MIN_REQUESTS = 180
MAX_REQUESTS = 600
REQUESTS_PER_CLIENT = 12
"""A scene's length, within those bounds. Less makes its score noisy."""
WARM_UP_SHARE = 1 / 3
COOL_DOWN_SHARE = 0.1
"""A closed loop's last requests are not measured, because other clients have ended by then."""
SLO_SLACK = 4.0
"""An SLO allows this multiple of the longest prefill and the usual inter-token latency, so that it is within reach."""


class Lengths(NamedTuple):
    """A workload's mean lengths in tokens. A conversation begins with one of the `prefixes`, and its own `opening`."""

    question: int
    answer: float
    prefixes: Sequence[int] = (0,)
    opening: float = 0
    turns: int = 1

    @property
    def history(self) -> float:
        return self.opening + (self.turns - 1) / 2 * (self.question + self.answer)

    @property
    def context(self) -> float:
        return fmean(self.prefixes) + self.history + self.question + self.answer / 2


class RandomScene(NamedTuple):
    """A scene, and what it was drawn from."""

    scene: OrdinaryScene
    group: str
    description: str


def draw_scene(seed: int) -> RandomScene:
    """Return a seed's scene. Any 100 consecutive seeds have each mix of workload, hardware, gateways and SLO."""
    rng = Random(f"ordinary {seed}")
    workload = WORKLOADS[seed % len(WORKLOADS)]
    hardware = HARDWARE[seed // len(WORKLOADS) % len(HARDWARE)]
    servers = rng.choice((2, 2, 2, 3, 3, 4, 4, 8))
    load = rng.choice(LOADS)
    loop = rng.choice(("open", "closed"))
    has_short_answers = rng.choice((True, False))
    is_streaming = rng.choice((True, True, False))
    answer = _between(rng, 4, 60) if has_short_answers else hardware.length_scale * _between(rng, 150, 600)
    lengths = _draw_lengths(rng, workload, answer, hardware.length_scale)
    engine = replace(hardware.engine, block_tokens=64 if lengths.context < 3000 else 128)  # large ones save CPU time

    rps, latency_seconds = _estimate_rate_and_latency(hardware, lengths, servers, load)
    in_flight = rps * latency_seconds
    requests = min(max(MIN_REQUESTS, round(REQUESTS_PER_CLIENT * in_flight)), MAX_REQUESTS)
    traffic = _Traffic(rng, lengths, engine.block_tokens, latency_seconds)
    if loop == "open":
        users = traffic.draw_arrivals(rps, requests / rps)
    else:
        clients = max(round(in_flight), 2)
        users = [traffic.draw_client(max(requests // clients, 6)) for _ in range(clients)]

    scene = OrdinaryScene(seed, engine, servers, users, is_streaming, gateways=1 + seed % 2)
    if seed // 2 % 2:
        scene = scene._replace(slo=_choose_slo(scene, latency_seconds / answer))
    return RandomScene(scene, workload, f"load {load}, {loop} loop, {servers} x {hardware.name}, {lengths}")


def _draw_lengths(rng: Random, workload: str, answer: float, scale: float) -> Lengths:
    question = _between(rng, 20, 300)
    if workload == SYSTEM_PROMPT:
        return Lengths(question, answer, [_between(rng, 300, scale * 6000)])
    if workload == DOCUMENTS:
        document = scale * _between(rng, 1000, 8000)
        return Lengths(question, answer, [_vary(rng, document) for _ in range(_between(rng, 3, 12))])
    if workload == SHORT_CHATS:
        chat = Lengths(_between(rng, 15, 80), answer, opening=_between(rng, 20, 250), turns=rng.randint(3, 5))
        return chat._replace(prefixes=[rng.choice((0, _between(rng, 50, 1000)))])
    if workload == LONG_CHATS:
        chat = Lengths(question, answer, opening=scale * _between(rng, 1000, 6000), turns=rng.randint(5, 8))
        return chat._replace(prefixes=[rng.choice((0, _between(rng, 300, scale * 4000)))])
    return Lengths(_between(rng, 100, scale * 4000), answer)


def _estimate_rate_and_latency(hardware: Hardware, lengths: Lengths, servers: int, load: float) -> tuple[float, float]:
    """Return the fleet's requests/s and latency at a load, without affinity, so that least-request can serve it."""
    engine = hardware.engine
    partial_block = 32
    missed_history = lengths.history * (1 - 0.75**servers)
    missed_document = 0.15 * fmean(lengths.prefixes) if len(lengths.prefixes) > 1 else 0
    uncached = lengths.question + partial_block + missed_history + missed_document
    shared_seconds = lengths.answer * engine.overhead_seconds
    own_seconds = uncached * (engine.prefill_token_seconds + engine.attention_pair_seconds * lengths.context)
    own_seconds += lengths.answer * (engine.decode_token_seconds + engine.context_token_seconds * lengths.context)
    batch = min(hardware.full_batch, 0.8 * engine.kv_cache_tokens / lengths.context)
    server_rps = load * batch / (shared_seconds + batch * own_seconds)
    return servers * server_rps, (shared_seconds + own_seconds) / (1 - server_rps * own_seconds)


def _choose_slo(scene: OrdinaryScene, usual_itl_seconds: float) -> Admission:
    longest_tokens = max(turn.input_tokens for user in scene.users for turn, _ in user)
    ttft_seconds = TTFT_SECONDS + SLO_SLACK * longest_tokens * scene.engine.prefill_token_seconds
    return Admission(ttft_seconds, inter_token_seconds=max(ITL_SECONDS, SLO_SLACK * usual_itl_seconds))


class _Traffic:
    """Draws users. The popularity of the prefixes follows Zipf's law."""

    def __init__(self, rng: Random, lengths: Lengths, block_tokens: int, think_seconds: float) -> None:
        self._rng = rng
        self._lengths = lengths
        self._block_tokens = block_tokens
        self._think_seconds = think_seconds
        self._block_ids = count()
        self._prefixes = [(tokens, self._extend((), tokens)) for tokens in lengths.prefixes]
        self._popularity = [1 / (rank + 1) for rank in range(len(self._prefixes))]

    def draw_arrivals(self, rps: float, seconds: float) -> list[list[tuple[Turn, bool]]]:
        """Return conversations that begin at random times."""
        users = []
        at = 0.0
        while (at := at + self._rng.expovariate(rps / self._lengths.turns)) < seconds:
            turns = self._draw_conversation()
            turns[0] = turns[0]._replace(pause_seconds=at)
            users.append([(turn, at > WARM_UP_SHARE * seconds) for turn in turns])
        return users

    def draw_client(self, requests: int) -> list[tuple[Turn, bool]]:
        """Return the turns of a client that switches between two conversations, and hardly pauses."""
        turns = []
        conversations: list[list[Turn]] = [[], []]
        for number in range(requests):
            conversation = self._rng.choice(conversations)
            if not conversation:
                conversation.extend(self._draw_conversation())
            turn = conversation.pop(0)._replace(pause_seconds=self._rng.uniform(0.002, 0.02))
            turns.append((turn, WARM_UP_SHARE <= number / requests < 1 - COOL_DOWN_SHARE))
        return turns

    def _draw_conversation(self) -> list[Turn]:
        rng = self._rng
        lengths = self._lengths
        ((tokens, blocks),) = rng.choices(self._prefixes, self._popularity)
        tokens += _vary(rng, lengths.opening)
        turn_count = rng.randint(lengths.turns - 1, lengths.turns + 1) if lengths.turns > 1 else 1
        turns = []
        for number in range(turn_count):
            tokens += _vary(rng, lengths.question)
            output_tokens = _vary(rng, lengths.answer)
            blocks = self._extend(blocks, tokens + output_tokens)
            turns.append(Turn(self._think_seconds * rng.uniform(0.2, 2), blocks, tokens, output_tokens, number > 0))
            tokens += output_tokens
        return turns

    def _extend(self, blocks: tuple[int, ...], total_tokens: int) -> tuple[int, ...]:
        return blocks + tuple(islice(self._block_ids, total_tokens // self._block_tokens - len(blocks)))


def _between(rng: Random, low: float, high: float) -> int:
    return round(log_uniform(rng, low, high))


def _vary(rng: Random, mean_tokens: float) -> int:
    """Return a log-normal length, of at most three times the mean."""
    return max(round(mean_tokens * min(rng.lognormvariate(-0.125, 0.5), 3)), 2)
