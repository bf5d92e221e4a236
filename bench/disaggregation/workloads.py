"""Open-loop traffic whose rate rises in steps, from below the capacity of the two pools to above it."""

from __future__ import annotations

import json
import random
from collections.abc import Iterator
from dataclasses import dataclass, replace
from statistics import fmean
from typing import NamedTuple

from lab.llm.profile import ENGINE
from lab.llm.prompts import BLOCK_WORDS, BYTE_TO_LETTER, MODEL, WORD_BYTES
from lab.llm.server import parse_chat_request

PROFILE = replace(ENGINE, block_tokens=BLOCK_WORDS, slots=32)
"""Few slots let a low request rate fill the fleet."""
POOL_SIZE = 2
LOADS = (0.6, 0.9, 1.2)
"""Relative to `Workload.capacity_rps`. A warm-up step at the first load precedes them."""
FOLLOW_UP_TOKENS = (20, 400)
FOLLOW_UP_SECONDS = (10.0, 40.0)
"""The time between two turns of a chat."""


class Turn(NamedTuple):
    """One request. `step` indexes `LOADS`, and is -1 in the warm-up."""

    at: float
    step: int
    session: int
    body: bytes
    input_tokens: int
    output_tokens: int
    blocks: tuple[int, ...]


@dataclass(frozen=True)
class Workload:
    """The ranges of the first prompt's and the answers' lengths, and the share of requests that continue a chat."""

    input_tokens: tuple[int, int]
    output_tokens: tuple[int, int]
    follow_up_share: float = 0.0

    @property
    def capacity_rps(self) -> float:
        """The rate that fills one of the pools, if every request is split and finds its prefix."""
        output_tokens = fmean(self.output_tokens)
        new_tokens = (1 - self.follow_up_share) * fmean(self.input_tokens)
        new_tokens += self.follow_up_share * (output_tokens + fmean(FOLLOW_UP_TOKENS))
        prefill_seconds = new_tokens / PROFILE.max_step_tokens * PROFILE.step_seconds(0, 0, PROFILE.max_step_tokens, 0)
        decode_seconds = output_tokens / PROFILE.slots * PROFILE.step_seconds(PROFILE.slots, 0, 0, 0)
        return POOL_SIZE / max(prefill_seconds, decode_seconds)

    def generate(self, seed: int, step_seconds: float) -> list[Turn]:
        """Generate the requests, in the order of their arrival."""
        rng = random.Random(seed)
        turns: list[Turn] = []
        last_turns: dict[int, Turn] = {}
        for step, at in self._arrivals(rng, step_seconds):
            if rng.random() >= self.follow_up_share:
                session = len(turns)
                messages = [_message("user", rng.randint(*self.input_tokens), rng)]
            elif due := [t for t in last_turns.values() if FOLLOW_UP_SECONDS[0] < at - t.at < FOLLOW_UP_SECONDS[1]]:
                last = rng.choice(due)
                session = last.session
                messages = json.loads(last.body)["messages"]
                messages.append(_message("assistant", last.output_tokens, rng))
                messages.append(_message("user", rng.randint(*FOLLOW_UP_TOKENS), rng))
            else:
                continue
            options = {"max_tokens": rng.randint(*self.output_tokens), "stream": True, "seed": len(turns)}
            body = json.dumps({"model": MODEL, "messages": messages, **options}).encode()
            request = parse_chat_request(body, at)
            turns.append(Turn(at, step, session, body, request.input_tokens, request.output_tokens, (*request.blocks,)))
            last_turns[session] = turns[-1]
        return turns

    def _arrivals(self, rng: random.Random, step_seconds: float) -> Iterator[tuple[int, float]]:
        """Yield steps and random times. Their number is fixed, because a short step would otherwise miss its load."""
        for step, load in enumerate((LOADS[0], *LOADS), start=-1):
            count = round(load * self.capacity_rps * step_seconds)
            yield from sorted((step, (step + 1 + rng.random()) * step_seconds) for _ in range(count))


def _message(role: str, tokens: int, rng: random.Random) -> dict[str, str]:
    return {"role": role, "content": rng.randbytes(tokens * WORD_BYTES).translate(BYTE_TO_LETTER).decode()}


WORKLOADS = {
    "long-prompts": Workload(input_tokens=(2000, 8000), output_tokens=(100, 400)),
    "chats": Workload(input_tokens=(2000, 8000), output_tokens=(100, 400), follow_up_share=0.75),
    "long-answers": Workload(input_tokens=(100, 1000), output_tokens=(400, 800)),
}
