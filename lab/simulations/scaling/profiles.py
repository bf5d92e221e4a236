"""Server profiles for the scaling benchmark: one for each way in which a server saturates.

The step curves of the LLM servers follow published measurements.
"""

from dataclasses import replace
from math import inf

from lab.models.servers.profile import UNKNOWN_KNEE, Knee, ServerProfile

LLAMA_70B = ((1, 0.0191), (25, 0.0220), (100, 0.0318), (250, 0.0498))
"""Llama 3.3 70B with NIM 1.5: docs.nvidia.com/nim/benchmarking/llm, performance tables."""
LLAMA_8B = ((1, 0.00648), (4, 0.00659), (16, 0.0109), (64, 0.0469))
"""Llama 3.1 8B on an H100 with vLLM 0.21: yobitelcomm.github.io/bench, concurrency sweep."""
NEMOTRON = ((1, 0.00291), (16, 0.00432), (64, 0.00674), (128, 0.00891), (256, 0.0118), (512, 0.0155))
"""Nemotron Nano 30B on two B200 with vLLM 0.16: docs.vultr.com, inference cookbook, concurrency tuning."""
SMALL_GPU_SLOWDOWN = 4.0
"""Scales Nemotron's curve to a smaller GPU, so that a fleet needs more than two replicas."""

CACHE_BOUND = ServerProfile(
    LLAMA_70B,
    Knee(3.5, 24.0),
    input_tokens=1150.0,
    output_tokens=210.0,
    prefill_seconds_per_token=74e-6,
    kv_cache_tokens=60_000.0,
)
END_TO_END_ONLY = replace(
    CACHE_BOUND, output_sigma=0.3, ttft_slo_seconds=inf, itl_slo_seconds=inf, latency_slo_seconds=12.0
)
PROFILES = {
    # Limited by its KV cache.
    "cache": CACHE_BOUND,
    # Limited by its batch size.
    "slots": replace(CACHE_BOUND, knee=Knee(3.6, 25.0), max_batch_size=32, kv_cache_tokens=1e9),
    # Limited by a small batch size.
    "few": replace(CACHE_BOUND, knee=Knee(1.1, 5.4), max_batch_size=8, kv_cache_tokens=1e9),
    # Limited by compute.
    "computing": ServerProfile(
        LLAMA_8B, Knee(4.0, 17.0), input_tokens=500.0, output_tokens=300.0, prefill_seconds_per_token=40e-6
    ),
    # Sustains very large batches.
    "room": ServerProfile(
        tuple((batch_size, SMALL_GPU_SLOWDOWN * seconds) for batch_size, seconds in NEMOTRON),
        Knee(7.0, 430.0),
        input_tokens=1000.0,
        output_tokens=800.0,
        prefill_seconds_per_token=20e-6,
        max_batch_size=512,
    ),
    # Exports only end-to-end latency, and no token metrics.
    "answers": END_TO_END_ONLY,
    # Exports only end-to-end latency, and rejects requests before it becomes slow.
    "refusing": replace(END_TO_END_ONLY, knee=Knee(2.1, 10.5), max_in_flight=16),
    # A web server that shares one core among its requests, scaled by `policies/fastapi.yaml`.
    "web": ServerProfile(
        ((1, 0.001), (256, 0.256)),
        Knee(5.0, 1.0),
        output_tokens=100.0,
        output_sigma=0.3,
        unbounded_batch=True,
        cpu_cores=1,
        ttft_slo_seconds=inf,
        latency_slo_seconds=0.5,
    ),
}
"""By the names that `--fleets` accepts."""

FASTAPI_BOUNDS = (0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, *(n / 2 for n in range(2, 11)), 7.5, 10.0, 30.0, 60.0)
TEI_BOUNDS = tuple(1e-5 * 1.5**n for n in range(1, 36))
SUMMARY_BOUNDS = tuple(5.0 * 1.1**n for n in range(70))
"""Narrow buckets, which stand in for the exact quantile of Triton's summary."""
WORK_UNITS = 100.0
"""The mean size of a request on a server without tokens."""
LLM_SERVERS = {name: PROFILES[name] for name in ("cache", "slots", "computing")} | {
    "large-cache": replace(CACHE_BOUND, knee=UNKNOWN_KNEE, kv_cache_tokens=400_000.0)
}


def cpu_server(request_seconds: float, slo_seconds: float, cores: int) -> ServerProfile:
    """Return a FastAPI server whose 40 worker threads share its cores."""
    curve = ((0, request_seconds), (cores, request_seconds), (2 * cores, 2.0 * request_seconds))
    server = _server_without_tokens("fastapi", curve, slo_seconds)
    return replace(server, max_batch_size=40, cpu_cores=cores, latency_bounds=FASTAPI_BOUNDS)


def embedding_server(request_seconds: float, slo_seconds: float) -> ServerProfile:
    """Return an embedding server whose full batch has twice the throughput of a single request."""
    server = _server_without_tokens("tei", ((1, request_seconds), (32, 16.0 * request_seconds)), slo_seconds)
    return replace(server, max_batch_size=32, max_in_flight=512, latency_bounds=TEI_BOUNDS)


def job_server(request_seconds: float, slo_seconds: float) -> ServerProfile:
    """Return a Triton server that runs one job at a time."""
    server = _server_without_tokens("triton", ((1, request_seconds), (2, request_seconds)), slo_seconds)
    return replace(server, max_batch_size=1, latency_bounds=SUMMARY_BOUNDS)


def gpu_web_server(request_seconds: float, slo_seconds: float, slots: int, cpu_when_full: float) -> ServerProfile:
    """Return a FastAPI server whose GPU runs `slots` requests at once. Neither its GPU nor its queue has a metric."""
    server = _server_without_tokens("fastapi", ((1, request_seconds), (2, request_seconds)), slo_seconds)
    return replace(server, max_batch_size=slots, cpu_cores=round(slots / cpu_when_full), latency_bounds=FASTAPI_BOUNDS)


def batching_server(request_seconds: float, slo_seconds: float, batch_size: int, batch_seconds: float) -> ServerProfile:
    """Return a Triton server with dynamic batching, whose GPU is busy at any load."""
    server = _server_without_tokens("triton", ((1, request_seconds), (batch_size, batch_seconds)), slo_seconds)
    return replace(server, max_batch_size=batch_size, latency_bounds=SUMMARY_BOUNDS)


def _server_without_tokens(preset: str, curve: tuple[tuple[int, float], ...], slo_seconds: float) -> ServerProfile:
    """Return a server from points of (batch size, seconds for a mean request)."""
    return ServerProfile(
        tuple((batch_size, seconds / WORK_UNITS) for batch_size, seconds in curve),
        output_tokens=WORK_UNITS,
        output_sigma=0.3,
        ttft_slo_seconds=inf,
        itl_slo_seconds=inf,
        latency_slo_seconds=slo_seconds,
        preset=preset,
    )
