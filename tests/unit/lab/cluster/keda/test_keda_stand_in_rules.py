"""The rules of the lab's KEDA stand-in, and the checks before real KEDA starts, that need no API server."""

import json

import pytest
from support.objects import hpa, scaled_object

from lab.cluster.keda.admission import AdmissionError, validate
from lab.cluster.keda.executor import Poll, decide_replicas, fallback_value, report_triggers, summarize
from lab.cluster.keda.installation import check_requirements, install
from lab.cluster.keda.objects import PAUSED, ScaledObject, build_adopted, build_hpa
from lab.cluster.keda.scalers import TriggerError, fetch_loopback, read_metric
from lab.cluster.processes import StartError

ACTIVE = Poll(is_active=True, has_error=False)
INACTIVE = Poll(is_active=False, has_error=False)
FAILING = Poll(is_active=False, has_error=True)
IDLE_ZERO = {"idleReplicaCount": 0, "minReplicaCount": 4}


def scaled(name="web", annotations=None, **spec):
    raw = scaled_object(name, **spec)
    raw["metadata"] |= {"namespace": "models", "uid": "1", "annotations": annotations or {}}
    return ScaledObject(raw)


def trigger(name="a", **metadata):
    metadata = {"serverAddress": "http://127.0.0.1", "query": name, "threshold": "5", **metadata}
    return {"type": "prometheus", "name": name, "metadata": metadata}


def read(scaled_object, **series):
    """Return the first metric's value from a Prometheus that answers each query with the given sample values."""

    def fetch(_url, params):
        return json.dumps({"data": {"result": [{"value": [0, str(value)]} for value in series[params["query"]]]}})

    return read_metric(scaled_object.metrics[0], fetch, 0.0)


@pytest.mark.parametrize(
    ("spec", "poll", "replicas", "inactive_seconds", "expected"),
    [
        pytest.param({}, ACTIVE, 0, None, 1, id="activation starts one replica"),
        pytest.param({"minReplicaCount": 3}, ACTIVE, 0, None, 3, id="activation starts the minimum"),
        pytest.param(IDLE_ZERO, ACTIVE, 2, None, 4, id="activation below the minimum with idleReplicaCount"),
        pytest.param({"minReplicaCount": 3}, ACTIVE, 2, None, 2, id="a running workload is left to the HPA"),
        pytest.param({}, INACTIVE, 3, 299, 3, id="no scale to zero during the cooldown"),
        pytest.param({}, INACTIVE, 3, 300, 0, id="scale to zero after the cooldown"),
        pytest.param({}, INACTIVE, 3, None, 0, id="scale to zero at once if never active"),
        pytest.param({"minReplicaCount": 1}, INACTIVE, 3, 300, 3, id="no scale to zero with a minimum"),
        pytest.param(IDLE_ZERO, INACTIVE, 4, 300, 0, id="idleReplicaCount overrides the minimum"),
        pytest.param(IDLE_ZERO, INACTIVE, 0, 0, 0, id="an idle workload stays idle"),
        pytest.param({}, FAILING, 3, 300, 3, id="a failing trigger stops nothing"),
        pytest.param({"minReplicaCount": 2}, FAILING, 0, None, 0, id="a failing trigger starts nothing"),
        pytest.param({"minReplicaCount": 2}, INACTIVE, 0, None, 2, id="the minimum is restored from zero"),
    ],
)
def test_keda_sets_replicas_only_to_activate_deactivate_or_restore(spec, poll, replicas, inactive_seconds, expected):
    assert decide_replicas(scaled(**spec), poll, replicas, inactive_seconds) == expected


@pytest.mark.parametrize(
    ("suffix", "value", "poll", "replicas", "expected"),
    [
        pytest.param("scale-in", "true", INACTIVE, 3, 3, id="scale-in blocks deactivation"),
        pytest.param("scale-in", "true", ACTIVE, 0, 1, id="scale-in allows activation"),
        pytest.param("scale-out", "true", ACTIVE, 0, 0, id="scale-out blocks activation"),
        pytest.param("scale-out", "true", INACTIVE, 3, 0, id="scale-out allows deactivation"),
        pytest.param("scale-in", "False", INACTIVE, 3, 0, id="false is no pause"),
        pytest.param("scale-in", "yes", INACTIVE, 3, 3, id="an invalid value is a pause"),
    ],
)
def test_a_one_way_pause_blocks_only_its_own_move_to_or_from_zero(suffix, value, poll, replicas, expected):
    subject = scaled(annotations={f"{PAUSED}-{suffix}": value})
    assert decide_replicas(subject, poll, replicas, None) == expected


@pytest.mark.parametrize(("value", "expected"), [(2.0, INACTIVE), (2.1, ACTIVE), (None, FAILING)])
def test_a_trigger_is_active_only_above_its_activation_value(value, expected):
    assert summarize(scaled(triggers=[trigger(activationThreshold="2")]).metrics, [value]) == expected


@pytest.mark.parametrize(
    ("metadata", "series", "expected"),
    [({}, [7], 7), ({}, [], 0), ({"ignoreNullValues": "false"}, [], None), ({}, [1, 2], None)],
)
def test_a_missing_series_is_zero_unless_null_values_are_errors(metadata, series, expected):
    assert read(scaled(triggers=[trigger(**metadata)]), a=series) == expected


@pytest.mark.parametrize(("page", "expected"), [('n{p="a"} 3.0\nn{p="b"} 4.0', 4), ('n{p="a"} 3.0', None)])
def test_a_metrics_api_trigger_fails_without_its_series(page, expected):
    metadata = {"url": "", "format": "prometheus", "valueLocation": 'n{p="b"}', "targetValue": "1"}
    (metric,) = scaled(triggers=[{"type": "metrics-api", "metadata": metadata}]).metrics
    assert read_metric(metric, lambda *_: page, 0.0) == expected


def test_a_trigger_outside_loopback_fails_without_a_request(monkeypatch):
    monkeypatch.delattr("requests.Session")
    with pytest.raises(TriggerError, match="not on loopback"):
        fetch_loopback("http://prometheus.invalid", {})


@pytest.mark.parametrize(("failures", "expected"), [(3, None), (4, 6 * 5)])
def test_the_fallback_applies_above_its_failure_threshold(failures, expected):
    subject = scaled(fallback={"failureThreshold": 3, "replicas": 6})
    assert fallback_value(subject, subject.metrics[0], failures) == expected


def test_scaling_modifiers_replace_all_metrics_with_one_that_has_their_target():
    advanced = {"scalingModifiers": {"formula": "(a + b) / 2", "target": "8"}}
    subject = scaled(triggers=[trigger("a"), trigger("b")], advanced=advanced)
    (metric,) = build_hpa(subject)["spec"]["metrics"]
    assert metric["external"]["metric"]["name"] == "composite-metric"
    assert metric["external"]["target"]["averageValue"] == "8"
    assert read(subject, a=[2], b=[4]) == 3


@pytest.mark.parametrize(("suffix", "direction"), [("scale-in", "scaleDown"), ("scale-out", "scaleUp")])
def test_pausing_one_direction_disables_it_in_the_hpa(suffix, direction):
    subject = scaled(annotations={f"{PAUSED}-{suffix}": "true"})
    assert not subject.is_paused
    assert build_hpa(subject)["spec"]["behavior"] == {direction: {"selectPolicy": "Disabled"}}


def test_adoption_drops_false_and_empty_trigger_fields_and_happens_once():
    adopted = build_adopted(scaled(triggers=[{**trigger(), "useCachedMetrics": False, "metricType": ""}]))
    assert adopted["spec"]["triggers"] == [trigger()]
    assert build_adopted(ScaledObject(adopted)) is None


@pytest.mark.parametrize(
    ("subject", "hpas", "message"),
    [
        (scaled(idleReplicaCount=0, minReplicaCount=0), [], "is not below minReplicaCount"),
        (scaled("x" * 55), [], "longer than 63"),
        (scaled(), [hpa("web")], "already has the HPA web"),
    ],
)
def test_the_webhook_rejects_invalid_objects(subject, hpas, message):
    with pytest.raises(AdmissionError, match=message):
        validate(subject, hpas)


def test_the_webhook_accepts_the_limits_and_unrelated_hpas():
    subject = scaled("x" * 54, idleReplicaCount=0, minReplicaCount=4, maxReplicaCount=4)
    validate(subject, [build_hpa(subject), hpa("other")])


def test_real_keda_refuses_to_start_beside_any_interface_but_loopback(monkeypatch, tmp_path):
    monkeypatch.setattr("socket.if_nameindex", lambda: [(1, "lo"), (2, "eth0")])
    with pytest.raises(StartError, match=r"would listen on eth0.*unshare"):
        install(cluster=None, assets=tmp_path, proxy_url="")


def test_an_incomplete_keda_assets_folder_is_refused_with_what_it_lacks(monkeypatch, tmp_path):
    monkeypatch.setattr("socket.if_nameindex", lambda: [(1, "lo")])
    (tmp_path / "keda").touch(mode=0o755)
    with pytest.raises(StartError, match=r"has no keda-adapter, keda-admission-webhooks, \*\.yaml"):
        check_requirements(tmp_path)


def test_each_trigger_is_reported_by_its_index_and_a_failing_one_is_inactive():
    report = report_triggers(scaled(triggers=[trigger("a"), trigger("b"), trigger("c")]), [0.0, 1.0, None])
    assert report == {"s0-web": {"isActive": False}, "s1-web": {"isActive": True}, "s2-web": {"isActive": False}}


def test_no_trigger_is_reported_as_active_under_a_formula():
    advanced = {"scalingModifiers": {"formula": "a", "target": "1"}}
    assert report_triggers(scaled(triggers=[trigger()], advanced=advanced), [1.0]) == {"s0-web": {"isActive": False}}
