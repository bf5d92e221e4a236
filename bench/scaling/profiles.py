"""Servers whose steps take as long as published measurements of real ones say, one for each way to be full, and a web server."""

from __future__ import annotations

from dataclasses import replace
from math import inf

from lab.sim.server import ServerProfile

LLAMA_70B = ((1, 0.0191), (25, 0.0220), (100, 0.0318), (250, 0.0498))
"""Llama 3.3 70B with NIM 1.5: docs.nvidia.com/nim/benchmarking/llm, performance tables."""
LLAMA_8B = ((1, 0.00648), (4, 0.00659), (16, 0.0109), (64, 0.0469))
"""Llama 3.1 8B on an H100 with vLLM 0.21: yobitelcomm.github.io/bench, concurrency sweep."""
NEMOTRON = ((1, 0.00291), (16, 0.00432), (64, 0.00674), (128, 0.00891), (256, 0.0118), (512, 0.0155))
"""Nemotron Nano 30B on two B200 with vLLM 0.16: docs.vultr.com, inference cookbook, concurrency tuning."""
SMALL_GPU_SLOWDOWN = 4.0
"""A smaller GPU of the same shape, so that a fleet has more than two of them."""

CACHE_BOUND = ServerProfile(
    LLAMA_70B,
    (3.5, 24.0),
    input_tokens=1150.0,
    output_tokens=210.0,
    prefill_seconds_per_token=74e-6,
    kv_cache_tokens=60_000.0,
)
END_TO_END_ONLY = replace(
    CACHE_BOUND, output_sigma=0.3, ttft_slo_seconds=inf, itl_slo_seconds=inf, latency_slo_seconds=12.0
)
PROFILES = {
    "cache": CACHE_BOUND,
    "slots": replace(CACHE_BOUND, knee=(3.6, 25.0), max_batch_size=32, kv_cache_tokens=1e9),
    "few": replace(CACHE_BOUND, knee=(1.1, 5.4), max_batch_size=8, kv_cache_tokens=1e9),
    "computing": ServerProfile(
        LLAMA_8B, (4.0, 17.0), input_tokens=500.0, output_tokens=300.0, prefill_seconds_per_token=40e-6
    ),
    "room": ServerProfile(
        tuple((n, SMALL_GPU_SLOWDOWN * seconds) for n, seconds in NEMOTRON),
        (7.0, 430.0),
        input_tokens=1000.0,
        output_tokens=800.0,
        prefill_seconds_per_token=20e-6,
        max_batch_size=512,
    ),
    "answers": END_TO_END_ONLY,
    "refusing": replace(END_TO_END_ONLY, knee=(2.1, 10.5), max_in_flight=16),
    "web": ServerProfile(
        ((1, 0.001), (256, 0.256)),
        (5.0, 1.0),
        input_tokens=0.0,
        output_tokens=100.0,
        output_sigma=0.3,
        cpu_cores=1,
        ttft_slo_seconds=inf,
        latency_slo_seconds=0.5,
    ),
}
"""Full by its KV cache, by slots, by few slots, by computing; one that has room for many; one that tells nothing of its tokens, only of whole answers; the same, but it
refuses requests before it gets slow; and a web server with one core (`policies/fastapi.yaml`)."""
