"""Reading from a real Prometheus, whose samples are written with their timestamps."""

import time
from contextlib import closing

import pytest
from support.eventually import PATIENCE_SECONDS, eventually
from support.remote_write import sample, staleness_marker, write

from lab.prometheus import PrometheusServer, Target
from trimtab_common.deadline import Deadline
from trimtab_common.kubernetes.pods import Pod
from trimtab_common.policy.presets import preset_names
from trimtab_common.settings import Settings
from trimtab_common.signals import Signal
from trimtab_controller.model.sample import Absent, Fresh, Invalid, Stale
from trimtab_controller.model.snapshot import Known
from trimtab_controller.observe import observer
from trimtab_controller.observe.kubernetes.view import KubeView
from trimtab_controller.observe.metrics_reader import MetricsReader
from trimtab_controller.observe.prometheus.series_matching import classify_samples
from trimtab_controller.observe.redis import RedisView

pytestmark = pytest.mark.integration

NOW = 1_750_000_000.0
"""In the past, because Prometheus refuses samples from the future."""
REMOTE_WRITE = "--web.enable-remote-write-receiver"
SLEEPS = {"minReplicas": 0, "idleAfter": "1m"}

NASTY = ['say "hi"', "back\\slash", "a|b.*", "two\nlines", "{}[]()^$+?", "größe-\u65e5\u672c", "a.b", "axb", "\ufffd'`"]

PLAIN = {
    "latency": {"query": "sum by ($by) (demo_latency{$selector})"},
    "rate": {"query": "sum by ($by) (demo_rate{$selector})"},
    "queue": {"query": "sum by ($by) (demo_queue{$selector})"},
}


@pytest.fixture
def read():
    """Reads policies as a tick does: (policies, url) -> samples by policy key and instance, and the answer."""
    readers = {}

    def tick(url, *policies, at=NOW):
        if url not in readers:
            readers[url] = MetricsReader(Settings(prometheus_url=url, prometheus_timeout_seconds=PATIENCE_SECONDS))
        reader = readers[url]
        answer = reader.read(policies, at, Deadline.after(PATIENCE_SECONDS))
        judged = {
            p.key: {
                name: classify_samples(answer.signal_queries[p.key], answer.policies[p.key], [name], at)[name]
                for name in answer.policies[p.key].names()
            }
            for p in policies
        }
        return judged, answer

    yield tick
    for reader in readers.values():
        reader.close()


def first_answer(url, made, at=None):
    """That of a reader which holds nothing of an earlier tick."""
    reader = MetricsReader(Settings(prometheus_url=url, prometheus_timeout_seconds=PATIENCE_SECONDS))
    try:
        return reader.read([made], at or time.time(), Deadline.after(PATIENCE_SECONDS))
    finally:
        reader.close()


def series(name, labels, values, last_at=NOW):
    """Return a series with one sample a second, the last at `last_at`. None stands for a staleness marker."""
    first_at = last_at - len(values) + 1
    samples = [
        staleness_marker(first_at + n) if value is None else sample(value, first_at + n)
        for n, value in enumerate(values)
    ]
    return {"__name__": name, **labels}, samples, []


@pytest.fixture(scope="module")
def url(backfilled_prometheus):
    """One Prometheus for all tests that only read: one scrape of two targets."""
    plain = {"job": "demo", "instance": "plain:80", "service": "svc"}
    other = {"job": "demo", "instance": "other:80"}
    stored = [
        series("up", plain, [1]),
        series("demo_latency", {**plain, "pod": "a"}, [0.25]),
        series("demo_latency", {**plain, "pod": "b"}, [float("nan")]),
        series("demo_latency", {**plain, "pod": "c"}, [float("inf")]),
        series("demo_rate", {**plain, "pod": "b"}, [0]),
        series("up", other, [1]),
        *(series("demo_rate", {**other, "pod": f"p{i}", "service": value}, [i]) for i, value in enumerate(NASTY)),
        series("demo_rate", {**other, "pod": "a", "team": "x"}, [3]),
    ]
    started = backfilled_prometheus("", REMOTE_WRITE)
    write(started, stored)
    return started


@pytest.fixture
def empty_url(tmp_path):
    """A Prometheus for this test alone to write to."""
    with PrometheusServer.start(tmp_path, flags=[REMOTE_WRITE]) as server:
        yield server.url


def test_fresh_nan_infinite_and_absent_samples_are_classified(url, policy, read):
    made = policy(signals=PLAIN)
    found = read(url, made)[0][made.key]
    assert isinstance(found["a"][Signal.LATENCY], Fresh)
    assert found["a"][Signal.LATENCY].value == 0.25
    assert isinstance(found["a"][Signal.RATE], Absent)
    assert "idle" in found["b"][Signal.LATENCY].reason
    assert isinstance(found["c"][Signal.LATENCY], Invalid)
    assert isinstance(found["a"][Signal.QUEUE], Absent)


def test_every_label_value_matches_only_itself(url, policy, read):
    policies = [policy(f"n{i}", selector={"service": v}) for i, v in enumerate(NASTY)]
    judged, answer = read(url, *policies)
    assert [list(judged[p.key]) for p in policies] == [[f"p{i}"] for i in range(len(NASTY))]
    assert {metrics.problem for metrics in answer.policies.values()} == {None}
    for i, made in enumerate(policies):
        assert list(read(url, made)[0][made.key]) == [f"p{i}"]


def test_invalid_promql_names_policy_and_signal_and_affects_nothing_else(url, policy, read):
    made = policy(signals={"latency": PLAIN["latency"], "cpu": {"query": "sum by ($by) (cpu{$selector}) percent"}})
    found = read(url, made)[0][made.key]
    assert isinstance(found["a"][Signal.LATENCY], Fresh)
    assert "parse error" in found["a"][Signal.CPU].reason
    problems = read(url, made)[1].problems
    assert [p for p in problems if "policy models/svc: signal cpu" in p and "HTTP 400" in p]
    assert all("\n" not in problem for problem in problems)


def test_mismatched_preset_is_reported(url, policy, read):
    _, answer = read(url, policy(signals={"preset": "fastapi"}))
    text = 'http_request_duration_seconds_count has no series for {service="svc"}: is the preset fastapi right?'
    (problem,) = answer.problems
    assert problem.startswith(f"Prometheus: policy models/svc: {text}")
    assert "no native histogram either" in problem


@pytest.mark.parametrize(
    ("scaling", "ready", "is_reported"),
    [
        pytest.param(SLEEPS, (), False, id="scaled to zero"),
        pytest.param(SLEEPS, (False,), False, id="cold start"),
        pytest.param(SLEEPS, (True,), True, id="awake"),
        pytest.param({}, (), True, id="never scales to zero"),
    ],
)
def test_missing_series_are_no_problem_at_zero_replicas(url, policy, monkeypatch, scaling, ready, is_reported):
    made = policy(signals={"preset": "fastapi"}, routing={}, scaling={"scaleTargetRef": {"name": "svc"}, **scaling})
    pods = tuple(Pod("a", "u", "10.0.0.1", is_ready, False, workload="Deployment/svc") for is_ready in ready)
    view = KubeView(pods=Known(pods), selected=True)
    monkeypatch.setattr(observer, "read_kubernetes", lambda *_, **__: ({made.key: view}, []))
    monkeypatch.setattr(observer, "discover_pods", lambda *_: ({}, []))
    monkeypatch.setattr(observer, "read_redis", lambda *_, **__: ({made.key: RedisView(Known(None))}, []))
    settings = Settings(prometheus_url=url, prometheus_timeout_seconds=PATIENCE_SECONDS)
    with closing(observer.Observer(settings, kube=object(), redis=None)) as reader:
        snapshot = reader.observe([made], NOW, Deadline.after(PATIENCE_SECONDS))
    assert any("has no series" in problem for problem in snapshot.problems) is is_reported


def test_targets_that_refuse_the_scrape_are_named_as_such(serve, policy, tmp_path):
    """The reason comes from Prometheus' list of targets, so this needs a real scrape."""
    exporter = serve(lambda handler: handler.reply(b"", 401))
    target = Target(exporter.url.removeprefix("http://"), {"service": "svc"})
    made = policy(signals={"preset": "vllm"})
    text = 'no request metrics for {service="svc"}: all targets (1) are down, `up` is 0: '
    refused = "server returned HTTP status 401 Unauthorized"
    with PrometheusServer.start(tmp_path, targets=[target]) as server:
        eventually(lambda: f"Prometheus: policy models/svc: {text}{refused}" in first_answer(server.url, made).problems)


def test_a_fleet_that_has_just_stopped_answering_scrapes_is_not_blamed_on_its_preset(empty_url, policy, read):
    """An overloaded server's series end with its first failed scrape, but their rates last for a window."""
    labels = {"service": "svc", "pod": "a"}
    counters = [
        series(f"http_request_duration_seconds_{part}", labels, [*range(30), None]) for part in ("count", "sum")
    ]
    write(empty_url, [series("up", labels, [1] * 30 + [0]), *counters])
    (problem,) = read(empty_url, policy(signals={"preset": "fastapi"}))[1].problems
    assert "all targets (1) are down" in problem


def test_down_target_is_distinguished_from_a_healthy_one(empty_url, policy, read):
    down = {"service": "svc", "pod": "a"}
    healthy = {"service": "svc", "pod": "b"}
    write(empty_url, [series("up", down, [0]), series("up", healthy, [1]), series("demo_rate", healthy, [3])])
    made = policy()
    found = read(empty_url, made)[0][made.key]
    assert found.keys() == {"a", "b"}
    assert found["a"][Signal.RATE] == Absent("its target is down, `up` is 0")
    assert isinstance(found["b"][Signal.RATE], Fresh)


def test_window_and_freshness_follow_the_scrape_interval(backfilled_prometheus, policy):
    """Use Prometheus' default scrape interval of one minute, and a store with some ingestion delay."""
    now = 60 * (time.time() // 60) - 600
    lines = ["# TYPE up gauge", *(f'up{{service="svc",pod="a"}} 1 {now + 60 * n}' for n in range(10))]
    for metric in ("count", "sum"):
        name = f"http_request_duration_seconds_{metric}"
        lines += [f"# TYPE {name} gauge", *(f'{name}{{service="svc",pod="a"}} {n} {now + 60 * n}' for n in range(10))]
    url = backfilled_prometheus("\n".join([*lines, "# EOF", ""]))
    for window in ("60s", "4m"):
        made = policy(signals={"preset": "fastapi", "window": window})
        at = now + 540 + 75
        answer = first_answer(url, made, at)
        assert answer.problems == []
        assert answer.policies[made.key].scrape_seconds == 60
        found = classify_samples(answer.signal_queries[made.key], answer.policies[made.key], ["a"], at)["a"]
        assert found[Signal.RATE] == Fresh(pytest.approx(1 / 60, rel=0.2), 75.0)


def test_age_is_unknown_without_up_series_and_is_reported_once(url, policy, read):
    made = policy(selector={"team": "x"})
    said = []

    def found():
        judged, answer = read(url, made)
        said.extend(answer.problems)
        return judged[made.key]

    assert found()["a"][Signal.RATE] == Fresh(3.0, 0.0)
    found()
    assert len(said) == 1
    assert 'age unknown: no `up` series for {team="x"}' in said[0]


@pytest.mark.parametrize("name", preset_names())
def test_every_preset_is_valid_promql_alone_and_batched(url, policy, read, name):
    policies = [policy(n, selector={"namespace": n, "service": n}, signals={"preset": name}) for n in ("a", "b")]
    for asked in (policies[:1], policies):
        _, answer = read(url, *asked)
        assert {metrics.problem for metrics in answer.policies.values()} == {None}, answer.problems


def test_a_selector_that_finds_nothing_is_no_problem(url, policy, read):
    judged, answer = read(url, policy(selector={"service": "nobody"}, signals=PLAIN))
    assert judged == {"models/svc": {}}
    assert answer.problems == []
    assert answer.policies["models/svc"].problem is None


def test_a_target_that_dies_turns_stale_then_absent(empty_url, policy, read):
    """The last successful scrape of `dying` is at NOW, and ten more fail."""
    dying = {"service": "svc", "instance": "dying:80"}
    living = {"service": "svc", "instance": "living:80"}
    stored = [series("up", dying, [1] * 10 + [0] * 10, NOW + 10), series("up", living, [1] * 20, NOW + 10)]
    for metric in ("sum", "count"):
        name = f"http_request_duration_seconds_{metric}"
        stored.append(series(name, {**dying, "pod": "dying", "handler": "/v1"}, [*range(10), None], NOW + 1))
        stored.append(series(name, {**living, "pod": "living", "handler": "/v1"}, range(20), NOW + 10))
    write(empty_url, stored)
    made = policy(signals={"preset": "fastapi", "window": "5s", "freshFor": "2s"})

    ticks = [read(empty_url, made, at=NOW + seconds + 0.5)[0][made.key] for seconds in range(10)]

    def kinds(name):
        return [type(found[name][Signal.RATE]) if name in found else None for found in ticks]

    assert kinds("living") == [Fresh] * 10
    assert kinds("dying") == [Fresh] + [Stale] * 3 + [None] * 6, "gone once the window has fewer than two samples"


def test_a_dead_target_without_a_preset_is_never_fresh(empty_url, policy, read):
    """The last successful scrape is at NOW, and ten more fail."""
    labels = {"service": "svc", "pod": "a"}
    up = series("up", labels, [1] * 10 + [0] * 10, NOW + 10)
    write(empty_url, [up, series("demo_count", labels, [1] * 10 + [None], NOW + 1)])
    query = "sum by ($by) (rate(demo_count{$selector}[$window]))"
    made = policy(signals={"rate": {"query": query}, "window": "2m", "freshFor": "2s"})

    rates = [read(empty_url, made, at=NOW + seconds + 0.5)[0][made.key]["a"][Signal.RATE] for seconds in range(10)]

    assert [type(rate) for rate in rates] == [Fresh] + [Stale] * 9


def test_absent_optional_signal_is_no_sample_and_no_problem(url, policy, read):
    made = policy(signals={**PLAIN, "cacheHitRate": {"query": "sum by ($by) (no_such_metric{$selector})"}})
    judged, answer = read(url, made)
    assert Signal.CACHE_HIT_RATE not in judged[made.key]["a"]
    assert answer.policies[made.key].optional == {Signal.CACHE_HIT_RATE: {}}
    assert answer.problems == first_answer(url, policy(signals=PLAIN), NOW).problems


def test_optional_signal_keeps_only_valid_values(url, policy, read):
    made = policy(signals={**PLAIN, "cacheHitRate": PLAIN["latency"]})
    assert read(url, made)[1].policies[made.key].optional == {Signal.CACHE_HIT_RATE: {"a": 0.25}}


def test_failed_optional_query_is_reported_and_leaves_the_metrics_complete(url, policy, read):
    made = policy(signals={**PLAIN, "cacheHitRate": {"query": "sum by ($by) (hits{$selector}) percent"}})
    judged, answer = read(url, made)
    assert any("signal cacheHitRate" in problem for problem in answer.problems)
    assert answer.policies[made.key].problem is None
    assert isinstance(judged[made.key]["a"][Signal.LATENCY], Fresh)
