"""The metrics of a simulated model server, and their rendering under vLLM's names."""

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import accumulate

TTFT_BUCKETS = (
    0.001, 0.005, 0.01, 0.02, 0.04, 0.06, 0.08, 0.1, 0.25, 0.5, 0.75,
    1.0, 2.5, 5.0, 7.5, 10.0, 20.0, 40.0, 80.0, 160.0, 640.0, 2560.0,
)  # fmt: skip
"""Upper bounds of vLLM's histogram of the time to first token, in seconds. Also used for end-to-end latency."""
ITL_BUCKETS = (
    0.01, 0.025, 0.05, 0.075, 0.1, 0.15, 0.2, 0.3, 0.4, 0.5, 0.75,
    1.0, 2.5, 5.0, 7.5, 10.0, 20.0, 40.0, 80.0,
)  # fmt: skip
"""Upper bounds of vLLM's histogram of the inter-token latency, in seconds."""


@dataclass(frozen=True, slots=True)
class CacheMetrics:
    """The size and the counters of a prefix cache. `usage` is the share that running requests hold."""

    block_tokens: int
    blocks: int
    usage: float
    query_tokens: float
    hit_tokens: float


@dataclass(frozen=True, slots=True)
class ServerMetrics:
    """One scrape of a server's `/metrics`. `running` and `waiting` are gauges, and the rest are counters.

    Args:
        at: time of the scrape.
        latency_seconds_sum: total end-to-end latency of the finished requests.
        itl_seconds_sum: total inter-token latency of the generated tokens.
        latency_buckets: requests per bucket of `latency_bounds`, not cumulative. Counts the time to first token, or
            the end-to-end latency if the profile has no TTFT SLO.
        itl_buckets: tokens per bucket of `ITL_BUCKETS`, not cumulative.
        cache: None without prefix caching.
        prompt_tokens: input tokens of the requests that have started.
        prefill_tokens: those of them that were not cached.
        busy_seconds: time with at least one running request.
        itl_count: the intervals between tokens; None if there is one for each generated token.
    """

    at: float
    running: int
    waiting: int
    finished: int
    latency_seconds_sum: float
    generated_tokens: float
    itl_seconds_sum: float
    cpu_seconds: float
    latency_buckets: tuple[int, ...]
    itl_buckets: tuple[float, ...]
    rejected: int = 0
    cache: CacheMetrics | None = None
    prompt_tokens: float = 0.0
    prefill_tokens: float = 0.0
    kv_usage: float = 0.0
    busy_seconds: float = 0.0
    itl_count: int | None = None


def format_vllm_metrics(metrics: ServerMetrics, labels: str, speedup: float = 1.0) -> Iterator[tuple[str, str]]:
    """Yield the metric name and the Prometheus text line of each series that vLLM would export.

    Durations are divided by `speedup`, for a simulation that runs that many times faster than its observer's clock.
    """
    itl_count = metrics.generated_tokens if metrics.itl_count is None else metrics.itl_count
    for name, value in (
        ("vllm:num_requests_running", metrics.running),
        ("vllm:num_requests_waiting", metrics.waiting),
        ("vllm:generation_tokens_total", metrics.generated_tokens),
        ("vllm:inter_token_latency_seconds_sum", metrics.itl_seconds_sum / speedup),
        ("vllm:inter_token_latency_seconds_count", itl_count),
        ("vllm:e2e_request_latency_seconds_count", metrics.finished),
        ("vllm:e2e_request_latency_seconds_sum", metrics.latency_seconds_sum / speedup),
    ):
        yield name, f"{name}{{{labels}}} {value}"
    for name, bounds, counts in (
        ("vllm:time_to_first_token_seconds_bucket", TTFT_BUCKETS, metrics.latency_buckets),
        ("vllm:inter_token_latency_seconds_bucket", ITL_BUCKETS, metrics.itl_buckets),
    ):
        scaled_bounds = [round(bound / speedup, 9) for bound in bounds]
        for bound, total in zip((*scaled_bounds, "+Inf"), accumulate(counts), strict=True):
            yield name, f'{name}{{{labels},le="{bound}"}} {total:.0f}'
    if metrics.cache is not None:
        yield from _format_cache_metrics(metrics.cache, labels)


def _format_cache_metrics(cache: CacheMetrics, labels: str) -> Iterator[tuple[str, str]]:
    for name, value in (
        ("vllm:kv_cache_usage_perc", cache.usage),
        ("vllm:prefix_cache_queries_total", cache.query_tokens),
        ("vllm:prefix_cache_hits_total", cache.hit_tokens),
    ):
        yield name, f"{name}{{{labels}}} {value}"
    config = f'block_size="{cache.block_tokens}",enable_prefix_caching="True",num_gpu_blocks="{cache.blocks}"'
    yield "vllm:cache_config_info", f"vllm:cache_config_info{{{labels},{config}}} 1"
