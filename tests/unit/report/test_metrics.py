"""The controller's Prometheus metrics."""

from dataclasses import replace

from prometheus_client import generate_latest

from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.signals import Signal
from trimtab_controller.model.plan import Change, EndpointState, Hold, Plan, Publish, RankedEndpoint
from trimtab_controller.model.reason import Code
from trimtab_controller.model.sample import Fresh
from trimtab_controller.model.snapshot import (
    HpaSpec,
    HpaView,
    Instance,
    Known,
    Published,
    QueueView,
    ServiceSnapshot,
    Snapshot,
)
from trimtab_controller.model.tick import TickReport
from trimtab_controller.report.metrics import MAX_ENDPOINT_SERIES, Metrics

ACTED = ("models/a", "models/b")
PROMISED = LoadPolicy.model_validate(
    {
        "apiVersion": "trimtab/v1",
        "kind": "LoadPolicy",
        "metadata": {"name": "a", "namespace": "models"},
        "spec": {
            "instances": {"selector": {"app": "a"}},
            "signals": {"preset": "fastapi"},
            "slo": {"latency": "500ms"},
        },
    }
)


def plan_of(*instances, limit=10, holds=()):
    rows = tuple(
        RankedEndpoint(f"http://{name}", name, rank, 1.0 / len(instances), EndpointState.SERVING)
        for rank, name in enumerate(instances, 1)
    )
    return Plan("models/a", 1.0, Publish(rows, limit, panic=False, valid_for_seconds=60.0), holds=holds)


def service_of(*instances):
    hpa = HpaView(HpaSpec("Deployment", "a", 2, 10, ()), current_replicas=4)
    signals = {Signal.RATE: Fresh(1.0, 1.0), Signal.LATENCY: Fresh(0.2, 1.0), Signal.LATENCY_QUANTILE: Fresh(0.4, 1.0)}
    seen = tuple(Instance(name, None, signals) for name in instances)
    return {"models/a": ServiceSnapshot("models/a", 1.0, seen, hpa=Known(hpa), queue=Known(QueueView(7, 3)))}


def told(metrics, services, plans, acted):
    """The exposition after one more tick."""
    metrics.history.add(TickReport(1.0, Snapshot(1.0, services), tuple(plans), acted=frozenset(acted)))
    return metrics.render().decode()


def test_exposition_matches_prometheus_client():
    metrics = Metrics()
    odd = 'a"b\\c\nd é'
    metrics.policy_faults.labels(odd, "a.yaml").set(1e300)
    metrics.duration.observe(0.3)
    metrics.interval.set(float("nan"))
    text = told(metrics, service_of(odd, "b"), [plan_of(odd, "b", limit=12345678)], ACTED)
    assert text == generate_latest(metrics.registry).decode()


def test_instances_that_are_gone_leave_no_series_behind():
    metrics = Metrics()
    told(metrics, service_of("a", "b"), [plan_of("a", "b")], ACTED)
    text = told(metrics, service_of("b"), [plan_of("b")], ACTED)
    assert 'trimtab_endpoint_weight_ratio{instance="b",policy="models/a"} 1.0' in text
    assert 'instance="a"' not in text


def test_bounds_limit_samples_and_holds_are_exported():
    metrics = Metrics()
    metrics.keep([PROMISED])
    text = told(
        metrics, service_of("a"), [plan_of("a", holds=(Hold("limit", Code.MissingData(what="metrics")),))], ACTED
    )
    for line in (
        'trimtab_hpa_replicas{of="max",policy="models/a"} 10.0',
        'trimtab_hpa_replicas{of="current",policy="models/a"} 4.0',
        'trimtab_limit_requests{policy="models/a"} 10.0',
        'trimtab_samples{freshness="fresh",policy="models/a"} 3.0',
        'trimtab_response_time_seconds{instance="a",policy="models/a"} 0.4',
        'trimtab_slo_seconds{policy="models/a"} 0.5',
        'trimtab_queue_requests{policy="models/a",state="waiting"} 7.0',
        'trimtab_queue_requests{policy="models/a",state="running"} 3.0',
        'trimtab_samples{freshness="absent",policy="models/a"} 0.0',
        'trimtab_held{actuator="limit",policy="models/a",reason="MissingData"} 1.0',
    ):
        assert line in text
    assert "trimtab_held{" not in told(metrics, service_of("a"), [plan_of("a")], ACTED)


def test_observe_mode_exports_proposed_values_and_counts_no_change():
    metrics = Metrics()
    plan = replace(plan_of("a", limit=12), changes=(Change("limit", 10, 12, Code.LimitReached()),))
    text = told(metrics, service_of("a"), [plan], ())
    assert 'trimtab_would_set{of="limit",policy="models/a"} 12.0' in text
    assert not [name for name in ("trimtab_limit_requests{", "trimtab_changes_total{", "weight_ratio{") if name in text]
    text = told(metrics, service_of("a"), [plan], ACTED)
    assert 'trimtab_limit_requests{policy="models/a"} 12.0' in text
    assert 'trimtab_changes_total{kind="limit",policy="models/a"} 1.0' in text
    assert "trimtab_would_set{" not in text


def test_a_policy_that_is_not_due_keeps_its_series_and_one_that_is_gone_loses_them():
    metrics = Metrics()
    told(metrics, service_of("a"), [plan_of("a")], ACTED)
    other = Plan("models/b", 2.0, plan_of("x").publish, changes=(Change("limit", 1, 2, Code.LimitReached()),))
    text = told(metrics, {"models/b": ServiceSnapshot("models/b", 2.0, ())}, [other], ACTED)
    assert 'trimtab_endpoint_weight_ratio{instance="a",policy="models/a"} 1.0' in text
    assert 'trimtab_changes_total{kind="limit",policy="models/b"} 1.0' in text
    metrics.keep([PROMISED])
    text = metrics.render().decode()
    assert "models/b" not in text
    assert 'trimtab_endpoint_weight_ratio{instance="a",policy="models/a"} 1.0' in text


def test_large_fleet_exports_only_its_heaviest_endpoints_and_counts_all():
    names = [f"i{number:04}" for number in range(MAX_ENDPOINT_SERIES + 50)]
    metrics = Metrics()
    text = told(metrics, service_of(), [plan_of(*names)], ACTED)
    assert text.count("trimtab_endpoint_weight_ratio{") == MAX_ENDPOINT_SERIES
    assert f'trimtab_endpoints{{policy="models/a",state="serving"}} {len(names)}.0' in text


def test_ranking_expiry_is_exported_whoever_published_it():
    metrics = Metrics()
    said = Known(Published(1, 1, 10, {"a": 1.0}, published_at=1000.0))
    series = 'trimtab_ranking_expires_timestamp_seconds{policy="models/a"} 1060.0'
    for published, acted, stands in (
        (said, ACTED, True),
        (Known(None), ACTED, True),  # expired, though this replica should publish: else no alert could see it
        (Known(None), (), False),
    ):
        service = ServiceSnapshot("models/a", 1.0, (), published=published)
        assert (series in told(metrics, {"models/a": service}, [plan_of("a")], acted)) == stands


def test_unused_system_is_neither_up_nor_down():
    metrics = Metrics()
    assert 'trimtab_dependency_up{system="Redis"} 0.0' in metrics.render().decode()
    metrics.dependencies(["Prometheus", "Redis"], ["Redis"], 5.0)
    text = metrics.render().decode()
    assert 'system="Kubernetes"' not in text
    assert 'trimtab_dependency_up{system="Prometheus"} 1.0' in text
    assert 'trimtab_dependency_last_success_timestamp_seconds{system="Prometheus"} 5.0' in text
    assert 'trimtab_dependency_last_success_timestamp_seconds{system="Redis"}' not in text
    metrics.dependencies(["Kubernetes"], [], 6.0)
    assert 'trimtab_dependency_up{system="Kubernetes"} 1.0' in metrics.render().decode()
    metrics.keep([PROMISED])
    assert 'trimtab_dependency_up{system="Kubernetes"}' not in metrics.render().decode()


def test_an_outage_of_prometheus_ends_when_no_policy_needs_it_any_more():
    metrics = Metrics()
    metrics.dependencies(["Prometheus"], ["Prometheus"], 5.0)
    metrics.keep([PROMISED])
    assert 'trimtab_dependency_up{system="Prometheus"} 0.0' in metrics.render().decode()
    metrics.keep([])
    assert 'trimtab_dependency_up{system="Prometheus"}' not in metrics.render().decode()


def test_cache_hit_rate_is_weighted_by_requests_and_absent_where_unknown():
    def server(name, rate, hit_rate):
        optional = {} if hit_rate is None else {Signal.CACHE_HIT_RATE: hit_rate}
        return Instance(name, None, {Signal.RATE: Fresh(rate, 1.0)}, optional_signals=optional)

    service = ServiceSnapshot("models/a", 1.0, (server("a", 3.0, 1.0), server("b", 1.0, 0.0), server("c", 9.0, None)))
    text = told(Metrics(), {"models/a": service}, [plan_of("a")], ACTED)
    assert 'trimtab_cache_hit_ratio{policy="models/a"} 0.75' in text
    assert 'trimtab_endpoint_cache_hit_ratio{instance="b",policy="models/a"} 0.0' in text
    assert 'trimtab_endpoint_cache_hit_ratio{instance="c"' not in text
    assert "cache_hit_ratio{" not in told(Metrics(), service_of("a"), [plan_of("a")], ACTED)
