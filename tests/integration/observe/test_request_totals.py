"""The totals `finished` and `latencySum` count the model's requests once, however they are stored."""

import time
from contextlib import closing

import pytest
from support.eventually import PATIENCE_SECONDS
from support.remote_write import histogram, sample, write

from trimtab_common.deadline import Deadline
from trimtab_common.settings import Settings
from trimtab_common.signals import TOTAL_SIGNALS, Signal
from trimtab_controller.observe.metrics_reader import MetricsReader

pytestmark = pytest.mark.integration

METRIC = "http_request_duration_seconds"
SCRAPES = 20
ROUTES = {("POST", "/"): (30, 0.75), ("GET", "/"): (3, 0.001), ("GET", "/health"): (3, 0.001)}
"""The requests between two scrapes, and the seconds of each."""
MODEL_TOTALS = {Signal.FINISHED: 600.0, Signal.LATENCY_SUM: 450.0}


def server(now, service, replica):
    """Yield the series of a model at `/`, which is also probed there, as one of two Prometheus stores them."""
    target = {"service": service, "pod": "pod-0", "prometheus_replica": replica}
    times = dict(enumerate(range(now - 15 * (SCRAPES - 1), now + 1, 15), 1))
    yield {**target, "__name__": "up"}, [sample(1, at) for at in times.values()], []
    for (method, handler), (count, seconds) in ROUTES.items():
        labels = {**target, "method": method, "handler": handler}
        if service == "native":
            histograms = [histogram(count * n, count * n * seconds, 0, at) for n, at in times.items()]
            yield {**labels, "__name__": METRIC}, [], histograms
            continue
        for suffix, step in (("count", count), ("sum", count * seconds)):
            yield {**labels, "__name__": f"{METRIC}_{suffix}"}, [sample(step * n, at) for n, at in times.items()], []


@pytest.fixture(scope="module")
def read(backfilled_prometheus, policy):
    """Return a function that reads a service's totals, and asserts that nothing is reported."""
    now = int(time.time())
    url = backfilled_prometheus("", "--web.enable-remote-write-receiver", "--enable-feature=native-histograms")
    write(url, [row for service in ("classic", "native") for replica in "ab" for row in server(now, service, replica)])

    def read_totals(service, probes=None, **signals):
        rules = policy(
            service,
            signals={"preset": "fastapi", **signals},
            slo={"latency": "2s"},
            scaling={"scaleTargetRef": {"name": service}},
        ).with_probes(probes or {})
        settings = Settings(prometheus_url=url, prometheus_timeout_seconds=PATIENCE_SECONDS)
        with closing(MetricsReader(settings)) as reader:
            answer = reader.read([rules], now + 1, Deadline.after(PATIENCE_SECONDS))
        assert answer.problems == []
        optional = answer.policies[rules.key].optional
        return {signal: optional[signal]["pod-0"] for signal in TOTAL_SIGNALS if optional.get(signal)}

    return read_totals


@pytest.mark.parametrize("service", ["classic", "native"])
def test_the_totals_leave_out_only_the_common_probes_by_default(read, service):
    assert read(service) == pytest.approx({Signal.FINISHED: 660.0, Signal.LATENCY_SUM: 450.06})


@pytest.mark.parametrize("service", ["classic", "native"])
@pytest.mark.parametrize("probe_rps", [0.2, 0.01], ids=["probes explain the GETs", "they do not"])
def test_the_totals_leave_out_a_probed_path_at_any_rate(read, service, probe_rps):
    assert read(service, {"/": probe_rps}) == pytest.approx(MODEL_TOTALS)


@pytest.mark.parametrize(
    "query",
    ["sum by ($by) (missing{$selector})", "sum by ($by) (up{$selector} + on () up{$selector})"],
    ids=["absent", "failing"],
)
def test_a_total_that_cannot_be_read_causes_no_warning(read, query):
    assert read("classic", finished={"query": query}, latencySum={"query": query}) == {}
