"""The workloads, and the traffic that each generates from a seed.

Each load was chosen from the other routers' results: high enough that they differ from each other, with one or with
three instances, and low enough that the best of them still meets the SLO for most requests.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import NamedTuple

from bench.llm_routing import traces
from bench.llm_routing.traces import TraceRow
from lab.llm.prompts import BLOCK_TOKENS, chain_blocks

WARM_UP_SHARE = 1 / 3
"""The part of a run that fills the caches and is not measured."""
AGENT_COMMON_BLOCKS = 20
"""The tool definitions and system prompt that all agents share. The trace cannot show this, as its IDs are local."""
AGENT_MAX_PAUSE_SECONDS = 30.0
AGENT_MAX_OUTPUT_TOKENS = 2000
CHAT_TIMESTAMP_STEP_SECONDS = 3.0
"""The resolution of Mooncake's timestamps. Arrivals are spread over it, to avoid bursts that never happened."""
SYSTEM_PROMPTS = 150
HOT_SHARE = 0.6


class Turn(NamedTuple):
    """One request, sent `pause_seconds` after the user's previous response, or after the start of the run."""

    pause_seconds: float
    blocks: tuple[int, ...]
    input_tokens: int
    output_tokens: int
    is_later_turn: bool = False
    """Whether the prompt contains an earlier answer of its session."""


User = Iterator[Turn]


@dataclass(frozen=True)
class TracePaths:
    """The trace files. A synthetic trace replaces each that is None."""

    agents: Path | None = None
    chats: Path | None = None


@dataclass(frozen=True)
class Workload:
    """One kind of traffic.

    Args:
        generator: creates the users.
        load: the number of agents, or the requests per second.
        seconds: the simulated duration, including the warm-up.
        kv_cache_tokens: the size of each server's KV cache.
    """

    name: str
    generator: Callable[[Run], list[User]]
    load: float
    seconds: float
    kv_cache_tokens: int = 500_000

    @property
    def warm_up_seconds(self) -> float:
        return self.seconds * WARM_UP_SHARE


@dataclass(frozen=True)
class Run:
    """A workload with a seed. Its traffic is the same for every router, and shares no text with any other run's."""

    workload: Workload
    seed: int
    trace_paths: TracePaths
    label: str = ""
    """Distinguishes runs of the same workload and seed."""

    @property
    def name(self) -> str:
        name = f"{self.workload.name}, seed {self.seed}"
        return f"{name}, {self.label}" if self.label else name

    def users(self) -> list[User]:
        """Generate the traffic."""
        return self.workload.generator(self)


def generate_agents(run: Run) -> list[User]:
    """Generate coding agents, each of which works through sessions and waits for each response."""
    rng = random.Random(run.name)
    path = run.trace_paths.agents
    sessions = traces.read_agents(path) if path else traces.synthesize_agents(rng)
    rng.shuffle(sessions)
    agents = round(run.workload.load)

    def agent(number: int, start_at: float) -> User:
        for session in count(number, agents):
            for index, row in enumerate(sessions[session % len(sessions)]):
                is_first = session == number and index == 0
                pause_seconds = start_at if is_first else min(row.seconds, AGENT_MAX_PAUSE_SECONDS)
                own_labels = [(session, block) for block in row.blocks[AGENT_COMMON_BLOCKS:]]
                common_labels = range(len(row.blocks) - len(own_labels))
                blocks = chain_blocks([*common_labels, *own_labels], run.name)
                yield Turn(pause_seconds, blocks, row.input_tokens, min(row.output_tokens, AGENT_MAX_OUTPUT_TOKENS))

    return [agent(number, rng.uniform(0.0, 0.6 * run.workload.warm_up_seconds)) for number in range(agents)]


def generate_chats(run: Run) -> list[User]:
    """Generate chats that arrive at their recorded times, whether or not earlier ones were answered."""
    return [
        _single_request(row.seconds, chain_blocks(row.blocks, run.name), row.input_tokens, row.output_tokens)
        for row in _sample_chats(run)
    ]


def generate_unshared(run: Run) -> list[User]:
    """Generate requests with the lengths and arrival times of chats, but without any common text."""
    return [
        _single_request(row.seconds, chain_blocks(row.blocks, f"{run.name}/{n}"), row.input_tokens, row.output_tokens)
        for n, row in enumerate(_sample_chats(run))
    ]


def generate_system_prompts(run: Run) -> list[User]:
    """Generate new questions of 1,200 tokens, each after one of many system prompts of 6,144 tokens."""
    rng = random.Random(run.name)
    users = []
    for at in _poisson_arrivals(run.workload, rng):
        prompt = f"system prompt {rng.randrange(SYSTEM_PROMPTS)}"
        users.append(_question(run, at, prefix=prompt, prefix_blocks=12, question_tokens=1200, output_tokens=500))
    return users


def generate_hot_prefix(run: Run) -> list[User]:
    """Generate questions about one document of 16,384 tokens, mixed with unrelated short requests."""
    rng = random.Random(run.name)
    users = []
    for at in _poisson_arrivals(run.workload, rng):
        prefix_blocks, question_tokens = (32, 600) if rng.random() < HOT_SHARE else (0, 2000)
        question = _question(
            run,
            at,
            prefix="document",
            prefix_blocks=prefix_blocks,
            question_tokens=question_tokens,
            output_tokens=rng.randint(100, 700),
        )
        users.append(question)
    return users


def generate_short(run: Run) -> list[User]:
    """Generate unrelated prompts of about 100 tokens with answers of about 40, as in classification or autocomplete."""
    rng = random.Random(run.name)
    return [
        _question(
            run, at, prefix="", prefix_blocks=0, question_tokens=rng.randint(50, 150), output_tokens=rng.randint(20, 60)
        )
        for at in _poisson_arrivals(run.workload, rng)
    ]


def _single_request(at: float, blocks: tuple[int, ...], input_tokens: int, output_tokens: int) -> User:
    return iter([Turn(at, blocks, input_tokens, max(output_tokens, 1))])


def _question(
    run: Run, at: float, *, prefix: str, prefix_blocks: int, question_tokens: int, output_tokens: int
) -> User:
    labels = [prefix] * prefix_blocks + [f"question at {at}"] * math.ceil(question_tokens / BLOCK_TOKENS)
    input_tokens = prefix_blocks * BLOCK_TOKENS + question_tokens
    return _single_request(at, chain_blocks(labels, run.name), input_tokens, output_tokens)


def _poisson_arrivals(workload: Workload, rng: random.Random) -> Iterator[float]:
    """Yield arrival times. The rate ramps up during the warm-up, because empty caches could not sustain it."""
    at = rng.expovariate(workload.load)
    while at < workload.seconds:
        if rng.random() < at / workload.warm_up_seconds:
            yield at
        at += rng.expovariate(workload.load)


def _sample_chats(run: Run) -> list[TraceRow]:
    """Pick half of the conversations and a stretch of the trace, and scale its times to the workload's rate.

    Raises:
        ValueError: the trace is too short.
    """
    rng = random.Random(run.name)
    path = run.trace_paths.chats
    trace = traces.read_chats(path) if path else traces.synthesize_chats(rng)
    needed = round(run.workload.load * run.workload.seconds)
    if len(trace) <= needed:
        raise ValueError(f"the chat trace has {len(trace)} requests, but {run.workload.name} needs over {needed}")
    half = [row for conversation in group_conversations(trace) if rng.random() < 0.5 for row in conversation]
    rows = half if len(half) > needed else trace
    rows = sorted(row._replace(seconds=row.seconds + rng.uniform(0.0, CHAT_TIMESTAMP_STEP_SECONDS)) for row in rows)
    first = rng.randrange(len(rows) - needed)
    start_at = rows[first].seconds
    time_scale = run.workload.seconds / (rows[first + needed].seconds - start_at)
    return [row._replace(seconds=(row.seconds - start_at) * time_scale) for row in rows[first : first + needed]]


def group_conversations(trace: Sequence[TraceRow]) -> list[list[TraceRow]]:
    """Group chat requests into conversations: a request continues the one whose last whole block it contains."""
    conversations = []
    by_last_block: dict[int, list[TraceRow]] = {}
    for row in trace:
        conversation = next((by_last_block[block] for block in reversed(row.blocks) if block in by_last_block), None)
        if conversation is None:
            conversation = []
            conversations.append(conversation)
        conversation.append(row)
        if len(row.blocks) >= 3:  # in a shorter prompt, the last whole block is the common system prompt
            by_last_block[row.blocks[-2]] = conversation
    return conversations


HOT_PREFIX = "hot"
WORKLOADS = {
    workload.name: workload
    for workload in (
        Workload("agents", generate_agents, load=48, seconds=480.0),
        Workload("chats", generate_chats, load=2.75, seconds=480.0),
        Workload("system-prompts", generate_system_prompts, load=10.0, seconds=240.0, kv_cache_tokens=307_000),
        Workload("unshared", generate_unshared, load=2.4, seconds=480.0),
        Workload(HOT_PREFIX, generate_hot_prefix, load=18.0, seconds=120.0),
    )
}
