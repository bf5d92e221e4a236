"""The picker's Prometheus metrics. Counting is plain arithmetic, and the metrics are built only for a scrape."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from enum import StrEnum
from itertools import accumulate
from typing import TYPE_CHECKING

from trimtab import AsyncBalancer
from trimtab.balancer import Ticket
from trimtab.balancer.base import selector_of

if TYPE_CHECKING:
    from prometheus_client.core import Metric

PICK_SECONDS_BUCKETS = (0.00005, 0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.01, 0.05)
PICK_METHODS = ("prefix", "pinned", "load")


class Failure(StrEnum):
    """The classes of failed requests."""

    NO_SERVER = "no_server"
    RETRIED = "retried"
    REFUSED = "refused"
    SERVER_ERROR = "server_error"
    CLIENT_ERROR = "client_error"
    ERROR_EVENT = "error_event"
    CUT_STREAM = "cut_stream"
    UNANSWERED = "unanswered"


class PickerMetrics:
    """The counters of one picker, and their Prometheus collector."""

    def __init__(self, balancer: AsyncBalancer) -> None:
        self._balancer = balancer
        self._prompt_bytes = self._cached_bytes = 0
        self._pick_counts = [0] * (len(PICK_SECONDS_BUCKETS) + 1)
        self._pick_seconds = 0.0
        self._picks = dict.fromkeys(PICK_METHODS, 0)
        self.failures = Counter(dict.fromkeys(Failure, 0))
        self.unread_prompts = 0

    def count_pick(self, ticket: Ticket, seconds: float) -> None:
        """Count one choice of a server, which took this long."""
        self._pick_counts[bisect_left(PICK_SECONDS_BUCKETS, seconds)] += 1
        self._pick_seconds += seconds
        placement = ticket.placement
        if placement is None:
            self._picks["load"] += 1
            return
        self._picks["pinned" if placement.is_pinned else "prefix"] += 1
        self._prompt_bytes += placement.prompt_bytes
        self._cached_bytes += placement.cached_bytes

    def collect(self) -> Iterator[Metric]:
        """Yield the current metrics. The metrics server calls this from its own thread."""
        from prometheus_client.core import (  # noqa: PLC0415 - a picker without metrics saves the memory
            CounterMetricFamily,
            GaugeMetricFamily,
            HistogramMetricFamily,
        )

        policy = self._balancer.policy
        for name, text, label, counts in (
            ("trimtab_gateway_picks_total", "Servers chosen, by what decided.", "method", self._picks),
            ("trimtab_gateway_failures_total", "Failed requests and attempts, by class.", "class", self.failures),
        ):
            counter = CounterMetricFamily(name, text, labels=["policy", label])
            for value, count in counts.items():
                counter.add_metric([policy, str(value)], count)
            yield counter
        for name, text, total in (
            ("trimtab_gateway_prompt_bytes_total", "Size of the prompts routed by prefix.", self._prompt_bytes),
            (
                "trimtab_gateway_expected_cached_bytes_total",
                "The part of those prompts that the chosen servers were expected to have cached.",
                self._cached_bytes,
            ),
            (
                "trimtab_gateway_unread_prompts_total",
                "Prompts routed by load because the body was malformed, compressed, too large or withheld.",
                self.unread_prompts,
            ),
        ):
            counter = CounterMetricFamily(name, text, labels=["policy"])
            counter.add_metric([policy], total)
            yield counter
        blocks = GaugeMetricFamily("trimtab_gateway_index_blocks", "Blocks in the prefix index.", labels=["policy"])
        blocks.add_metric([policy], selector_of(self._balancer).prefixes.block_count())
        yield blocks
        histogram = HistogramMetricFamily(
            "trimtab_gateway_pick_seconds", "Time spent hashing a prompt and choosing a server.", labels=["policy"]
        )
        bounds = [*map(str, PICK_SECONDS_BUCKETS), "+Inf"]
        histogram.add_metric(
            [policy], list(zip(bounds, accumulate(self._pick_counts), strict=True)), self._pick_seconds
        )
        yield histogram


@contextmanager
def serve_metrics(metrics: PickerMetrics, host: str, port: int) -> Iterator[None]:
    """Serve the metrics over HTTP in a background thread, until the block ends. May raise `OSError`."""
    from prometheus_client import CollectorRegistry, ProcessCollector, start_http_server  # noqa: PLC0415 - as above

    registry = CollectorRegistry()
    registry.register(metrics)
    ProcessCollector(registry=registry)
    server, _ = start_http_server(port, host, registry)
    try:
        yield
    finally:
        server.shutdown()
        server.server_close()
