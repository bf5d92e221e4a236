"""The workloads, and the traffic that each generates from a seed."""

import math
import random
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import count
from pathlib import Path
from typing import NamedTuple

from lab.mocks.llm.prompts import BLOCK_TOKENS, chain_blocks
from lab.models.engine.engine import Request
from lab.models.engine.engine_profile import QWEN_32B, EngineProfile
from lab.simulations.llm_fleets import traces
from lab.simulations.llm_fleets.traces import TraceRow

FLEET_SIZE = 4
"""The number of engines, whether they are servers or data-parallel ranks."""
AGENT_COMMON_BLOCKS = 20
"""The tool definitions and system prompt that all agents share. The trace cannot show this, as its IDs are local."""
AGENT_RAMP_SHARE = 0.4
"""The part of the warm-up in which the agents start, so that their contexts do not all grow in step."""
AGENT_MAX_PAUSE_SECONDS = 30.0
AGENT_MAX_OUTPUT_TOKENS = 2000
CHAT_TIMESTAMP_STEP_SECONDS = 3.0
"""The resolution of Mooncake's timestamps. Arrivals are spread over it, to avoid bursts that never happened."""
SYSTEM_PROMPTS = 150
HOT_SHARE = 0.6
DIRECT_INPUT_TOKENS = 8000
REASONING_LONG_PROMPT_SHARE = 1 / 8
BURST_PROMPTS = 75
"""Together they exceed one server's cache, but fit easily when they are spread over the fleet."""
BURST_FACTOR = 2.5
BURST_START_SECONDS = 60.0
BURST_SECONDS = 20.0


class Turn(NamedTuple):
    """One request, sent `pause_seconds` after the user's previous response, or after the start of the run."""

    pause_seconds: float
    blocks: tuple[int, ...]
    input_tokens: int
    output_tokens: int
    is_later_turn: bool = False
    """Whether the prompt contains an earlier answer of its session."""
    answer_block: int | None = None
    """Where that answer is; see `chat_body`."""
    session: str = ""
    """The best key that a client could give to a router that hashes a header."""

    def to_request(self, at: float) -> Request:
        """Return the request that reaches an engine at this time."""
        return Request(at, self.input_tokens, self.output_tokens, self.blocks[: self.input_tokens // BLOCK_TOKENS])


type User = Iterator[Turn]


@dataclass(frozen=True)
class TracePaths:
    """The trace files. A synthetic trace replaces each that is None."""

    agents: Path | None = None
    chats: Path | None = None


@dataclass(frozen=True)
class Workload:
    """One kind of traffic, and the fleet that serves it.

    Args:
        generator: creates the users.
        load: the number of agents, or the requests per second.
        seconds: the simulated duration, including the warm-up.
        engine: the limits and step times of each engine.
        warm_up_share: the part of a run in which caches and contexts settle, and which is not measured.
        speeds: the relative speed of each server.
        ranks: the data-parallel ranks of each server.
        direct_workers: the requests that a script keeps open on the first engine, without passing the router.
    """

    name: str
    generator: Callable[[Run], list[User]]
    load: float
    seconds: float
    engine: EngineProfile = QWEN_32B
    warm_up_share: float = 1 / 3
    speeds: tuple[float, ...] = (1.0,) * FLEET_SIZE
    ranks: int = 1
    direct_workers: int = 0

    @property
    def has_agents(self) -> bool:
        """Whether users wait for each response."""
        return self.generator is generate_agents

    @property
    def warm_up_seconds(self) -> float:
        return self.seconds * self.warm_up_share

    def scaled_load(self, factor: float) -> float:
        """Return a multiple of the load, as a whole number of agents or as requests per second."""
        load = self.load * factor
        return round(load) if self.has_agents else float(f"{load:.3g}")


@dataclass(frozen=True)
class Run:
    """A workload with a seed. Its traffic is the same for every router and fleet."""

    workload: Workload
    seed: int
    trace_paths: TracePaths
    label: str = ""
    """Distinguishes runs of the same workload and seed."""

    @property
    def name(self) -> str:
        name = f"{self.workload.generator.__name__}, seed {self.seed}"
        return f"{name}, {self.label}" if self.label else name

    def users(self) -> list[User]:
        """Generate the traffic."""
        return self.workload.generator(self)

    def direct_users(self) -> list[User]:
        """Generate the workers that bypass the router, if there are any."""

        def work(name: str) -> User:
            rng = random.Random(name)
            for number in count():
                pause_seconds = 0.0 if number else rng.uniform(0.0, self.workload.warm_up_seconds / 2)
                yield _unrelated_turn(f"{name}/{number}", pause_seconds, DIRECT_INPUT_TOKENS, rng.randint(200, 1000))

        return [work(f"{self.name}, direct {worker}") for worker in range(self.workload.direct_workers)]


def generate_agents(run: Run) -> list[User]:
    """Generate coding agents, each of which works through sessions and waits for each response."""
    rng = random.Random(run.name)
    path = run.trace_paths.agents
    sessions = traces.read_agents(path) if path else traces.synthesize_agents(rng)
    rng.shuffle(sessions)
    agents = round(run.workload.load)

    def agent(number: int, start_at: float) -> User:
        for session in count(number, agents):
            rows = sessions[session % len(sessions)]
            answer_block = max(rows[0].input_tokens // BLOCK_TOKENS, AGENT_COMMON_BLOCKS)
            for index, row in enumerate(rows):
                is_first = session == number and index == 0
                pause_seconds = start_at if is_first else min(row.seconds, AGENT_MAX_PAUSE_SECONDS)
                own_labels = [(session, block) for block in row.blocks[AGENT_COMMON_BLOCKS:]]
                common_labels = range(len(row.blocks) - len(own_labels))
                blocks = chain_blocks([*common_labels, *own_labels], run.name)
                output_tokens = min(max(row.output_tokens, 1), AGENT_MAX_OUTPUT_TOKENS)
                turn = Turn(pause_seconds, blocks, row.input_tokens, output_tokens, session=f"session-{session}")
                yield turn._replace(is_later_turn=True, answer_block=answer_block) if index else turn

    ramp_seconds = AGENT_RAMP_SHARE * run.workload.warm_up_seconds
    return [agent(number, rng.uniform(0.0, ramp_seconds)) for number in range(agents)]


def generate_chats(run: Run) -> list[User]:
    """Generate chats that arrive at their recorded times, whether or not earlier ones were answered."""
    users = []
    for row, conversation, answer_block in _sample_chats(run):
        blocks = chain_blocks(row.blocks, run.name)
        turn = Turn(row.seconds, blocks, row.input_tokens, max(row.output_tokens, 1), session=f"chat-{conversation}")
        users.append(iter([turn._replace(is_later_turn=answer_block is not None, answer_block=answer_block)]))
    return users


def generate_unshared(run: Run) -> list[User]:
    """Generate requests with the lengths and arrival times of chats, but without any common text."""
    users = []
    for number, (row, _, _) in enumerate(_sample_chats(run)):
        blocks = chain_blocks(row.blocks, f"{run.name}/{number}")
        turn = Turn(row.seconds, blocks, row.input_tokens, max(row.output_tokens, 1), session=f"chat-{number}")
        users.append(iter([turn]))
    return users


def generate_system_prompts(run: Run) -> list[User]:
    """Generate new questions of 1,200 tokens, each after one of many system prompts of 6,144 tokens."""
    rng = random.Random(run.name)
    users = []
    for at in _poisson_arrivals(run.workload, rng):
        prompt = f"prompt-{rng.randrange(SYSTEM_PROMPTS)}"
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


def generate_reasoning(run: Run) -> list[User]:
    """Generate answers of 2,500 tokens at the median. Most prompts are short, and a few are whole documents."""
    rng = random.Random(run.name)
    users = []
    for at in _poisson_arrivals(run.workload, rng):
        is_long = rng.random() < REASONING_LONG_PROMPT_SHARE
        input_tokens = rng.randint(8000, 24_000) if is_long else rng.randint(100, 1200)
        output_tokens = min(math.ceil(2500 * rng.lognormvariate(0.0, 1.0)), 20_000)
        users.append(iter([_unrelated_turn(f"question-{at}", at, input_tokens, output_tokens)]))
    return users


def generate_short_requests(run: Run) -> list[User]:
    """Generate unrelated requests of about 2,000 input and 300 output tokens."""
    rng = random.Random(run.name)
    return [
        iter([_unrelated_turn(f"question-{at}", at, rng.randint(500, 3500), rng.randint(100, 500))])
        for at in _poisson_arrivals(run.workload, rng)
    ]


def generate_burst(run: Run) -> list[User]:
    """Generate long answers after system prompts that fit the caches only if each stays on one server, with a burst."""
    rng = random.Random(run.name)
    workload = run.workload
    users = []
    at = 0.0
    while (at := at + rng.expovariate(BURST_FACTOR * workload.load)) < workload.seconds:
        is_in_burst = 0 <= at - BURST_START_SECONDS < BURST_SECONDS
        if is_in_burst or BURST_FACTOR * rng.random() < min(at / BURST_START_SECONDS, 1.0):
            prompt = f"prompt-{rng.randrange(BURST_PROMPTS)}"
            users.append(_question(run, at, prefix=prompt, prefix_blocks=12, question_tokens=1200, output_tokens=1000))
    return users


def _unrelated_turn(session: str, pause_seconds: float, input_tokens: int, output_tokens: int) -> Turn:
    blocks = chain_blocks(range(math.ceil(input_tokens / BLOCK_TOKENS)), session)
    return Turn(pause_seconds, blocks, input_tokens, output_tokens, session=session)


def _question(
    run: Run, at: float, *, prefix: str, prefix_blocks: int, question_tokens: int, output_tokens: int
) -> User:
    labels = [prefix] * prefix_blocks + [f"question at {at}"] * math.ceil(question_tokens / BLOCK_TOKENS)
    input_tokens = prefix_blocks * BLOCK_TOKENS + question_tokens
    session = prefix if prefix_blocks else f"question-{at}"
    return iter([Turn(at, chain_blocks(labels, run.name), input_tokens, output_tokens, session=session)])


def _poisson_arrivals(workload: Workload, rng: random.Random) -> Iterator[float]:
    """Yield arrival times. The rate ramps up during the warm-up, because empty caches could not sustain it."""
    at = rng.expovariate(workload.load)
    while at < workload.seconds:
        if rng.random() < at / workload.warm_up_seconds:
            yield at
        at += rng.expovariate(workload.load)


class _Chat(NamedTuple):
    row: TraceRow
    conversation: int
    answer_block: int | None


def _sample_chats(run: Run) -> list[_Chat]:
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
    every: list[_Chat] = []
    half: list[_Chat] = []
    for number, rows in enumerate(group_conversations(trace)):
        is_picked = rng.random() < 0.5
        for index, row in enumerate(rows):
            spread = row._replace(seconds=row.seconds + rng.uniform(0.0, CHAT_TIMESTAMP_STEP_SECONDS))
            every.append(_Chat(spread, number, len(rows[0].blocks) - 1 if index else None))
            if is_picked:
                half.append(every[-1])
    chats = sorted(half if len(half) > needed else every, key=lambda chat: chat.row.seconds)
    first = int(rng.random() * (len(chats) - needed))  # similar loads get similar stretches
    start_at = chats[first].row.seconds
    time_scale = run.workload.seconds / (chats[first + needed].row.seconds - start_at)
    return [
        chat._replace(row=chat.row._replace(seconds=(chat.row.seconds - start_at) * time_scale))
        for chat in chats[first : first + needed]
    ]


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


_AGENTS = Workload("agents", generate_agents, load=18, seconds=900.0, warm_up_share=1 / 2)
_CHATS = Workload("chats", generate_chats, load=2.0, seconds=900.0)
_SYSTEM_PROMPTS = Workload("system-prompts", generate_system_prompts, load=9.0, seconds=240.0, warm_up_share=1 / 2)
_TWO_PODS = {"speeds": (1.0, 1.0), "ranks": 2}

WORKLOADS = {
    workload.name: workload
    for workload in (
        _AGENTS,
        _CHATS,
        _SYSTEM_PROMPTS,
        Workload("reasoning", generate_reasoning, load=1.5, seconds=900.0),
        replace(_CHATS, name="unshared", generator=generate_unshared),
        replace(_CHATS, name="mixed-gpus", load=1.0, speeds=(1.0, 1 / 3) * 2),
        Workload("hot", generate_hot_prefix, load=9.0, seconds=120.0),
        Workload("burst", generate_burst, load=6.0, seconds=450.0, warm_up_share=2 / 3),
        Workload("direct", generate_short_requests, load=8.0, seconds=180.0, direct_workers=48),
        replace(_AGENTS, name="ranks", **_TWO_PODS),
        replace(_CHATS, name="ranks-chats", **_TWO_PODS),
        replace(_SYSTEM_PROMPTS, name="ranks-system-prompts", **_TWO_PODS),
    )
}
