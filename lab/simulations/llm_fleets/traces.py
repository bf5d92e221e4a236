"""Read traces of chats and coding agents, or synthesize traces of the same shape.

A chat trace has Mooncake's format, with one request per line:

    {"timestamp": milliseconds, "input_length": tokens, "output_length": tokens, "hash_ids": [block, ...]}

An agent trace has one session per line, whose block IDs are local to the session:

    [[pause in seconds, input tokens, output tokens, [block, ...]], ...]

Both have one block ID for every 512 input tokens or part of them.
"""

import json
import math
import random
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from typing import NamedTuple

from lab.mocks.llm.prompts import BLOCK_TOKENS

SYNTHETIC_CONVERSATIONS = 4800
SYNTHETIC_CHAT_SECONDS = 2100.0
SYNTHETIC_SESSIONS = 135
FOLLOW_UP_PROBABILITY = 0.33
MAX_INPUT_TOKENS = 100_000


class TraceRow(NamedTuple):
    """One request. `seconds` is its arrival time in a chat trace, and the pause before it in an agent's session."""

    seconds: float
    input_tokens: int
    output_tokens: int
    blocks: list[int]


def read_chats(path: Path) -> list[TraceRow]:
    """Read a chat trace, in order of arrival."""
    rows = (json.loads(line) for line in path.read_text().splitlines() if line)
    return sorted(TraceRow(r["timestamp"] / 1000, r["input_length"], r["output_length"], r["hash_ids"]) for r in rows)


def read_agents(path: Path) -> list[list[TraceRow]]:
    """Read the sessions of an agent trace."""
    return [[TraceRow(*turn) for turn in json.loads(line)] for line in path.read_text().splitlines() if line]


def synthesize_chats(rng: random.Random) -> list[TraceRow]:
    """Generate chats with about the lengths, pauses and share of follow-up questions of Mooncake's trace."""
    new_blocks = count(1)
    rows = []
    for _ in range(SYNTHETIC_CONVERSATIONS):
        at = rng.uniform(0.0, SYNTHETIC_CHAT_SECONDS)
        input_tokens = BLOCK_TOKENS + _lognormal(rng, median=6500, sigma=1.1)
        history = [0]  # the system prompt
        while input_tokens <= MAX_INPUT_TOKENS and at < SYNTHETIC_CHAT_SECONDS:
            blocks = _extend_prompt(history, input_tokens, new_blocks)
            rows.append(TraceRow(at, input_tokens, _lognormal(rng, median=280, sigma=0.65), blocks))
            if rng.random() > FOLLOW_UP_PROBABILITY:
                break
            history = blocks[: input_tokens // BLOCK_TOKENS]
            at += _lognormal(rng, median=125, sigma=0.9)
            input_tokens += _lognormal(rng, median=600, sigma=1.3)
    return sorted(rows)


def synthesize_agents(rng: random.Random) -> list[list[TraceRow]]:
    """Generate coding-agent sessions: a long first prompt that grows by a tool's result in each turn."""
    sessions = []
    for _ in range(SYNTHETIC_SESSIONS):
        new_blocks = count()
        history: list[int] = []
        input_tokens = min(12_000 + _lognormal(rng, median=13_000, sigma=1.1), 85_000)
        turn_count = rng.randint(13, 40)
        turns: list[TraceRow] = []
        while input_tokens <= MAX_INPUT_TOKENS and len(turns) < turn_count:
            blocks = _extend_prompt(history, input_tokens, new_blocks)
            pause_seconds = _lognormal(rng, median=12, sigma=1.0)
            turns.append(TraceRow(pause_seconds, input_tokens, _lognormal(rng, median=260, sigma=0.9), blocks))
            history = blocks[: input_tokens // BLOCK_TOKENS]
            input_tokens += _lognormal(rng, median=900, sigma=1.2)
        sessions.append(turns)
    return sessions


def _lognormal(rng: random.Random, *, median: float, sigma: float) -> int:
    return math.ceil(rng.lognormvariate(math.log(median), sigma))


def _extend_prompt(history: list[int], input_tokens: int, new_blocks: Iterator[int]) -> list[int]:
    missing = math.ceil(input_tokens / BLOCK_TOKENS) - len(history)
    return history + [next(new_blocks) for _ in range(missing)]
