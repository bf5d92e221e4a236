"""A policy without `signals` is observed through Kubernetes and the gateways' reports alone."""

import pytest
import yaml

from trimtab_common.deadline import Deadline
from trimtab_common.kubernetes.pods import Pod
from trimtab_common.policy.load import load_paths
from trimtab_common.settings import Settings
from trimtab_common.signals import Signal
from trimtab_common.traffic_report import Activity
from trimtab_controller.decide.decide import decide
from trimtab_controller.decide.replicas.methods.capacity.arrival_rate import arrival_rps
from trimtab_controller.model.codec import decode_snapshot, encode_snapshot
from trimtab_controller.model.sample import Fresh
from trimtab_controller.model.snapshot import (
    Callers,
    HpaSpec,
    HpaView,
    Instance,
    Known,
    ScaleView,
    ServiceSnapshot,
    Unknown,
)
from trimtab_controller.model.state import PolicyState
from trimtab_controller.model.tick import TickReport
from trimtab_controller.model.traffic import EndpointTraffic, Traffic
from trimtab_controller.observe import metrics_reader, observer
from trimtab_controller.observe.kubernetes.view import KubeView
from trimtab_controller.observe.redis import RedisView
from trimtab_controller.report.recent_ticks import RecentTicks

A, B = "http://10.0.0.1:8000", "http://10.0.0.2:8000"
LABELS = {"app": "draw"}
PODS = tuple(
    Pod(f"p{n}", f"u{n}", f"10.0.0.{n}", True, False, workload="Deployment/draw", labels=LABELS) for n in (1, 2)
)
SLEEPS = {"scaleTargetRef": {"name": "draw"}, "minReplicas": 0, "maxReplicas": 8, "idleAfter": "1m"}
SELECTOR = {"selector": {"service": "draw"}}


@pytest.fixture
def load(tmp_path):
    def load(**sections):
        spec = {
            name: each for name, each in {"instances": SELECTOR, "routing": {}, **sections}.items() if each is not None
        }
        document = {"apiVersion": "trimtab/v1", "kind": "LoadPolicy", "metadata": {"name": "draw"}, "spec": spec}
        (tmp_path / "draw.yaml").write_text(yaml.safe_dump(document))
        return load_paths([tmp_path])

    return load


@pytest.fixture
def plans(load, monkeypatch, clock):
    def run(traffic, activity=(), history=None, **sections):
        policy = load(**sections).policies[0].policy
        view = KubeView(pods=Known(PODS), service_selector=Known(LABELS))
        if "scaling" in sections:
            hpa = HpaView(HpaSpec("Deployment", "draw", 1, 8, ()), "draw", current_replicas=2, adopted=True)
            view = KubeView(Known(hpa), Known(ScaleView(2, 2)), Known(PODS), True, Known(LABELS))
        stored = RedisView(Known(None), callers=Known(Callers()), traffic=traffic, activity=dict(activity))
        monkeypatch.setattr(observer, "read_kubernetes", lambda *_, **__: ({policy.key: view}, []))
        monkeypatch.setattr(observer, "read_redis", lambda *_, **__: ({policy.key: stored}, []))
        monkeypatch.delattr(metrics_reader, "PrometheusServer")
        reader = observer.Observer(Settings(), kube=object(), redis=None, clock=clock)
        state = PolicyState()
        for tick in range(8):
            snapshot = reader.observe([policy], 1e9 + 15 * tick, Deadline.after(5, clock))
            service = snapshot.services[policy.key]
            assert (snapshot.asked, snapshot.problems) == (("Redis", "Kubernetes"), ())
            assert decode_snapshot(encode_snapshot(service)) == service
            plan, state = decide(policy, service, state)
            if history is not None:
                history.keep([policy])
                history.add(TickReport(snapshot.at, snapshot, (plan,)))
            yield plan

    return run


def test_the_services_pods_are_ranked_and_limited_before_any_gateway_reports(plans):
    publish = next(plans(Known(None), concurrency={"perInstance": 3})).publish
    assert ({row.endpoint: row.weight for row in publish.endpoints}, publish.limit) == ({A: 0.5, B: 0.5}, 6)


def test_the_faster_server_ranks_first(plans):
    *_, plan = plans(Known(Traffic()), {A: Activity(1, 0, 1, 0.8, 0.8), B: Activity(1, 0, 1, 0.4, 0.4)})
    assert [row.endpoint for row in plan.publish.endpoints] == [B, A]


def test_the_dashboard_has_the_gateways_figures(plans):
    history = RecentTicks()
    activity = {A: Activity(1, 0, 1, 0.8, 0.8), B: Activity(3, 0, 3, 1.2, 1.2)}
    list(plans(Known(Traffic()), activity, history, slo={"latency": "2s"}))

    (service,) = history.overview()
    assert (service["rate"], service["standing"]["is"], service["has_fresh_data"]) == (4, "kept", True)
    rows = {row["instance"]: (row["share"], row["latency"]) for row in service["instances"]}
    assert rows == {"p1": (0.25, pytest.approx(0.8)), "p2": (0.75, pytest.approx(0.4))}


def test_without_a_gateways_report_the_dashboard_does_not_call_the_slo_met(plans):
    history = RecentTicks()
    list(plans(Known(None), history=history, slo={"latency": "2s"}))

    (service,) = history.overview()
    assert (service["rate"], service["standing"]["is"], service["has_fresh_data"]) == (None, "unknown", False)


def test_a_server_that_rejects_the_gateways_requests_is_ejected(plans):
    activity = {A: Activity(1, busy_seconds=0.002, rejected=1), B: Activity(1, 0, 1, 0.4, 0.4)}
    _, plan, *_ = plans(Known(Traffic()), activity)
    assert {row.endpoint: row.weight for row in plan.publish.endpoints} == {A: 0, B: 1}


def test_a_long_request_that_leaves_the_window_does_not_make_its_server_look_fast(plans):
    whole, last_part = (Activity(1 / 60, busy_seconds=seconds / 60, finished_seconds=40 / 60) for seconds in (40, 4))
    *_, plan = plans(Known(Traffic()), {A: whole, B: last_part})
    assert list(plan.breakdown.capacity.values()) == pytest.approx([1 / 40, 1 / 40])


@pytest.mark.parametrize(("target", "is_slow"), [(None, False), ("10s", True), ("30s", False)], ids=str)
def test_only_a_stated_target_is_violated_and_published(plans, target, is_slow):
    plan = next(plans(Known(Traffic()), {A: Activity(1, 0, 1, 20, 20)}, slo=target and {"latency": target}))
    assert (plan.level.slow is not None, plan.level.missing) == (is_slow, ())
    assert plan.publish.settings.response_seconds == (target and float(target[:-1]))


@pytest.mark.parametrize(
    ("traffic", "activity", "sleeps"),
    [
        pytest.param(Known(Traffic()), {}, True, id="idle"),
        pytest.param(Known(Traffic()), {A: Activity(0.02)}, False, id="a recent request"),
        pytest.param(Known(Traffic(running=1, endpoints={A: EndpointTraffic(1)})), {}, False, id="a task"),
        pytest.param(Known(Traffic(missing="silent")), {}, False, id="a silent gateway"),
        pytest.param(Known(None), {}, False, id="no gateway reports"),
        pytest.param(Unknown("refused"), {}, False, id="unreadable"),
    ],
)
def test_only_complete_reports_of_no_work_put_it_to_sleep(plans, traffic, activity, sleeps):
    assert any(plan.scale and not plan.scale.after for plan in plans(traffic, activity, scaling=SLEEPS)) == sleeps


@pytest.mark.parametrize(
    ("sections", "field"),
    [
        ({"routing": None}, "spec.signals"),
        ({"routing": {"balancer": "envoy"}}, "spec.routing.balancer"),
        ({"instances": {"selector": {"job": "draw"}}}, "spec.instances.selector"),
        ({"instances": SELECTOR | {"key": "instance"}}, "spec.instances.key"),
        ({"instances": SELECTOR | {"endpoint": "http://{instance}"}}, "spec.instances.endpoint"),
    ],
    ids=["no gateway", "no picker", "no Service", "not by pod", "a scraped address"],
)
def test_a_policy_that_only_prometheus_could_serve_is_rejected(load, sections, field):
    (fault,) = load(**sections).faults
    assert field in str(fault)


def test_dropping_or_regaining_the_arrivals_counter_is_no_burst(load):
    policy = load(signals={"preset": "fastapi"}, slo={"latency": "1s"}, scaling=SLEEPS).policies[0].policy
    hpa = Known(HpaView(HpaSpec("Deployment", "draw", 1, 8, ()), "draw", current_replicas=1, adopted=True))
    state = PolicyState()
    for tick in range(30):
        signals = {Signal.RATE: Fresh(2.0, 0.0)}
        if tick % 10 == 0:  # a controller's first tick knows no probes
            signals[Signal.ARRIVED] = Fresh(1e6 + 30 * tick, 0.0)
        instances = (Instance("p1", A, signals),)
        service = ServiceSnapshot(policy.key, 1e9 + 15 * tick, instances, hpa=hpa, scale=Known(ScaleView(1, 1)))
        _, state = decide(policy, service, state)
        assert arrival_rps(state.replicas.arrivals) == pytest.approx(2.0)


def test_the_gateway_checks_the_targets_but_its_rate_is_not_the_servers_own(load):
    loaded = load(slo={"latency": "60s", "errors": "1%"})
    assert loaded.warnings == ()
    assert not loaded.policies[0].policy.spec.measured_signals
