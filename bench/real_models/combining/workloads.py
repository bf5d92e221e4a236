"""The workloads: what each request holds, and how to tell whether its answer is right."""

import json
from array import array
from base64 import b64decode
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from math import dist, inf
from pydoc_data.topics import topics
from random import Random
from typing import Any

from bench.real_models.combining.servers import FOREST, FOREST_COLUMNS, MINILM, SLEEPING_SERVER, Server

QUERY_WORDS = (4, 14)
PASSAGE_WORDS = (60, 200)
BLOCK_REQUESTS = 5
"""Each block has the workload's exact share of passages, because independent draws would dominate a short run."""
BLOCKS = 400


@dataclass(frozen=True)
class Workload:
    """Requests with one input each. The SLO applies to the 95th percentile of their latency."""

    server: Server
    path: str
    draw_block: Callable[[Random], list[dict[str, Any]]]
    read_output: Callable[[Any], Sequence[float]]
    slo_seconds: float
    clients: int = 64

    def draw_bodies(self, seed: int) -> list[bytes]:
        random = Random(seed)
        return [json.dumps(document).encode() for _ in range(BLOCKS) for document in self.draw_block(random)]

    def measure_distance(self, answer: bytes, expected: bytes) -> float:
        """Return the distance between two responses' outputs, which is infinite unless each has exactly one."""
        try:
            return dist(self.read_output(json.loads(answer)), self.read_output(json.loads(expected)))
        except ValueError, LookupError, TypeError:
            return inf


@cache
def _list_words() -> list[str]:
    """Return the English of Python's own help. Random letters would have several times as many tokens."""
    return [word for word in " ".join(topics.values()).split() if word.strip(".,").isalpha()]


def _draw_texts(passages: int, random: Random) -> list[dict[str, Any]]:
    words = _list_words()
    ranges = [PASSAGE_WORDS] * passages + [QUERY_WORDS] * (BLOCK_REQUESTS - passages)
    random.shuffle(ranges)
    documents = []
    for shortest, longest in ranges:
        start = random.randrange(len(words) - longest)
        text = " ".join(words[start : start + random.randint(shortest, longest)])
        documents.append({"model": "minilm", "input": text, "encoding_format": "base64"})  # as OpenAI's client
    return documents


def _draw_rows(random: Random) -> list[dict[str, Any]]:
    return [{"instances": [[round(random.gauss(), 5) for _ in range(FOREST_COLUMNS)]]} for _ in range(BLOCK_REQUESTS)]


def _read_embedding(document: Any) -> Sequence[float]:
    [output] = document["data"]
    return [output["index"], *array("f", b64decode(output["embedding"]))]


def _read_prediction(document: Any) -> Sequence[float]:
    [prediction] = document["predictions"]
    return [prediction]


def _embed(passages: int, slo_seconds: float) -> Workload:
    return Workload(MINILM, "/v1/embeddings", partial(_draw_texts, passages), _read_embedding, slo_seconds)


QUERIES = "combine-queries"
MIXED = "combine-mixed"
PASSAGES = "combine-passages"
ROWS = "combine-mlflow"
GPU_STAND_IN = "combine-gpu-stand-in"
COMBINING_WORKLOADS = {
    QUERIES: _embed(passages=0, slo_seconds=0.2),
    MIXED: _embed(passages=1, slo_seconds=0.6),
    PASSAGES: _embed(passages=BLOCK_REQUESTS, slo_seconds=0.6),
    ROWS: Workload(FOREST, "/invocations", _draw_rows, _read_prediction, slo_seconds=0.2),
    GPU_STAND_IN: replace(_embed(passages=BLOCK_REQUESTS, slo_seconds=0.6), server=SLEEPING_SERVER, clients=256),
}
