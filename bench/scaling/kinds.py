"""Servers whose steps take as long as published measurements of real ones say, one for each way to be full, and a web server."""

from __future__ import annotations

from dataclasses import replace
from math import inf

from bench.scaling.server import Kind

LLAMA_70B = ((1, 0.0191), (25, 0.0220), (100, 0.0318), (250, 0.0498))
"""Llama 3.3 70B with NIM 1.5: docs.nvidia.com/nim/benchmarking/llm, performance tables."""
LLAMA_8B = ((1, 0.00648), (4, 0.00659), (16, 0.0109), (64, 0.0469))
"""Llama 3.1 8B on an H100 with vLLM 0.21: yobitelcomm.github.io/bench, concurrency sweep."""
NEMOTRON = ((1, 0.00291), (16, 0.00432), (64, 0.00674), (128, 0.00891), (256, 0.0118), (512, 0.0155))
"""Nemotron Nano 30B on two B200 with vLLM 0.16: docs.vultr.com, inference cookbook, concurrency tuning."""
SLOWER = 4.0
"""A smaller GPU of the same shape, so that a fleet has more than two of them."""

CACHE = Kind(LLAMA_70B, (3.5, 24.0), prompt=1150.0, answer=210.0, prompt_token=74e-6, cache=60_000.0)
ANSWERS = replace(CACHE, spread=0.3, ttft=inf, itl=inf, latency=12.0)
KINDS = {
    "cache": CACHE,
    "slots": replace(CACHE, knee=(3.6, 25.0), slots=32, cache=1e9),
    "few": replace(CACHE, knee=(1.1, 5.4), slots=8, cache=1e9),
    "computing": Kind(LLAMA_8B, (4.0, 17.0), prompt=500.0, answer=300.0, prompt_token=40e-6),
    "room": Kind(
        tuple((n, SLOWER * seconds) for n, seconds in NEMOTRON),
        (7.0, 430.0),
        prompt=1000.0,
        answer=800.0,
        prompt_token=20e-6,
        slots=512,
    ),
    "answers": ANSWERS,
    "refusing": replace(ANSWERS, knee=(2.1, 10.5), most=16),
    "web": Kind(
        ((1, 0.001), (256, 0.256)), (5.0, 1.0), prompt=0.0, answer=100.0, spread=0.3, cores=1, ttft=inf, latency=0.5
    ),
}
"""Full by its KV cache, by slots, by few slots, by computing; one that has room for many; one that tells nothing of its tokens, only of whole answers; the same, but it
refuses requests before it gets slow; and a web server with one core (`policies/fastapi.yaml`)."""
