"""The demo's traffic: multi-turn conversations, each about its own document."""

import json
import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from heapq import heappop, heappush
from itertools import count

from lab.clients.load import Phase, generate_arrivals
from lab.mocks.llm.prompts import BLOCK_WORDS, MODEL, block_text, chain_blocks

SYSTEM_PROMPT_TOKENS = 1024
DOCUMENT_TOKENS = 3072
QUESTION_TOKENS = 128
ANSWER_TOKENS = 128
MEAN_TURNS = 6
"""A conversation is equally likely to end after each turn, so those that start together do not end together."""
TURN_INTERVAL_SECONDS = (3.0, 5.0)
"""The range of the least time between two turns. It is short, so that whole conversations fit into a phase."""


@dataclass(frozen=True, slots=True)
class Turn:
    """One request: its time after the start, its phase, its conversation, and the number of earlier turns."""

    at: float
    phase: str
    conversation: str
    index: int

    @property
    def prompt_tokens(self) -> int:
        """The length of the prompt."""
        history_tokens = self.index * (QUESTION_TOKENS + ANSWER_TOKENS)
        return SYSTEM_PROMPT_TOKENS + DOCUMENT_TOKENS + history_tokens + QUESTION_TOKENS

    @property
    def repeated_tokens(self) -> int:
        """The length of the prefix that an earlier prompt also had."""
        if self.index == 0:
            return SYSTEM_PROMPT_TOKENS
        return self.prompt_tokens - ANSWER_TOKENS - QUESTION_TOKENS

    def body(self) -> bytes:
        """Build the streaming chat request, which repeats the whole conversation so far."""
        messages = [
            _message("system", "system prompt", SYSTEM_PROMPT_TOKENS),
            _message("user", f"{self.conversation} document", DOCUMENT_TOKENS + QUESTION_TOKENS),
        ]
        for index in range(self.index):
            messages.append(_message("assistant", f"{self.conversation} answer {index}", ANSWER_TOKENS))
            messages.append(_message("user", f"{self.conversation} question {index}", QUESTION_TOKENS))
        return json.dumps({"model": MODEL, "messages": messages, "max_tokens": ANSWER_TOKENS, "stream": True}).encode()


def generate_turns(phases: Sequence[Phase], seed: int) -> Iterator[Turn]:
    """Yield Poisson arrivals. Each continues a conversation whose next turn is due, or else starts a new one.

    The turns do not depend on any response, so every load balancer gets the same requests at the same times.
    """
    rng = random.Random(f"conversations {seed}")  # noqa: S311 - a simulation
    names = (f"conversation {seed}/{number}" for number in count())
    next_turns: list[tuple[float, str, int]] = []  # a heap of (due time, conversation, index)
    for arrival in generate_arrivals(phases, seed):
        if next_turns and next_turns[0][0] <= arrival.at:
            _, conversation, index = heappop(next_turns)
        else:
            conversation = next(names)
            index = 0
        if rng.random() >= 1 / MEAN_TURNS:
            heappush(next_turns, (arrival.at + rng.uniform(*TURN_INTERVAL_SECONDS), conversation, index + 1))
        yield Turn(arrival.at, arrival.phase, conversation, index)


def repeated_share(phases: Sequence[Phase], seed: int) -> float:
    """Return the share of all prompt tokens that repeat the prefix of an earlier prompt."""
    turns = list(generate_turns(phases, seed))
    return sum(turn.repeated_tokens for turn in turns) / sum(turn.prompt_tokens for turn in turns)


def _message(role: str, name: str, tokens: int) -> dict[str, str]:
    """Return a message of random words, which are the same for the same name."""
    blocks = chain_blocks(range(tokens // BLOCK_WORDS), name)
    return {"role": role, "content": "".join(map(block_text, blocks))}
