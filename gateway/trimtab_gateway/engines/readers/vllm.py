"""vLLM. Its metrics need no API key, and the label `engine` names the data-parallel rank."""

from trimtab_gateway.engines.readers.parsing import (
    MAX_COUNTER,
    MAX_REQUESTS,
    count_ranks,
    read_samples,
    sort_ranks,
    sum_by,
    to_size,
)
from trimtab_gateway.engines.reading import EngineReading, Reading, Setup

_RUNNING = b"vllm:num_requests_running"


def parse(page: bytes) -> Reading:
    """Return the load of each rank. Where a metric has two names, the second is that of older releases."""
    running = _read_by_rank(page, _RUNNING, limit=MAX_REQUESTS)
    waiting = _read_waiting(page)
    kv_usage = _read_by_rank(page, b"vllm:kv_cache_usage_perc", b"vllm:gpu_cache_usage_perc", limit=1.0)
    itl_count, itl_seconds = _read_itl(page)
    prefill_tokens = _read_by_rank(page, b"vllm:request_prefill_kv_computed_tokens_sum")
    prefill_seconds = _read_by_rank(page, b"vllm:request_prefill_time_seconds_sum")
    engines = [
        EngineReading(
            running=running.get(rank),
            waiting=waiting.get(rank),
            kv_usage=kv_usage.get(rank),
            itl_count=itl_count.get(rank),
            itl_seconds=itl_seconds.get(rank),
            prefill_tokens=prefill_tokens.get(rank),
            prefill_seconds=prefill_seconds.get(rank),
        )
        for rank in sort_ranks(running or waiting or kv_usage)
    ]
    return Reading(tuple(engines), is_asleep=_read_sleep(page))


def _read_sleep(page: bytes) -> bool | None:
    """Return whether all ranks sleep, or None if the page does not say."""
    states = read_samples(page, b"vllm:engine_sleep_state")
    awake = {value for labels, value in states if labels.get("sleep_state") == "awake"}
    return awake == {0.0} if awake else None


def _read_by_rank(page: bytes, *names: bytes, limit: float = MAX_COUNTER) -> dict[str, float | None]:
    """Return the values of the first of these metrics that the page has."""
    for name in names:
        if samples := read_samples(page, name, limit):
            return sum_by("engine", samples)
    return {}


def _read_waiting(page: bytes) -> dict[str, float | None]:
    """Return the requests that wait for capacity, or all that wait if the server gives no reasons."""
    by_reason = read_samples(page, b"vllm:num_requests_waiting_by_reason", MAX_REQUESTS)
    for_capacity = [(labels, value) for labels, value in by_reason if labels.get("reason") == "capacity"]
    return sum_by("engine", for_capacity) or _read_by_rank(page, b"vllm:num_requests_waiting", limit=MAX_REQUESTS)


def _read_itl(page: bytes) -> tuple[dict[str, float | None], dict[str, float | None]]:
    """Return the count and the sum of the inter-token latency. It is far down the page, so search for it once."""
    for name in (b"vllm:inter_token_latency_seconds", b"vllm:time_per_output_token_seconds"):
        if (start := page.find(name)) >= 0:
            rest = page[start:]
            return _read_by_rank(rest, name + b"_count"), _read_by_rank(rest, name + b"_sum")
    return {}, {}


def parse_setup(page: bytes) -> Setup:
    """Return the cache size, the ranks and the sleep state."""
    configs = [labels for labels, _ in read_samples(page, b"vllm:cache_config_info")]
    # kv_cache_size_tokens is per engine, whereas every engine's num_gpu_blocks is the total of all engines.
    by_engine = sum(to_size(config.get("kv_cache_size_tokens")) for config in configs)
    by_blocks = (to_size(config.get("num_gpu_blocks")) * to_size(config.get("block_size")) for config in configs)
    return Setup(
        cache_tokens=by_engine or max(by_blocks, default=0) or None,
        # The rank header is an index into this port's engines, whatever their labels are.
        engines=count_ranks("engine", read_samples(page, _RUNNING)),
        is_asleep=bool(_read_sleep(page)),
    )
