"""Histograms that Prometheus stores as native ones have neither `_bucket` nor `_sum` nor `_count`."""

import time

import pytest
from support.eventually import PATIENCE_SECONDS
from support.remote_write import histogram, sample, write

from trimtab_common.deadline import Deadline
from trimtab_common.settings import Settings
from trimtab_common.signals import Signal
from trimtab_controller.model.sample import Fresh
from trimtab_controller.observe.metrics_reader import MetricsReader
from trimtab_controller.observe.prometheus.series_matching import classify_samples

pytestmark = pytest.mark.integration

EVERY = 15
SECONDS = 0.75
"""Each answer takes so long, in the bucket from 0.5 to 1 s."""


def server(now, service, name, replica):
    """Ten minutes of two answers a second, scraped by one of two Prometheus."""
    labels = {"service": service, "pod": f"{service}-0", "prometheus_replica": replica}
    times = [now - 600 + EVERY * n for n in range(41)]
    yield {**labels, "__name__": "up"}, [sample(1, at) for at in times], []
    told = [histogram(30 * n, 30 * n * SECONDS, 0, at) for n, at in enumerate(times, 1)]
    yield {**labels, "__name__": name}, [], told


def test_a_preset_reads_native_histograms(backfilled_prometheus, policy):
    now = time.time()
    url = backfilled_prometheus("", "--web.enable-remote-write-receiver", "--enable-feature=native-histograms")
    names = {"fastapi": "http_request_duration_seconds", "lmdeploy": "lmdeploy:e2e_request_latency_seconds"}
    for service, name in names.items():
        write(url, [series for replica in "ab" for series in server(now, service, name, replica)])
        gauge = {"service": service, "pod": f"{service}-0", "__name__": "lmdeploy:num_requests_running"}
        write(url, [(gauge, [sample(3, now - 15), sample(3, now)], [])])
    reader = MetricsReader(Settings(prometheus_url=url, prometheus_timeout_seconds=PATIENCE_SECONDS))
    policies = [policy(name, signals={"preset": name}, scaling={"scaleTargetRef": {"name": name}}) for name in names]
    for _ in range(2):
        answer = reader.read(policies, now + 1, Deadline.after(PATIENCE_SECONDS))
        assert answer.problems == []
        for made in policies:
            name = made.metadata.name
            found = classify_samples(
                answer.signal_queries[made.key], answer.policies[made.key], [f"{name}-0"], now + 1
            )[f"{name}-0"]
            assert found[Signal.RATE] == Fresh(pytest.approx(2, rel=0.01), pytest.approx(1, abs=0.01))
            assert found[Signal.LATENCY].value == pytest.approx(SECONDS)
            assert found[Signal.IN_FLIGHT].value == pytest.approx(2 * SECONDS, rel=0.01)
    reader.close()
    assert 0.5 < found[Signal.LATENCY_QUANTILE].value <= 1
    assert answer.policies[made.key].fleet == {Signal.LATENCY_QUANTILE: found[Signal.LATENCY_QUANTILE].value}
