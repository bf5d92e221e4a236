"""SGLang. It has metrics only with `--enable-metrics`, and the label `dp_rank` names the data-parallel rank."""

from trimtab_gateway.engines.readers.parsing import MAX_REQUESTS, count_ranks, read_samples, sort_ranks, sum_by, to_size
from trimtab_gateway.engines.reading import EngineReading, Reading, Setup


def parse(page: bytes) -> Reading:
    """Return the load of each rank. The latency has no rank label, so it applies only to a server with one."""
    running = _read_gauge(page, b"sglang:num_running_reqs", MAX_REQUESTS)
    waiting = _read_gauge(page, b"sglang:num_queue_reqs", MAX_REQUESTS)
    kv_usage = _read_gauge(page, b"sglang:token_usage", 1.0)
    engines = [EngineReading(running[rank], waiting.get(rank), kv_usage.get(rank)) for rank in sort_ranks(running)]
    if len(engines) == 1:
        engines[0] = engines[0]._replace(itl_count=_read_itl(page, b"count"), itl_seconds=_read_itl(page, b"sum"))
    return Reading(tuple(engines))


def _read_gauge(page: bytes, name: bytes, limit: float) -> dict[str, float | None]:
    """Return each rank's largest value, because several schedulers may report it, in total and by priority."""
    samples = sorted(read_samples(page, name, limit), key=lambda sample: sample[1] or 0.0)
    return {labels.get("dp_rank", "0"): value for labels, value in samples}


def _read_itl(page: bytes, suffix: bytes) -> float | None:
    """Return the count or the sum of the inter-token latency."""
    return sum_by("dp_rank", read_samples(page, b"sglang:inter_token_latency_seconds_" + suffix)).get("0")


def parse_setup(page: bytes) -> Setup:
    """Return the cache size and the ranks."""
    samples = read_samples(page, b"sglang:max_total_num_tokens")
    size_by_rank = {labels.get("dp_rank"): to_size(value) for labels, value in samples}
    # With DP attention, only the first rank has a tp_rank of 0. The others may be on nodes that are not shown.
    first_schedulers = [(labels, value) for labels, value in samples if labels.get("tp_rank", "0") == "0"]
    return Setup(cache_tokens=sum(size_by_rank.values()) or None, engines=count_ranks("dp_rank", first_schedulers))
