"""Series that are easily misread, on a real Prometheus: pushing workers, nested services, probes and resets."""

from contextlib import closing
from itertools import cycle
from random import Random

import pytest
from support.eventually import PATIENCE_SECONDS
from support.remote_write import histogram as native_histogram
from support.remote_write import sample, write

from trimtab._clock import SYSTEM_CLOCK
from trimtab_common.deadline import Deadline
from trimtab_common.settings import Settings
from trimtab_common.signals import Signal
from trimtab_controller.observe.metrics_reader import MetricsReader
from trimtab_controller.observe.observer import Observer

pytestmark = pytest.mark.integration

NOW = int(SYSTEM_CLOCK.time())
TIMES = range(NOW - 900, NOW + 1, 15)
BOUNDS = ("0.01", "0.05", "0.1", "0.5", "1.0", "2.5", "10.0", "30.0", "60.0", "+Inf")
OTEL = "http_server_request_duration_seconds"
UP = [("up", {}, lambda _: 1)]


def counter(name, rps, **labels):
    return [(name, labels, lambda at: rps * (at - NOW + 3600))]


def histogram(name, rps_by_seconds, bounds=BOUNDS, **labels):
    """Return the series of requests that end at a fixed rate for each of their durations."""
    series = counter(f"{name}_count", sum(rps_by_seconds.values()), **labels)
    series += counter(f"{name}_sum", sum(seconds * rps for seconds, rps in rps_by_seconds.items()), **labels)
    for bound in bounds:
        within = sum(rps for seconds, rps in rps_by_seconds.items() if seconds <= float(bound))
        series += counter(f"{name}_bucket", within, le=bound, **labels)
    return series


def fastapi(model, probes):
    series = histogram("http_request_duration_highr_seconds", {**model, **probes})
    for handler, requests in (("/predict", model), ("/health", probes)):
        series += histogram("http_request_duration_seconds", requests, ("0.1", "0.5", "1.0", "+Inf"), handler=handler)
    return series + UP


def bentoml(*routes):
    series = list(UP)
    for service, path, status, seconds, rps in routes:
        labels = {"runner_name": service, "endpoint": path, "http_response_code": str(status)}
        series += histogram("bentoml_service_request_duration_seconds", {seconds: rps}, **labels)
        series += counter("bentoml_service_request_total", rps, **labels)
    return series


def ray_replica(name, rps, exceptions=0.0):
    labels = {"application": "app", "deployment": "Model", "replica": name}
    series = histogram("ray_serve_deployment_processing_latency_ms", {0.2: rps}, **labels)
    return series + counter("ray_serve_deployment_error_counter_total", exceptions, **labels)


def ray_proxy(rps, failed):
    series = counter("ray_serve_num_http_requests_total", rps - failed, application="app", status_code="200")
    series += counter("ray_serve_num_http_requests_total", failed, application="app", status_code="500")
    labels = {"application": "app", "deployment": "Model", "error_code": "500"}
    return series + counter("ray_serve_num_deployment_http_error_requests_total", failed, **labels)


@pytest.fixture(scope="module")
def url(backfilled_prometheus):
    return backfilled_prometheus("", "--web.enable-remote-write-receiver", "--enable-feature=native-histograms")


@pytest.fixture
def service(request):
    return request.node.name


@pytest.fixture
def store(url, service):
    def store(series, times=TIMES, **target):
        target = {"service": service, "pod": "a", "job": "j", "instance": "10.0.0.1:80"} | target
        rows = [({**labels, **target, "__name__": name}, value_at) for name, labels, value_at in series]
        write(url, [(labels, [sample(value_at(at), at) for at in times], []) for labels, value_at in rows])

    return store


@pytest.fixture
def observe(url, policy, service, redis_client):
    def observe(preset, *others, **spec):
        """Return the service's snapshot, and the warnings about its metrics."""
        spec = {"signals": {"preset": preset}, "scaling": {"scaleTargetRef": {"name": "m"}}, **spec}
        policies = [policy(**{"selector": {"service": service}, **spec}), *(policy(name, **spec) for name in others)]
        settings = Settings(prometheus_url=url, prometheus_timeout_seconds=PATIENCE_SECONDS)
        with closing(Observer(settings, kube=None, redis=redis_client)) as observer:
            snapshot = observer.observe(policies, NOW, Deadline.after(PATIENCE_SECONDS))
        assert not snapshot.problems
        return snapshot.services[policies[0].key], observer.metric_warnings.texts()

    return observe


@pytest.fixture
def former_rps(url, policy, service):
    def former_rps(preset):
        """Return the service's rate before its correction; None if that needs no query of its own."""
        rules = policy(selector={"service": service}, signals={"preset": preset})
        deadline = Deadline.after(PATIENCE_SECONDS)
        with closing(
            MetricsReader(Settings(prometheus_url=url, prometheus_timeout_seconds=PATIENCE_SECONDS))
        ) as reader:
            reader.read([rules], NOW, deadline)
            rates = reader.read_former_rates(rules, NOW, deadline)
        return rates and sum(rates.values())

    return former_rps


def read(snapshot, signal):
    (value,) = (value for instance in snapshot.instances if (value := instance.fresh_value(signal)) is not None)
    return value


@pytest.mark.parametrize(
    ("model", "probes", "low", "high"),
    [
        ({40.0: 0.02}, {0.001: 0.5}, 30.0, 60.0),
        ({0.2: 0.9, 2.0: 0.1}, {0.001: 3.0}, 1.0, 2.5),
        ({0.04: 2.0}, {0.3: 0.5}, 0.01, 0.1),
        ({0.002: 9.7, 20.0: 0.3}, {0.001: 0.2}, 0.0, 0.01),
    ],
    ids=["a slow model", "a slow tail", "probes that are slower than the model", "a cache"],
)
def test_probes_do_not_change_the_quantile_of_fastapi(store, observe, model, probes, low, high):
    store(fastapi(model, probes))
    snapshot, _ = observe("fastapi")
    assert low < read(snapshot, Signal.LATENCY_QUANTILE) <= high
    assert low < snapshot.fleet_quantiles[Signal.LATENCY_QUANTILE] <= high


def test_the_mean_overrules_a_native_histogram_that_is_mostly_probes(url, service, store, observe):
    def series(name, rps, seconds, bucket, **labels):
        counts = [(round(rps * (at - NOW + 3600)), at) for at in TIMES]
        points = [native_histogram(count, seconds * count, bucket, at) for count, at in counts]
        return {"__name__": name, "service": service, "pod": "a", **labels}, [], points

    store(UP)
    model = series("http_request_duration_seconds", 0.2, 40.0, 6, handler="/predict")
    write(url, [model, series("http_request_duration_highr_seconds", 10.0, 0.8, -8)])
    assert read(observe("fastapi")[0], Signal.LATENCY_QUANTILE) == pytest.approx(40.0)


ANSWERS = (("Api", "/predict", 200, 2.0, 3.0), ("Api", "/predict", 500, 0.002, 1.0))


@pytest.mark.parametrize(
    ("routes", "ratio"),
    [
        ((), 1.0),
        ((("Encoder", "/encode", 200, 0.9, 3.0),), 7 / 4),
        ((("Encoder", "/encode", 200, 1.9, 12.0), ("Encoder", "/readyz", 200, 3.0, 0.1)), 4.0),
        ((("Encoder", "/encode", 200, 20.0, 0.1), ("Api", "/livez", 200, 0.001, 0.1)), 4.1 / 4),
    ],
    ids=["one service", "one inner call", "a parallel fan-out", "a slow inner service behind a cache"],
)
def test_only_the_entry_service_of_bentoml_is_read(store, observe, former_rps, routes, ratio):
    store(bentoml(*ANSWERS, *routes))
    snapshot, _ = observe("bentoml")
    readings = [read(snapshot, signal) for signal in (Signal.RATE, Signal.ERRORS, Signal.LATENCY, Signal.IN_FLIGHT)]
    assert readings == pytest.approx([4.0, 0.25, 1.5, 6.0], rel=0.01)
    assert 1.0 < snapshot.fleet_quantiles[Signal.LATENCY_QUANTILE] < 2.5
    assert former_rps("bentoml") == pytest.approx(4.0 * ratio)


@pytest.mark.parametrize("selector", [{}, {"deployment": "Model"}], ids=["an application", "a deployment"])
@pytest.mark.parametrize(
    ("exceptions", "failed", "expected"),
    [(0.0, 1.0, [0.25, 0.25]), (2.0, 2.0, [1.0, 0.0]), (1.0, 2.0, [0.75, 0.25])],
    ids=["statuses", "exceptions", "both"],
)
def test_ray_counts_each_failure_once(store, observe, service, selector, exceptions, failed, expected):
    store(ray_replica("r1", 2.0, exceptions) + ray_replica("r2", 2.0))
    store(ray_proxy(4.0, failed), pod="head", instance="10.0.0.2:80")
    snapshot, _ = observe("ray-serve", selector={"service": service, **selector}, key="replica")
    assert [instance.fresh_value(Signal.ERRORS) for instance in snapshot.instances] == pytest.approx(expected)


def read_all(snapshot, *signals):
    return tuple(read(snapshot, signal) for signal in signals)


def gauge(name, value):
    return [(name, {}, lambda _: value)]


@pytest.mark.parametrize(
    ("is_stored", "expected"), [(True, (4.0, 0.25, 6.0)), (False, (3.0, 0.0, 0.4))], ids=["stored", "dropped"]
)
def test_knative_includes_its_queue_but_not_the_applications_histogram(store, observe, is_stored, expected):
    store(histogram("kn_serving_invocation_duration_seconds", {0.4: 3.0}, http_response_status_code="200") + UP)
    store(histogram(OTEL, {0.4: 3.0}, http_route="/predict"), instance="10.0.0.1:81")
    store(histogram(OTEL, {0.4: 3.0}, url_scheme="http"), container="user-container")
    if is_stored:
        store(histogram(OTEL, {8.0: 3.0}, http_response_status_code="200"), container="queue-proxy")
        store(histogram(OTEL, {0.0: 1.0}, http_response_status_code="503"), container="queue-proxy")
    assert read_all(observe("knative")[0], Signal.RATE, Signal.ERRORS, Signal.LATENCY) == pytest.approx(expected)


def test_knative_includes_its_queue_under_the_old_names(store, observe):
    for prefix, status, milliseconds, rps in (("_app", "2xx", 400, 3), ("", "2xx", 8000, 3), ("", "5xx", 0, 1)):
        store(histogram(f"revision{prefix}_request_latencies", {milliseconds: rps}, response_code_class=status))
        store(counter(f"revision{prefix}_request_count", rps, response_code_class=status))
    snapshot, _ = observe("knative-legacy")
    assert read_all(snapshot, Signal.RATE, Signal.ERRORS, Signal.LATENCY) == pytest.approx((4.0, 0.25, 6.0))


@pytest.mark.parametrize(
    ("since", "wait_seconds"), [(TIMES[0], 5.0), (NOW, 0.0)], ids=["a standing queue", "one sample"]
)
def test_lmdeploy_includes_the_queue_before_its_engine(store, observe, since, wait_seconds):
    store(histogram("lmdeploy:e2e_request_latency_seconds", {1.0: 4.0}) + UP)
    store(histogram("lmdeploy:time_to_first_token_seconds", {0.1: 4.0}))
    store(gauge("lmdeploy:num_requests_running", 4) + gauge("lmdeploy:num_requests_waiting", 1))
    store([("lmdeploy:num_api_requests_waiting", {}, lambda at: 20 * (at >= since))])
    snapshot, _ = observe("lmdeploy", slo={"ttft": "2s"})
    expected = (21.0, 0.0975 + wait_seconds, 1.0 + wait_seconds, 4.0 * (1.0 + wait_seconds))
    assert read_all(snapshot, Signal.QUEUE, Signal.TTFT, Signal.LATENCY, Signal.IN_FLIGHT) == pytest.approx(expected)


@pytest.mark.parametrize(
    ("counted_rps", "successes", "queue"),
    [
        (9.0, counter("te_predict_success", 4.0), 64.0),
        (5.0, counter("te_request_success", 4.0) + counter("te_embed_success", 128.0), 2.0),
    ],
    ids=["single predictions", "embeddings of 32 texts"],
)
def test_tei_counts_each_request_once(store, observe, former_rps, counted_rps, successes, queue):
    store(histogram("te_request_duration", {0.2: 4.0}) + counter("te_request_count", counted_rps) + successes + UP)
    store(counter("te_request_failure", 1.0, err="overloaded") + gauge("te_queue_size", 64))
    assert read_all(observe("tei")[0], Signal.RATE, Signal.ERRORS, Signal.QUEUE) == pytest.approx((5.0, 0.2, queue))
    assert former_rps("tei") == pytest.approx(counted_rps)


def test_kserve_has_no_error_ratio_if_only_its_predictions_are_stored(store, observe):
    store(histogram("request_predict_seconds", {0.2: 5.0}) + UP)
    (instance,) = observe("kserve")[0].instances
    assert instance.fresh_value(Signal.RATE) == pytest.approx(5.0)
    assert instance.fresh_value(Signal.ERRORS) is None


def test_an_error_type_counts_once_and_not_for_bad_input(store, observe):
    outcomes = {("200", ""): 5.0, ("200", "RuntimeError"): 2.0, ("500", "500"): 1.0, ("400", "BadInput"): 2.0}
    for (status, error), rps in outcomes.items():
        store(histogram(OTEL, {0.2: rps}, http_response_status_code=status, error_type=error))
    assert read(observe("opentelemetry")[0], Signal.ERRORS) == pytest.approx(0.3)


@pytest.mark.parametrize("every", [15, 60])
def test_pushing_workers_are_summed_beside_a_scraped_service(store, observe, former_rps, every):
    for worker in range(3):
        times = range(NOW - 900 - worker * every // 3, NOW + 1, every)
        store(histogram(OTEL, {0.2: 2.0}), times, instance=f"worker-{worker}")
    store(histogram(OTEL, {0.2: 2.0}) + UP, service=f"scraped-{every}")
    snapshot, _ = observe("opentelemetry", f"scraped-{every}")
    assert (read(snapshot, Signal.RATE), snapshot.scraped_every) == (pytest.approx(6.0), every)
    assert former_rps("opentelemetry") == pytest.approx(2.0)


def test_a_pod_that_is_scraped_at_two_ports_counts_once(store, observe, former_rps):
    for port in (80, 81):
        store(histogram(OTEL, {0.2: 2.0}) + UP, instance=f"10.0.0.1:{port}")
    snapshot, _ = observe("opentelemetry")
    assert (read(snapshot, Signal.RATE), former_rps("opentelemetry")) == (pytest.approx(2.0), None)


def test_the_window_is_widened_for_native_histograms_once_a_minute(url, service, observe):
    points = [native_histogram(120 * n, 90.0 * n, 0, NOW - 60 * (20 - n)) for n in range(10, 21)]
    write(url, [({"__name__": OTEL, "service": service, "pod": "a", "instance": "w"}, [], points)])
    snapshot, _ = observe("opentelemetry")
    assert (read(snapshot, Signal.RATE), read(snapshot, Signal.LATENCY)) == pytest.approx((2.0, 0.75))


@pytest.mark.parametrize(("slow_rps", "is_reported"), [(0.27, True), (0.0, False)], ids=["a cache", "even requests"])
def test_a_mean_far_above_the_quantile_is_reported(store, observe, slow_rps, is_reported):
    store(fastapi({0.002: 9.7, 20.0: slow_rps}, {0.001: 0.2}))
    _, warnings = observe("fastapi")
    assert ["the mean latency is over 20 times the p95" in text for text in warnings] == [True] * is_reported


def restart_time(at):
    return at - (at - NOW) % 120


RANDOM_WORKER = dict(zip(TIMES, Random(1).choices(range(4), k=len(TIMES)), strict=True))
NEXT_WORKER = dict(zip(TIMES, cycle(range(2))))
COUNT = "starlette_request_duration_seconds_count"
STARTED = "process_start_time_seconds"
RESTARTING = (COUNT, {}, lambda at: at - restart_time(at))


@pytest.mark.parametrize(
    "signals",
    [{"preset": "starlette-exporter"}, {"rate": {"query": f"sum by ($by) (rate({COUNT}{{$selector}}[$window]))"}}],
    ids=["preset", "own query"],
)
@pytest.mark.parametrize(
    ("series", "is_reported"),
    [
        ([(COUNT, {}, lambda at: 900 * RANDOM_WORKER[at] + at - NOW + 900), *UP], True),
        (
            [
                (COUNT, {}, lambda at: 900 * NEXT_WORKER[at] + at - NOW + 900),
                (STARTED, {}, lambda at: NOW - 9000 + NEXT_WORKER[at]),
                *UP,
            ],
            True,
        ),
        ([RESTARTING, (STARTED, {}, restart_time), *UP], False),
        ([RESTARTING, ("up", {}, lambda at: at - restart_time(at) != 30)], False),
        ([(COUNT, {}, lambda at: (at - NOW + 200) % 3600), *UP], False),
    ],
    ids=["workers", "workers with start times", "restarts with start times", "restarts with outages", "one restart"],
)
def test_only_resets_without_a_restart_are_reported(store, observe, signals, series, is_reported):
    store(series)
    _, warnings = observe("", signals=signals)
    assert ["PROMETHEUS_MULTIPROC_DIR" in text for text in warnings] == [True] * is_reported
