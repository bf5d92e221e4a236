"""Generate the metrics reference from the collectors of the controller and the gateway."""

# ruff: noqa: SLF001 - prometheus-client has no public way to list the labels of a metric without series

import asyncio
from collections.abc import Iterable, Iterator, Sequence

from prometheus_client.core import Metric

from hack.reference.markdown import inline, paragraphs, table
from trimtab_controller.report.metrics import MAX_ENDPOINT_SERIES, Metrics
from trimtab_gateway.metrics.collector import MAX_SERVERS, Collector
from trimtab_gateway.services.directory import Directory
from trimtab_gateway.services.service import Shared

_HEAD = "# Metrics\n\nThe label `policy` is a service's `namespace/name`. An unknown value has no series."
_CONTROLLER = f"""## Controller

The controller serves these at `/metrics` on port 8080. A *tick* is one evaluation of the policies.
Up to {MAX_ENDPOINT_SERIES} servers of a policy have series with the label `instance`.
"""
_GATEWAY = f"""## Gateway

The picker serves these at [its own address](gateway.md#monitoring). The first {MAX_SERVERS} servers of a policy, by
name, have series with the label `server`. A server's batch, queue, KV cache and slots cover all its ranks and clients,
so aggregate them over gateways with `max`.
"""

type Described = tuple[Metric, Sequence[str]]
"""A metric, and the names of its labels."""


def metrics_page() -> str:
    """Return a table of metrics for each program."""
    gateway = ((family, family._labelnames) for family in asyncio.run(_collect_gateway()))
    return paragraphs(_HEAD, _CONTROLLER, _table(_describe_controller()), _GATEWAY, _table(gateway))


def _describe_controller() -> Iterator[Described]:
    """Yield the controller's metrics."""
    for collector in Metrics().registry._collector_to_names:
        for family in collector.describe():
            yield family, collector._labelnames


async def _collect_gateway() -> list[Metric]:
    """Scrape a gateway without services, which has every metric but no series."""
    collector = Collector(Directory(Shared()), asyncio.get_running_loop())
    return await asyncio.to_thread(lambda: list(collector.collect()))


def _table(metrics: Iterable[Described]) -> str:
    """List metrics by name."""
    rows = []
    for family, labels in metrics:
        name = f"{family.name}_total" if family.type == "counter" else family.name
        label_names = ", ".join(f"`{label}`" for label in labels)
        kind = f"{family.type} by {label_names}" if labels else family.type
        rows.append((f"`{name}`", kind, inline(family.documentation)))
    return table(["metric", "type", "description"], sorted(rows))
