"""Matching Prometheus series to policies and instances, and classifying their samples."""

import math

import pytest

from trimtab_common.endpoints import render_endpoint
from trimtab_common.kubernetes.pods import Pod
from trimtab_common.policy.presets import load_preset
from trimtab_common.signals import Signal
from trimtab_controller.model.sample import Absent, Fresh, Invalid, Stale
from trimtab_controller.model.snapshot import Instance, Known, NotAsked, Unknown
from trimtab_controller.observe.diagnosis.instance_warnings import warn_multiple_addresses, warn_wrong_units
from trimtab_controller.observe.kubernetes.roster import Roster, collect_evidence, update_roster
from trimtab_controller.observe.kubernetes.view import KubeView
from trimtab_controller.observe.observer import build_instances, is_instance_list_complete
from trimtab_controller.observe.prometheus.promql import (
    ScrapeInfo,
    batch_queries,
    required_metrics_queries,
    signal_queries_for,
)
from trimtab_controller.observe.prometheus.response import QueryResult, Series
from trimtab_controller.observe.prometheus.series_matching import (
    PolicyMetrics,
    classify_samples,
    distribute_series,
    found_metrics,
    label_reader,
    missing_metrics_message,
)

AT = 1_790_000_000.0
RATE = {"rate": {"query": "sum by ($by) (rate(r{$selector}[$window]))"}}
LATENCY = {"latency": {"query": "sum by ($by) (l{$selector})"}}
CPU = {"cpu": {"query": "sum by ($by) (c{$pods})"}}


def labels(pod, service="svc", **more):
    return {"namespace": "models", "service": service, "pod": pod, **more}


def metrics_of(values, age=1.0):
    metrics = PolicyMetrics(values={signal: {"p1": value} for signal, value in values.items()})
    if age is not None:
        metrics.values[ScrapeInfo.NEWEST] = {"p1": AT - age}
    return metrics


def said(question, *series, warnings=()):
    """The answer with these series."""
    read = label_reader(question)
    return QueryResult([read(one.labels) for one in series], [one.value for one in series], warnings)


def hear(question, into, *series, warnings=()):
    distribute_series(question, said(question, *series, warnings=warnings), into)


def judge(policy, metrics, name="p1"):
    return classify_samples(signal_queries_for(policy, None), metrics, [name], AT)[name]


@pytest.mark.parametrize(
    ("value", "age", "kind"),
    [
        pytest.param(0.2, 5.0, Fresh, id="fresh"),
        pytest.param(0.2, -5.0, Fresh, id="clock ahead"),
        pytest.param(0.2, 61.0, Stale, id="old"),
        pytest.param(0.2, None, Stale, id="age not known"),
        pytest.param(math.nan, 5.0, Invalid, id="NaN"),
        pytest.param(math.inf, 5.0, Invalid, id="+Inf"),
        pytest.param(math.nan, None, Invalid, id="NaN of unknown age"),
        pytest.param(-1.0, 5.0, Invalid, id="negative"),
        pytest.param(0.0, 5.0, Fresh, id="zero"),
    ],
)
def test_sample_is_classified_by_value_and_age(policy, value, age, kind):
    made = policy(signals=LATENCY)
    assert isinstance(judge(made, metrics_of({Signal.LATENCY: value}, age))[Signal.LATENCY], kind)


def test_sample_of_unknown_age_is_stale_for_any_freshness_limit(policy):
    made = policy(signals={**LATENCY, "freshFor": "1h"})
    sample = judge(made, metrics_of({Signal.LATENCY: 1.0}, None))[Signal.LATENCY]
    assert isinstance(sample, Stale)
    assert sample.age_seconds > 3600


def test_samples_count_as_fresh_without_any_up_series(policy):
    made = policy(signals=LATENCY)
    metrics = metrics_of({Signal.LATENCY: 1.0}, None)
    metrics.age_unknown = True
    assert judge(made, metrics)[Signal.LATENCY] == Fresh(1.0, 0.0)


@pytest.mark.parametrize(
    ("rate", "age", "expected"),
    [
        pytest.param(0.0, 1.0, Absent, id="idle"),
        pytest.param(2.0, 1.0, Invalid, id="busy"),
        pytest.param(0.0, 90.0, Invalid, id="stale rate"),
    ],
)
def test_a_mean_over_no_requests_is_idle(policy, rate, age, expected):
    made = policy(signals={**RATE, **LATENCY})
    sample = judge(made, metrics_of({Signal.RATE: rate, Signal.LATENCY: math.nan}, age))[Signal.LATENCY]
    assert isinstance(sample, expected)
    assert ("idle" in sample.reason) == (expected is Absent)


def test_two_series_for_one_instance_give_no_value(policy):
    made = policy(signals=LATENCY)
    (question, *_) = batch_queries(signal_queries_for(made, None))
    into = {made.key: metrics_of({})}
    hear(question, into, Series(labels("p1"), 1.0), Series(labels("p1", le="1"), 2.0))
    assert "2 series" in judge(made, into[made.key])[Signal.LATENCY].reason


def test_a_missing_required_metric_is_named(policy):
    made = policy()
    metrics = PolicyMetrics(missing=("http_request_duration_seconds_count",))
    reasons = {
        s.reason
        for s in classify_samples(signal_queries_for(made, load_preset("fastapi")), metrics, ["p1"], AT)["p1"].values()
    }
    assert reasons == {"http_request_duration_seconds_count has no series"}
    said = missing_metrics_message(made, metrics)
    assert said.startswith(
        'http_request_duration_seconds_count has no series for {namespace="models", service="svc"}: '
    )
    assert (
        "is the preset fastapi right? Or has the server had no request yet? There is no native histogram either" in said
    )


def test_series_go_to_the_policy_whose_labels_they_carry(policy):
    a, b = policy("a", signals=RATE), policy("b", signals=RATE)
    wants = [*signal_queries_for(a, None)[:1], *signal_queries_for(b, None)[:1]]
    (question,) = batch_queries(wants)
    into = {a.key: PolicyMetrics(), b.key: PolicyMetrics()}
    series = (
        Series(labels("p1", "a"), 1.0),
        Series(labels("p2", "b"), 2.0),
        Series(labels("p3", "other"), 3.0),
        Series({"pod": "p4"}, 4.0),
        Series({"namespace": "models", "service": "a"}, 5.0),
    )
    hear(question, into, *series, warnings=("one store did not answer",))
    assert into[a.key].values == {Signal.RATE: {"p1": 1.0}}
    assert into[b.key].values == {Signal.RATE: {"p2": 2.0}}
    assert into[a.key].problem == into[b.key].problem == "partial answer: one store did not answer"


def test_pod_series_join_by_namespace_and_name_and_create_no_instance(policy):
    made = policy(signals={**CPU, **RATE})
    into = {made.key: PolicyMetrics()}
    wants = signal_queries_for(made, None)
    answers = {
        Signal.CPU: (
            Series({"namespace": "models", "pod": "p1"}, 0.5),
            Series({"namespace": "models", "pod": "db"}, 0.9),
            Series({"namespace": "elsewhere", "pod": "p1"}, 0.7),
        ),
        Signal.RATE: (Series(labels("p1"), 1.0),),
        ScrapeInfo.NEWEST: (Series(labels("p1"), AT - 2),),
        ScrapeInfo.TARGET: (Series(labels("p1"), 1.0),),
    }
    for question in batch_queries(wants):
        hear(question, into, *answers[question.signal_queries[0].measurement])
    (instance,) = build_instances(made, wants, into[made.key], KubeView(), AT)
    assert (instance.name, instance.signal(Signal.CPU)) == ("p1", Fresh(0.5, 2.0))


def test_a_plain_query_keeps_out_series_of_another_service(policy):
    made = policy(signals={"rate": {"query": "sum by (pod, service) (r)"}})
    into = {made.key: PolicyMetrics()}
    (question,) = batch_queries(signal_queries_for(made, None)[:1])
    hear(question, into, Series({"pod": "p1"}, 1.0), Series({"pod": "p2", "service": "other"}, 2.0))
    assert into[made.key].values[Signal.RATE] == {"p1": 1.0}


def test_endpoint_uses_the_labels_of_the_newest_series(policy):
    made = policy(key="pod", endpoint="http://{pod_ip}:{port}", signals=RATE)
    into = {made.key: PolicyMetrics()}
    wants = signal_queries_for(made, None)
    question = batch_queries(wants)[-1]
    young, old = labels("p1", pod_ip="10.0.0.2", port="80"), labels("p1", pod_ip="10.0.0.1", port="80")
    hear(question, into, Series(young, AT - 1), Series(old, AT - 50))
    (instance,) = build_instances(made, wants, into[made.key], KubeView(), AT)
    assert instance.endpoint == "http://10.0.0.2:80"


def test_instance_with_several_addresses_gets_a_stable_one_and_a_warning(policy):
    made = policy(key="pod", endpoint="http://{instance}", signals=RATE)
    wants = signal_queries_for(made, None)
    question = batch_queries(wants)[-1]
    ranks = [Series(labels("p1", instance=f"10.0.0.1:800{n}"), AT - n) for n in range(3)]
    for order in (ranks, ranks[::-1]):
        into = {made.key: PolicyMetrics()}
        hear(question, into, *order)
        (instance,) = build_instances(made, wants, into[made.key], KubeView(), AT)
        assert instance.endpoint == "http://10.0.0.1:8000"
        assert "p1 at 10.0.0.1:8000 and 10.0.0.1:8001: requests go to 10.0.0.1:8000 only" in warn_multiple_addresses(
            made, into[made.key]
        )


def test_signals_independent_of_a_missing_metric_are_still_read(policy):
    made = policy(signals={"preset": "vllm"})
    metrics = metrics_of({Signal.RATE: 0.0, Signal.QUEUE: 3.0, Signal.ERRORS: 0.0})
    metrics.missing = ("vllm:e2e_request_latency_seconds_count",)
    found = classify_samples(signal_queries_for(made, load_preset("vllm")), metrics, ["p1"], AT)["p1"]
    assert {s for s, sample in found.items() if isinstance(sample, Fresh)} == {Signal.QUEUE, Signal.ERRORS}


SLEEPS = {"scaleTargetRef": {"name": "svc"}, "minReplicas": 0, "idleAfter": "10m"}


@pytest.mark.parametrize(
    ("scaling", "broken", "expected"),
    [
        pytest.param(SLEEPS, {}, Fresh(0.0, 1.0), id="no request since its start"),
        pytest.param(None, {}, Absent, id="of a policy that lets nothing sleep"),
        pytest.param(
            SLEEPS, {"missing": ("http_request_duration_seconds_count",)}, Absent, id="the preset does not fit"
        ),
        pytest.param(SLEEPS, {"failed": {Signal.RATE: "timeout"}}, Absent, id="the query failed"),
        pytest.param(SLEEPS, {"values": {}}, Absent, id="the server does not answer"),
    ],
)
def test_a_server_that_was_never_used_may_sleep(policy, scaling, broken, expected):
    made = policy(signals={"preset": "fastapi"}, **({"scaling": scaling} if scaling else {}))
    metrics = metrics_of({})
    for name, value in broken.items():
        setattr(metrics, name, value)
    rate = classify_samples(signal_queries_for(made, load_preset("fastapi")), metrics, ["p1"], AT)["p1"][Signal.RATE]
    assert rate == expected if isinstance(expected, Fresh) else isinstance(rate, expected)


@pytest.mark.parametrize(
    ("values", "is_unused"),
    [
        pytest.param({Signal.ARRIVED: {}}, True, id="it has no counter"),
        pytest.param({Signal.RATE: {"p2": 0.0}}, True, id="its peers have rates"),
        pytest.param({Signal.ARRIVED: {"p1": 9.0}, Signal.RATE: {"p2": 1.0}}, False, id="one scrape after an outage"),
    ],
)
def test_a_missing_rate_is_zero_only_for_an_unused_server(policy, values, is_unused):
    queries = signal_queries_for(policy(signals={"preset": "fastapi"}), load_preset("fastapi"))
    metrics = metrics_of({})
    metrics.values |= values
    rate = classify_samples(queries, metrics, ["p1"], AT)["p1"][Signal.RATE]
    assert (rate == Fresh(0.0, 1.0)) is is_unused


def test_custom_query_must_return_zero_explicitly(policy):
    made = policy(signals=RATE, scaling=SLEEPS)
    assert isinstance(judge(made, metrics_of({}))[Signal.RATE], Absent)


def test_requirements_are_found_by_policy(policy):
    a, b = policy("a"), policy("b")
    preset = load_preset("fastapi")
    ages = [signal_queries_for(p, preset)[-1] for p in (a, b)]
    (question,) = required_metrics_queries(ages, {"fastapi": preset.requires})
    assert 'http_request_duration_seconds_count{namespace="models",service=~"a|b"}' in question.query
    found = found_metrics(
        question, said(question, Series(labels("p", "a", metric="http_request_duration_seconds_count"), 1))
    )
    assert found == {a.key: {"http_request_duration_seconds_count"}, b.key: set()}


def pod(name, ip="10.0.0.1", **more):
    return Pod(
        **{"name": name, "uid": f"u-{name}", "ip": ip, "ready": True, "terminating": False, "workload": name} | more
    )


def seen(*names):
    return PolicyMetrics(values={ScrapeInfo.NEWEST: dict.fromkeys(names, AT)})


def roster_of(made, metrics, kube):
    return update_roster(made, kube, collect_evidence(made, metrics, None, AT), Roster())


@pytest.mark.parametrize(
    ("key", "names", "kube", "expected"),
    [
        pytest.param(
            "pod", ["a", "gone"], KubeView(pods=Known((pod("a"), pod("new"))), selected=True), ["a", "new"], id="union"
        ),
        pytest.param("pod", ["a", "gone"], KubeView(pods=Known((pod("a"), pod("db")))), ["a"], id="whole namespace"),
        pytest.param("pod", ["a", "gone"], KubeView(pods=Unknown("down"), selected=True), ["a", "gone"], id="unknown"),
        pytest.param("pod", ["a"], KubeView(), ["a"], id="not asked"),
        pytest.param(
            "instance",
            ["10.0.0.1:80"],
            KubeView(pods=Known((pod("a"),)), selected=True),
            ["10.0.0.1:80"],
            id="by address",
        ),
    ],
)
def test_instances_are_built_from_series_and_pods(policy, key, names, kube, expected):
    made = policy(key=key, signals=RATE)
    roster = roster_of(made, seen(*names), kube)
    found = build_instances(made, signal_queries_for(made, None), seen(*names), kube, AT, roster=roster)
    assert [instance.name for instance in found] == expected


def test_pods_supply_fields_that_series_lack(policy):
    made = policy(endpoint="http://{pod_ip}:8000", signals=RATE)
    kube = KubeView(
        pods=Known(
            (
                pod("a", terminating=True, ready=False, created_at=0.5, ready_at=2.0),
                pod("b", ip=None),
                pod("c", ip="fd00::1"),
            )
        ),
        selected=True,
    )
    roster = roster_of(made, PolicyMetrics(), kube)
    a, b, c = build_instances(made, signal_queries_for(made, None), PolicyMetrics(), kube, AT, roster=roster)
    assert (a.endpoint, a.ready, a.terminating, a.uid) == (
        "http://10.0.0.1:8000",
        False,
        True,
        "u-a",
    )
    assert (a.created_at, a.ready_at) == (0.5, 2.0)
    assert b.endpoint is None
    assert c.endpoint == "http://[fd00::1]:8000"


def test_by_address_matches_the_whole_address(policy):
    made = policy(key="instance", signals=RATE)
    kube = KubeView(pods=Known((pod("a", ip="10.0.0.1"), pod("b", ip="10.0.0.12"))), selected=True)
    (found,) = build_instances(made, signal_queries_for(made, None), seen("10.0.0.12:80"), kube, AT)
    assert found.uid == "u-b"


@pytest.mark.parametrize(
    ("kube", "problem", "expected"),
    [
        pytest.param(KubeView(pods=Known(()), selected=True), "down", True, id="pods of the target"),
        pytest.param(KubeView(pods=Unknown("x"), selected=True), None, False, id="Kubernetes down"),
        pytest.param(KubeView(pods=NotAsked()), None, True, id="metrics whole"),
        pytest.param(KubeView(pods=NotAsked()), "partial", False, id="metrics partial"),
        pytest.param(KubeView(pods=Known(())), "partial", False, id="namespace and partial"),
    ],
)
def test_instance_list_is_complete_only_when_its_sources_answered(policy, kube, problem, expected):
    metrics = seen("p1")
    metrics.problem = problem
    assert is_instance_list_complete(metrics, kube, roster_of(policy(signals=RATE), metrics, kube)) is expected


def test_a_service_may_have_no_instances(policy):
    made = policy(signals={**RATE, **LATENCY})
    assert (
        build_instances(
            made, signal_queries_for(made, None), PolicyMetrics(), KubeView(pods=Known(()), selected=True), AT
        )
        == ()
    )


def test_empty_response_without_kubernetes_removes_no_instance():
    assert is_instance_list_complete(PolicyMetrics(), KubeView(), None) is False


def test_a_target_that_does_not_answer_is_an_instance_without_samples(policy):
    made = policy(signals=RATE, endpoint="http://{pod}:8000")
    wants = signal_queries_for(made, None)
    into = {made.key: PolicyMetrics()}
    for question in batch_queries(wants):
        found = (Series(labels("p1"), 0.0),) if question.signal_queries[0].measurement is ScrapeInfo.TARGET else ()
        hear(question, into, *found)
    (instance,) = build_instances(made, wants, into[made.key], KubeView(), AT)
    assert (instance.endpoint, type(instance.signal(Signal.RATE))) == ("http://p1:8000", Absent)


@pytest.mark.parametrize(
    ("template", "found", "expected"),
    [
        pytest.param("http://{instance}", {"instance": "h:1"}, "http://h:1", id="label"),
        pytest.param("http://{host}:{port}", {"host": "h"}, None, id="a part is not known"),
        pytest.param("http://fixed", {}, "http://fixed", id="no braces"),
        pytest.param("http://{pod_ip}:1", {"pod_ip": "1.2.3.4"}, "http://1.2.3.4:1", id="pod_ip label"),
        pytest.param(
            "http://{pod_ip}:1", {"instance": "1.2.3.4:8002"}, "http://1.2.3.4:1", id="never the metrics port"
        ),
        pytest.param("http://{pod_ip}:1", {"instance": "[fd00::2]:8002"}, "http://[fd00::2]:1", id="nor with IPv6"),
        pytest.param("http://{pod_ip}:1", {"instance": "h/x"}, "", id="no host"),
        pytest.param("{api_base}", {"api_base": "http://10.0.0.7:80/v1"}, "http://10.0.0.7:80/v1", id="a whole URL"),
        pytest.param("{api_base}", {"api_base": "http://user:word@h/v1"}, "", id="a URL with a password"),
        pytest.param("http://{pod_ip}:1", {"pod_ip": "http://h"}, "", id="a URL inside one"),
    ],
)
def test_endpoint_template_is_rendered_from_labels(template, found, expected):
    assert render_endpoint(template, found, None) == expected


@pytest.mark.parametrize(
    ("signal", "value", "is_kept", "remedy"),
    [
        pytest.param(Signal.MEMORY, 57e6, False, "memory limit", id="bytes"),
        pytest.param(Signal.MEMORY, 8.0, True, None, id="more memory than requested"),
        pytest.param(Signal.CPU, 5e8, False, "CPU limit", id="nanocores"),
        pytest.param(Signal.CPU, 400.0, True, None, id="more CPU than requested"),
        pytest.param(Signal.UTILISATION, 57.0, True, "by 100", id="a percentage"),
        pytest.param(Signal.ERRORS, 30.0, True, "all requests", id="errors per second"),
        pytest.param(Signal.ERRORS, 1.05, True, None, id="an extrapolated rate"),
        pytest.param(Signal.ERRORS, math.inf, True, None, id="a division by zero"),
    ],
)
def test_a_ratio_in_the_wrong_unit_is_reported_with_its_remedy(policy, signal, value, is_kept, remedy):
    made = policy(signals={"preset": "fastapi", str(signal): {"query": "sum by ($by) (m{$selector})"}}, routing={})
    metrics = metrics_of({signal: value})
    warnings = warn_wrong_units(signal_queries_for(made, None), metrics, [Instance("p1", "http://p1", signals={})])
    assert [text.endswith(remedy) for text in warnings] == ([True] if remedy else [])
    assert (signal in judge(made, metrics)) == is_kept


def test_a_presets_ratio_is_trusted_however_small_the_pods_request(policy):
    made = policy(signals={"preset": "fastapi"}, routing={})
    queries = signal_queries_for(made, load_preset("fastapi"))
    samples = classify_samples(queries, metrics_of({Signal.MEMORY: 500.0}), ["p1"], AT)
    assert samples["p1"][Signal.MEMORY] == Fresh(500.0, 1.0)
