"""Servers that publish vLLM's three load gauges under other names. To add one, add a row to `_SERVERS`.

Their inter-token latency is not read. NIM and TensorRT-LLM record it only when a request ends, which is too late.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection
from typing import NamedTuple

from trimtab_gateway.engines.kinds.kind import METRICS_PATH, Kind, ModelCard
from trimtab_gateway.engines.kinds.parsing import MAX_REQUESTS, read_samples
from trimtab_gateway.engines.reading import EngineReading, Reading

_SHARED_OWNER = "system"
"""OpenAI's API and its imitations use this owner too, so only the page identifies such a server."""


class _Server(NamedTuple):
    """Where one program reports its load.

    Attributes:
        name: the same as that of its preset.
        owner: its `owned_by` in `GET /v1/models`.
        prefix: what the names of all its metrics begin with.
        kv_usage: the name of its gauge of KV cache usage, without the prefix.
    """

    name: str
    owner: str
    path: str
    prefix: bytes
    kv_usage: bytes

    def parse(self, page: bytes) -> Reading:
        """Return the load as that of one engine, because a request cannot choose a rank."""
        engine = EngineReading(
            running=_read_gauge(page, self.prefix + b"num_requests_running", MAX_REQUESTS, sum),
            waiting=_read_gauge(page, self.prefix + b"num_requests_waiting", MAX_REQUESTS, sum),
            kv_usage=_read_gauge(page, self.prefix + self.kv_usage, 1.0, max),
        )
        return Reading() if engine == EngineReading() else Reading((engine,))

    def owns(self, card: ModelCard) -> bool:
        """Return whether a listed model identifies this program."""
        return card.get("owned_by") == self.owner != _SHARED_OWNER

    def may_own(self, cards: Collection[ModelCard]) -> bool:
        """Return whether to check the page. `/metrics` is read anyway, but another page costs a request."""
        return self.path == METRICS_PATH or any(card.get("owned_by") == self.owner for card in cards)

    def to_kind(self) -> Kind:
        """Return the description that the rest of the gateway uses."""
        return Kind(
            name=self.name,
            owns=self.owns,
            reports_queue=True,
            # A gauge with labels has only its comments until the first request.
            signature=re.compile(rb"^(?:# TYPE )?%snum_requests_running[{ ]" % re.escape(self.prefix), re.MULTILINE),
            may_own=self.may_own,
            poll_path=self.path,
            parse=self.parse,
        )


def _read_gauge(page: bytes, name: bytes, limit: float, merge: Callable[[list[float]], float]) -> float | None:
    """Return one value for all samples of a gauge; None if it is missing, or a sample is invalid."""
    samples = read_samples(page, name, limit)
    values = [value for _, value in samples if value is not None]
    return merge(values) if values and len(values) == len(samples) else None


_SERVERS = (
    _Server("lmdeploy", "lmdeploy", METRICS_PATH, b"lmdeploy:", b"gpu_cache_usage_perc"),
    _Server("nim", _SHARED_OWNER, "/v1/metrics", b"", b"gpu_cache_usage_perc"),
    _Server("trtllm-serve", "tensorrt_llm", "/prometheus/metrics", b"trtllm_", b"kv_cache_utilization"),
)
KINDS = tuple(server.to_kind() for server in _SERVERS)
