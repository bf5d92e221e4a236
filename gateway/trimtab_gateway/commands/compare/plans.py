"""Decide what load to send: generated chats that fit the servers' context, or the lines of a file."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import cycle, islice
from random import Random

from trimtab_common.errors import ConfigError
from trimtab_gateway.commands.compare.player import Request, build_chat_request, play_chats, play_requests
from trimtab_gateway.commands.compare.request_file import Line
from trimtab_gateway.commands.compare.responses import look_up
from trimtab_gateway.commands.compare.rounds import TARGET_PAIRS, Play, Source
from trimtab_gateway.commands.compare.verdict import MIN_PAIRS
from trimtab_gateway.commands.compare.workloads import SIZE_SPREAD, ChatWorkload, generate_turns

REQUESTS_PER_SERVER = 2
"""The default concurrency for each server. With less, no request ever waits."""
REQUESTS_PER_BATCHING_SERVER = 4
"""The default where each request has its own context, as on vLLM. Less leaves a GPU nearly idle."""
MAX_COMPARED_LINES = 2000
"""Bounds the memory for the results that `--combine` compares."""
MIN_REQUEST_TOKENS = 256
MAX_REQUEST_TOKENS = 4096
"""Longer prompts gain more from a cache, but leave time for fewer rounds."""
DEFAULT_ANSWER_TOKENS = 20
"""Of the mean answer. Ollama cuts a stream after about 30 equal tokens, which random words can draw from a model."""
CHAT_TURNS = 3
TEMPLATE_TOKENS = 100
"""Room for the chat template and the instructions of all turns."""
MIN_TEXT_TOKENS = 12
"""With less text in a chat, its questions would not have a whole word."""
MIN_BYTES_PER_TOKEN = 4


@dataclass(frozen=True, kw_only=True)
class ChatSizes:
    """The sizes of generated requests."""

    max_request_tokens: int
    """Of a prompt with its answer."""
    answer_tokens: int
    """The mean of the answers' limits."""

    @property
    def text_tokens(self) -> float:
        """The mean length of all that one user writes."""
        return (self.max_request_tokens - TEMPLATE_TOKENS) / (1 + SIZE_SPREAD) - CHAT_TURNS * self.answer_tokens

    def describe(self) -> str:
        """Return the sizes as part of a sentence."""
        return f"requests of up to {self.max_request_tokens} tokens, with answers of about {self.answer_tokens} tokens"


@dataclass(frozen=True, kw_only=True)
class Plan:
    """All the load of a run."""

    description: list[str]
    concurrency: int
    trials: list[dict[str, Request]]
    """For each server, the requests that it must answer first, by their description."""
    warm_up: Source
    sources: Sequence[Source]
    models: tuple[str, ...]
    sizes: ChatSizes | None = None
    """None for the user's own requests."""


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


class TwinSource:
    """Deals the same requests to both sides, so that their results can be compared."""

    name = "requests"
    weight = 1

    def __init__(self, requests: Sequence[Request], concurrency: int) -> None:
        self._unsent = cycle(requests)
        self._concurrency = concurrency

    def deal(self, suggested_requests: int) -> list[Play]:
        """Return one round twice."""
        requests = list(islice(self._unsent, max(suggested_requests, self._concurrency)))
        return [partial(play_requests, requests=requests, concurrency=self._concurrency)] * 2


def plan_combining(lines: Sequence[Line], random: Random, *, server_count: int, concurrency: int) -> Plan:
    """Plan a run that sends each of the user's requests both alone and combined."""
    sample = random.sample(lines, min(len(lines), MAX_COMPARED_LINES))  # a sorted file would hide faults of padding
    requests = [replace(line.request, line=line.number) for line in sample]
    description = [f"Sending {len(requests)} of the file's {len(lines)} requests repeatedly, alone and combined."]
    if len({(line.request.path, repr(line.request.body)) for line in sample}) < 2:
        raise ConfigError("--combine needs different requests, since copies of one cannot show how a list affects it")
    return Plan(
        description=description,
        concurrency=concurrency,
        trials=[{f"line {lines[0].number}": lines[0].request}] * server_count,
        warm_up=TwinSource(requests, concurrency),  # its requests come again, which shows how results vary alone
        sources=[TwinSource(requests, concurrency)],
        models=_list_models(lines),
    )


def _list_models(lines: Sequence[Line]) -> tuple[str, ...]:
    models = (look_up(line.request.body, "model") for line in lines)
    return tuple(dict.fromkeys(model for model in models if isinstance(model, str)))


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
        models=_list_models(lines),
    )


def plan_chats(
    models: tuple[str, ...],
    random: Random,
    *,
    server_count: int,
    context_tokens: int,
    concurrency: int | None,
    is_context_shared: bool = True,
    answer_tokens: int | None = None,
) -> Plan:
    """Plan the generated workloads. Raise `ConfigError` if the context is too short for them.

    Args:
        is_context_shared: whether the context limits the sum of a server's requests, as in llama.cpp, or each one.
    """
    if is_context_shared:  # all requests in flight may go to one server
        fitting_requests = context_tokens // (MIN_REQUEST_TOKENS + _count_extra_tokens(answer_tokens))
        default_concurrency = max(1, min(REQUESTS_PER_SERVER * server_count, fitting_requests))
        sizes = _choose_sizes(context_tokens // default_concurrency, answer_tokens)
    else:
        default_concurrency = REQUESTS_PER_BATCHING_SERVER * server_count
        sizes = _choose_sizes(context_tokens, answer_tokens)
    if sizes.text_tokens < MIN_TEXT_TOKENS:
        raise ConfigError(
            f"a context of {context_tokens} tokens is too short for a chat with {CHAT_TURNS} answers of about "
            f"{sizes.answer_tokens} tokens; lower --answer-tokens, or pass --requests FILE"
        )
    concurrency = concurrency or default_concurrency
    workloads = _size_workloads(models, concurrency, sizes)
    names = ", ".join(workload.name for workload in workloads)
    description = [f"Sending {models[0]} {sizes.describe()}: {names}."]
    if is_context_shared and concurrency * sizes.max_request_tokens > context_tokens:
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
        models=models,
        sizes=sizes,
    )


def _count_extra_tokens(answer_tokens: int | None) -> int:
    """Return by how much a chat can grow if its answers are longer than the default."""
    excess_tokens = max(0, (answer_tokens or 0) - DEFAULT_ANSWER_TOKENS)
    return math.ceil(CHAT_TURNS * (1 + SIZE_SPREAD) * excess_tokens)


def _choose_sizes(limit_tokens: int, answer_tokens: int | None) -> ChatSizes:
    """Return sizes within a request's limit. Longer answers shorten the prompts only if that limit requires it."""
    request_tokens = min(limit_tokens, MAX_REQUEST_TOKENS + _count_extra_tokens(answer_tokens))
    answer_tokens = answer_tokens or min(DEFAULT_ANSWER_TOKENS, request_tokens // 32)
    return ChatSizes(max_request_tokens=request_tokens, answer_tokens=answer_tokens)


def _size_workloads(models: tuple[str, ...], concurrency: int, sizes: ChatSizes) -> list[ChatWorkload]:
    """Return the workloads, in which no request exceeds these sizes."""
    text_bytes = int(sizes.text_tokens * MIN_BYTES_PER_TOKEN)
    question_bytes = text_bytes // 12
    long_bytes = text_bytes - CHAT_TURNS * question_bytes
    build = partial(
        ChatWorkload,
        models=models[:1],
        users=3 * concurrency,
        question_bytes=question_bytes,
        answer_tokens=sizes.answer_tokens,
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
