"""The few values that routing needs from a server's metrics. The presets define the same ones in PromQL.

This module is pure.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress

from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.samples import Sample

from trimtab.contract import MAX_ENGINES

MAX_CACHE_TOKENS = 1e12
"""A larger value, like infinity, is not a size."""


def cache_tokens(metrics: str) -> int | None:
    """Return the size of the prefix cache of a vLLM or SGLang server, over all its engines; None if it is unknown."""
    configs = [sample.labels for sample in _samples(metrics, "vllm:cache_config_info")]
    # kv_cache_size_tokens is per engine, whereas every engine's num_gpu_blocks is the total of all engines.
    by_engine = sum(_count(labels.get("kv_cache_size_tokens")) for labels in configs)
    by_blocks = max((_count(c.get("num_gpu_blocks")) * _count(c.get("block_size")) for c in configs), default=0)
    # Every scheduler of a data-parallel rank reports that rank's size.
    by_rank = {s.labels.get("dp_rank"): _count(s.value) for s in _samples(metrics, "sglang:max_total_num_tokens")}
    return by_engine or by_blocks or sum(by_rank.values()) or None


def count_engines(metrics: str) -> int | None:
    """Return the data-parallel ranks of a vLLM or SGLang server, 1 if it has none, or None if that is unknown."""
    ranks_by_model: dict[str | None, set[str | None]] = defaultdict(set)
    # vLLM's header is an index into this port's engines, whatever their labels are.
    for sample in _samples(metrics, "vllm:num_requests_running"):
        ranks_by_model[sample.labels.get("model_name")].add(sample.labels.get("engine"))
    # With SGLang's DP attention, only the first rank has a tp_rank of 0. The others may be on nodes that are not shown.
    for sample in _samples(metrics, "sglang:max_total_num_tokens"):
        if sample.labels.get("tp_rank", "0") == "0":
            ranks_by_model[sample.labels.get("model_name")].add(sample.labels.get("dp_rank"))
    count = min(map(len, ranks_by_model.values()), default=None)
    return count if count is None or count <= MAX_ENGINES else 1


def is_asleep(metrics: str) -> bool:
    """Return whether a vLLM server has been put to sleep."""
    states = _samples(metrics, "vllm:engine_sleep_state")
    awake = [sample.value for sample in states if sample.labels.get("sleep_state") == "awake"]
    return bool(awake) and not any(awake)


def _samples(metrics: str, name: str) -> Iterator[Sample]:
    """Yield the well-formed samples of one metric, without parsing the others."""
    for line in re.findall(rf"^{name}[{{ ].*", metrics, re.MULTILINE):
        with suppress(ValueError, IndexError):
            for family in text_string_to_metric_families(line):
                yield from family.samples


def _count(value: str | float | None) -> int:
    """Return a label or sample as a count, or 0 if it is none, like vLLM's "None"."""
    with suppress(ValueError):
        if 0.0 < float(value or 0) < MAX_CACHE_TOKENS:
            return int(float(value or 0))
    return 0
