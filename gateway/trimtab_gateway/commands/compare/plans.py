"""Decide what load to send: generated chats that fit the servers' context, or the lines of a file."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import cycle, islice
from random import Random

from trimtab_common.errors import ConfigError
from trimtab_gateway.commands.compare.player import Request, build_chat_request, play_chats, play_requests
from trimtab_gateway.commands.compare.request_file import Line
from trimtab_gateway.commands.compare.rounds import TARGET_PAIRS, Play, Source
from trimtab_gateway.commands.compare.verdict import MIN_PAIRS
from trimtab_gateway.commands.compare.workloads import SIZE_SPREAD, ChatWorkload, generate_turns

REQUESTS_PER_SERVER = 2
"""The default concurrency for each server. With less, no request ever waits."""
MIN_REQUEST_TOKENS = 256
MAX_REQUEST_TOKENS = 4096
"""Longer prompts gain more from a cache, but leave time for fewer rounds."""
MAX_ANSWER_TOKENS = 20
"""Of the mean answer. Ollama cuts a stream after about 30 equal tokens, which random words can draw from a model."""
CHAT_TURNS = 3
TEMPLATE_TOKENS = 100
"""Room for the chat template and the instructions of all turns."""
MIN_BYTES_PER_TOKEN = 4


@dataclass(frozen=True, kw_only=True)
class Plan:
    """All the load of a run."""

    description: list[str]
    concurrency: int
    trials: list[dict[str, Request]]
    """For each server, the requests that it must answer first, by their description."""
    warm_up: Source
    sources: Sequence[Source]


class ChatSource:
    """Deals rounds of one shape, each with its own text."""

    def __init__(self, workload: ChatWorkload, concurrency: int, random: Random) -> None:
        self.name = workload.name
        self.weight = workload.users * workload.turns + 2 * concurrency  # a round also has a tail and a pause
        self._workload = workload
        self._concurrency = concurrency
        self._draw_seed = partial(random.getrandbits, 64)

    def deal(self, suggested_requests: int) -> list[Play]:  # noqa: ARG002 - the size decides how much can be cached
        """Return two rounds of the whole workload."""
        shape_seed = self._draw_seed()
        rounds = [generate_turns(self._workload, shape_seed=shape_seed, text_seed=self._draw_seed()) for _ in range(2)]
        return [partial(play_chats, turns=turns, concurrency=self._concurrency) for turns in rounds]


class FileSource:
    """Deals a file's lines in their order. Of two similar lines, each side gets one at random."""

    name = "requests"
    weight = 1

    def __init__(self, lines: Sequence[Line], concurrency: int, random: Random, *, repeat: bool) -> None:
        self.unsent = cycle(lines) if repeat else iter(lines)
        self._max_round_size = None if repeat else len(lines) // (2 * TARGET_PAIRS)
        self._concurrency = concurrency
        self._random = random

    def deal(self, suggested_requests: int) -> list[Play]:
        """Return two rounds, or none if too few lines remain to reach the concurrency."""
        if self._max_round_size is not None:
            suggested_requests = min(suggested_requests, self._max_round_size)
        lines = list(islice(self.unsent, 2 * max(suggested_requests, self._concurrency)))
        if len(lines) < 2 * self._concurrency:
            return []
        ranked = sorted(range(len(lines)), key=lambda index: lines[index].similarity_key)
        couples = [self._random.sample(couple, 2) for couple in zip(ranked[::2], ranked[1::2], strict=False)]
        rounds = [[lines[index].request for index in sorted(half)] for half in zip(*couples, strict=True)]
        return [partial(play_requests, requests=requests, concurrency=self._concurrency) for requests in rounds]


def plan_file(lines: Sequence[Line], random: Random, *, server_count: int, concurrency: int, repeat: bool) -> Plan:
    """Plan a run of the user's requests. Raise `ConfigError` if they are too few for a verdict."""
    needed = server_count + 2 * concurrency * (1 + MIN_PAIRS)
    if len(lines) < needed and not repeat:
        raise ConfigError(
            f"--requests: a concurrency of {concurrency} needs at least {needed} lines, but the file has {len(lines)}; "
            "add lines, lower --concurrency, or pass --repeat"
        )
    source = FileSource(lines, concurrency, random, repeat=repeat)
    how_often = "repeatedly, so both sides may find them cached" if repeat else "each at most once"
    return Plan(
        description=[f"Sending the file's {len(lines)} requests, {how_often}."],
        concurrency=concurrency,
        trials=[{f"line {line.number}": line.request} for line in islice(source.unsent, server_count)],
        warm_up=source,
        sources=[source],
    )


def plan_chats(
    models: tuple[str, ...], random: Random, *, server_count: int, context_tokens: int, concurrency: int | None
) -> Plan:
    """Plan the generated workloads. At the default concurrency, the requests in flight fit one server's context."""
    default_concurrency = max(1, min(REQUESTS_PER_SERVER * server_count, context_tokens // MIN_REQUEST_TOKENS))
    request_tokens = max(MIN_REQUEST_TOKENS, min(context_tokens // default_concurrency, MAX_REQUEST_TOKENS))
    concurrency = concurrency or default_concurrency
    workloads = _size_workloads(models, concurrency, request_tokens)
    names = ", ".join(workload.name for workload in workloads)
    description = [f"Sending {models[0]} requests of up to {request_tokens} tokens: {names}."]
    if concurrency * request_tokens > context_tokens:
        description.append(f"Warning: together they can exceed one server's context of {context_tokens} tokens.")
    if len(models) > 1:
        description.append(f"Warning: the mix of {', '.join(models)} evicts loaded models unless all of them fit.")
    greeting = [{"role": "user", "content": "Hello"}]
    # The first model comes last, so that it stays loaded.
    trials = {f"a chat with {model}": build_chat_request(model, greeting, 1) for model in reversed(models)}
    return Plan(
        description=description,
        concurrency=concurrency,
        trials=[trials] * server_count,
        warm_up=ChatSource(replace(workloads[0], users=concurrency, turns=1), concurrency, random),
        sources=[ChatSource(workload, concurrency, random) for workload in workloads],
    )


def _size_workloads(models: tuple[str, ...], concurrency: int, request_tokens: int) -> list[ChatWorkload]:
    """Return the workloads, in which no prompt with its answer exceeds `request_tokens`."""
    answer_tokens = min(MAX_ANSWER_TOKENS, request_tokens // 32)
    text_tokens = (request_tokens - TEMPLATE_TOKENS) / (1 + SIZE_SPREAD) - CHAT_TURNS * answer_tokens
    text_bytes = int(text_tokens * MIN_BYTES_PER_TOKEN)
    question_bytes = text_bytes // 12
    long_bytes = text_bytes - CHAT_TURNS * question_bytes
    build = partial(
        ChatWorkload,
        models=models[:1],
        users=3 * concurrency,
        question_bytes=question_bytes,
        answer_tokens=answer_tokens,
    )
    workloads = [
        build(name="chats", users=2 * concurrency, turns=CHAT_TURNS, opening_bytes=long_bytes),
        build(name="shared documents", users=4 * concurrency, documents=concurrency + 1, document_bytes=long_bytes),
        build(name="one system prompt", system_bytes=long_bytes),
        build(name="unrelated prompts", opening_bytes=long_bytes // 2),
    ]
    if len(models) > 1:  # last, because it may evict the others' model
        workloads.append(build(name="mixed models", models=models))
    return workloads
