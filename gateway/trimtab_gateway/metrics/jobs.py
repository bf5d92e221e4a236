"""The Prometheus metrics of stored jobs. All gateways on one Redis report the same values, so aggregate with `max`."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

PREFIX = "trimtab_gateway_job"
_STORAGE_GAUGES = {
    "memory_bytes": "The memory that the jobs' Redis uses.",
    "max_memory_bytes": "The `maxmemory` of the jobs' Redis, if it has one.",
    "disk_free_bytes": "The free space on the disk of `--state-dir`.",
}


def job_metrics(document: Mapping[str, Any] | None) -> Iterator[Metric]:
    """Yield the metrics for `JobFigures.document`. What could not be read has no series."""
    yield from _queue_metrics(document["queues"] if document else ())
    storage = (document and document["storage"]) or {}
    is_up = bool(storage) if document else None
    yield GaugeMetricFamily(f"{PREFIX}_storage_up", "1 if the stored jobs can be read.", is_up)
    is_full = bool(storage["full_reason"]) if storage else None
    yield GaugeMetricFamily(f"{PREFIX}_storage_full", "1 if Redis or the disk is too full for new jobs.", is_full)
    for name, text in _STORAGE_GAUGES.items():
        yield GaugeMetricFamily(f"{PREFIX}_storage_{name}", text, storage.get(name))


def _queue_metrics(queues: Sequence[Mapping[str, Any]]) -> Iterator[Metric]:
    """Yield the metrics that have series for each queue."""
    text = "Stored jobs and batch lines: queued, running, succeeded, failed, cancelled or expired."
    jobs = GaugeMetricFamily(f"{PREFIX}s", text, labels=["policy", "status"])
    text = "Jobs and batch lines that have ended, on all gateways."
    ended = CounterMetricFamily(f"{PREFIX}s_ended_total", text, labels=["policy", "status"])
    text = "1 while jobs are held back, by an `operator` or an `outage`."
    paused = GaugeMetricFamily(f"{PREFIX}_queue_paused", text, labels=["policy", "cause"])
    for queue in queues:
        policy = queue["policy"]
        for family, counts in ((jobs, queue["jobs"]), (ended, queue["outcomes"])):
            for status, count in counts.items():
                family.add_metric([policy, status], count)
        paused.add_metric([policy, "operator"], bool(queue["pause_reason"]))
        paused.add_metric([policy, "outage"], bool(queue["outage"]))
    yield from (jobs, ended, paused)
