"""The autoscaler's inputs on a real Prometheus: the fleet's quantiles, empty histograms and uncached input tokens."""

import json
from contextlib import closing
from urllib.parse import unquote_plus

import pytest
import requests
from support.eventually import PATIENCE_SECONDS
from support.model_servers import counter, histogram, waiting
from support.remote_write import sample, write

from trimtab._clock import SYSTEM_CLOCK
from trimtab_common.deadline import Deadline
from trimtab_common.settings import Settings
from trimtab_common.signals import Signal
from trimtab_controller.model.codec import decode_snapshot, encode_snapshot
from trimtab_controller.model.sample import Absent
from trimtab_controller.observe.observer import Observer

pytestmark = pytest.mark.integration

NOW = int(SYSTEM_CLOCK.time())
TTFT = "vllm:time_to_first_token_seconds_bucket"


def server(fast_rps, slow_rps):
    """Return the series of a vLLM whose first tokens take up to 1 s, or from 1 to 10 s."""
    buckets = {"1": fast_rps, "10": fast_rps + slow_rps, "+Inf": fast_rps + slow_rps}
    ttft = [series for le, rps in buckets.items() for series in counter(TTFT, rps, le=le)]
    return [*histogram("vllm:e2e_request_latency_seconds"), *waiting("vllm:"), *ttft]


PROMPTS = counter("vllm:prompt_tokens_total", 400.0)
LOOKUPS = [*counter("vllm:prefix_cache_queries_total", 8000.0), *counter("vllm:prefix_cache_hits_total", 6000.0)]
NO_LOOKUPS = [*counter("vllm:prefix_cache_queries_total", 0.0), *counter("vllm:prefix_cache_hits_total", 0.0)]
BY_SOURCE = [
    *counter("vllm:prompt_tokens_by_source_total", 30.0, source="local_compute"),
    *counter("vllm:prompt_tokens_by_source_total", 70.0, source="external_kv_transfer"),
]
FLEETS = {
    "uneven": [server(96, 0), server(2, 2), server(0, 0)],
    "slow": [server(0, 1), server(0, 3)],
    "empty": [server(0, 0), [series for series in server(0, 0) if series[0] != TTFT]],
    "respelled": [server(1, 0), [(name.replace(":", "_"), *rest) for name, *rest in server(0, 1)]],
    "prefill": [
        server(1, 0) + counters
        for counters in (PROMPTS + LOOKUPS + BY_SOURCE, PROMPTS + LOOKUPS, PROMPTS + NO_LOOKUPS, PROMPTS, LOOKUPS)
    ],
}
UNEVEN_P95 = pytest.approx(95 / 98)


@pytest.fixture(scope="module")
def url(backfilled_prometheus):
    url = backfilled_prometheus("", "--web.enable-remote-write-receiver")
    for service, servers in FLEETS.items():
        for number, series in enumerate(servers):
            target = {"service": service, "pod": f"{service}-{number}"}
            for name, labels, first, rate in [("up", {}, 1, 0), *series]:
                samples = [sample(first + rate * seconds, NOW - 300 + seconds) for seconds in range(0, 301, 15)]
                write(url, [({**labels, **target, "__name__": name}, samples, [])])
    return url


@pytest.fixture
def observe(url, policy, redis_client):
    def read(*names, through=url, **overrides):
        """Return the problems of one tick, followed by the snapshot of each service."""
        spec = {"signals": {"preset": "vllm"}, "slo": {"ttft": "2s"}, "scaling": {"scaleTargetRef": {"name": "llm"}}}
        policies = [policy(name, **spec | overrides) for name in names]
        settings = Settings(prometheus_url=through, prometheus_timeout_seconds=PATIENCE_SECONDS)
        with closing(Observer(settings, kube=None, redis=redis_client)) as observer:
            snapshot = observer.observe(policies, NOW, Deadline.after(PATIENCE_SECONDS))
        return snapshot.problems, *snapshot.services.values()

    return read


def is_fleet_query(path):
    return "by (service, le)" in unquote_plus(path)


@pytest.fixture
def proxy(url, serve):
    def start(status=200, **fields):
        """Forward queries to Prometheus, and alter the answers to the fleet-wide ones."""

        def forward(handler):
            answer = requests.get(url + handler.path, timeout=PATIENCE_SECONDS).json()
            if is_fleet_query(handler.path):
                handler.reply(answer | fields, status)
            else:
                handler.reply(answer)

        return serve(forward)

    return start


def test_one_query_gives_each_policy_the_quantile_of_its_summed_histograms(observe, proxy):
    recorder = proxy()
    problems, uneven, slow = observe("uneven", "slow", through=recorder.url)
    assert not problems
    assert uneven.fleet_quantiles == {Signal.TTFT: UNEVEN_P95}
    assert slow.fleet_quantiles == {Signal.TTFT: pytest.approx(9.55)}
    assert sum(is_fleet_query(path) for path, _ in recorder.requests) == 1
    assert decode_snapshot(json.loads(json.dumps(encode_snapshot(uneven)))).fleet_quantiles == uneven.fleet_quantiles


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("histogram_quantile($quantile, sum(BUCKETS) by (le, $by))", {Signal.TTFT: UNEVEN_P95}),
        ("histogram_quantile($quantile, sum by (pod, le) (BUCKETS))", {}),
        ("max by ($by) (histogram_quantile($quantile, BUCKETS))", {}),
    ],
)
def test_a_custom_signal_has_a_fleet_quantile_only_if_it_sums_by_the_placeholder(observe, query, expected):
    ttft = query.replace("BUCKETS", f"rate({TTFT}{{$selector}}[$window])")
    rate = "sum by ($by) (rate(vllm:e2e_request_latency_seconds_count{$selector}[$window]))"
    problems, service = observe("uneven", signals={"ttft": {"query": ttft}, "rate": {"query": rate}})
    assert not problems
    assert service.fleet_quantiles == expected
    assert service.instances[0].fresh_value(Signal.TTFT) == pytest.approx(0.95)


@pytest.mark.parametrize(
    ("fault", "words"),
    [({"status": 422}, "fleet-wide signal ttft"), ({"warnings": ["a store is down"]}, "partial answer")],
)
def test_a_failed_or_partial_fleet_query_is_reported_and_blocks_nothing(observe, proxy, fault, words):
    (problem,), service = observe("uneven", through=proxy(**fault).url)
    assert words in problem
    assert service.fleet_quantiles == {}
    assert service.metrics_problem is None
    assert service.instances[0].fresh_value(Signal.TTFT) == pytest.approx(0.95)


def test_a_fleet_with_two_spellings_has_no_fleet_quantile(observe):
    _, service = observe("respelled")
    assert service.fleet_quantiles == {}


def test_a_busy_server_with_an_empty_histogram_is_idle_and_one_without_the_series_is_not(observe):
    problems, service = observe("empty")
    empty, missing = service.instances
    assert not problems
    assert service.fleet_quantiles == {}
    assert empty.fresh_value(Signal.RATE) > 0.0
    assert empty.signal(Signal.TTFT) == Absent("idle: no requests in the window")
    assert missing.signal(Signal.TTFT).reason.startswith("no series")


def test_prefill_tokens_are_read_without_routing_from_the_most_exact_counter(observe):
    _, service = observe("prefill")
    rates = [instance.optional_signals[Signal.PREFILL_TOKENS] for instance in service.instances]
    assert rates == pytest.approx([30.0, 100.0, 400.0, 400.0, 2000.0])
