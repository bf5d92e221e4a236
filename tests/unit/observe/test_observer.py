"""The observer reads Prometheus, Kubernetes and Redis, and isolates their failures."""

import threading

import pytest
import redis

from trimtab_common.deadline import BackgroundCall, Deadline
from trimtab_common.errors import TimedOut, Unreachable
from trimtab_common.settings import Settings
from trimtab_common.signals import Signal
from trimtab_common.traffic_report import Activity
from trimtab_controller.model.sample import Absent, Fresh
from trimtab_controller.model.snapshot import Instance, Known, NotAsked, Unknown
from trimtab_controller.observe.metrics_reader import MetricsReader, MetricsResult
from trimtab_controller.observe.observer import Observer
from trimtab_controller.observe.prometheus.promql import signal_queries_for
from trimtab_controller.observe.prometheus.series_matching import PolicyMetrics
from trimtab_controller.observe.redis import RedisView

AT = 1_790_000_000.0
NOWHERE = Settings(prometheus_url="http://127.0.0.1:1")
SCALING = {"scaleTargetRef": {"kind": "Deployment", "name": "svc"}}


class FakePipeline:
    def __init__(self, store):
        self.store, self.commands = store, 0

    def __getattr__(self, name):
        return self._queue

    def _queue(self, *_, **_options):
        self.commands += 1

    def execute(self, *, raise_on_error):
        assert raise_on_error is False
        if self.store.error:
            raise self.store.error
        self.store.release.wait()
        return ["", "", "", [None, None, None]] * (self.commands // 4)


class FakeRedis:
    """An empty Redis that may fail or, until released, hang."""

    def __init__(self, error=None):
        self.error, self.calls, self.release = error, 0, threading.Event()
        self.release.set()

    def pipeline(self, *, transaction):
        assert transaction is False
        self.calls += 1
        return FakePipeline(self)


class FakeKube:
    def __init__(self, error=None):
        self.error, self.calls, self.release = error, 0, threading.Event()
        self.release.set()

    def get(self, path, *, query=None, deadline):  # noqa: ARG002 - the protocol's
        self.calls += 1
        self.release.wait()
        if self.error:
            raise self.error
        if path.endswith("/scale"):
            return {"spec": {"replicas": 1}, "status": {"replicas": 1, "selector": "app=svc"}}
        if path.endswith("/pods"):
            return {"items": [{"metadata": {"name": "a", "uid": "u"}, "status": {"podIP": "10.0.0.1"}}]}
        return {"items": []}


def observer(clock, kube=None, store=None):
    return Observer(NOWHERE, kube=kube, redis=store or FakeRedis(), clock=clock)


def test_no_policies_cause_no_calls(clock):
    kube = FakeKube()
    assert observer(clock, kube).observe([], AT, Deadline.after(5, clock)).services == {}
    assert kube.calls == 0


def test_each_system_fails_independently_with_a_one_line_problem(policy, clock):
    kube = FakeKube(Unreachable("Kubernetes", "connection refused"))
    store = FakeRedis(redis.ConnectionError("Error 111\nconnecting"))
    snapshot = observer(clock, kube, store).observe(
        [policy("a", scaling=SCALING), policy("b", scaling=SCALING, concurrency={})], AT, Deadline.after(5, clock)
    )
    assert snapshot.problems == (
        "Prometheus: http://127.0.0.1:1: connection refused",
        "Kubernetes: connection refused",
        "Redis: Error 111 connecting",
    )
    for service in snapshot.services.values():
        assert service.metrics_problem == "http://127.0.0.1:1: connection refused"
        assert isinstance(service.hpa, Unknown)
        assert isinstance(service.published, Unknown)
        assert not service.instances_complete
    assert snapshot.services["models/a"].queue == NotAsked()


def test_a_memory_query_in_bytes_is_a_problem_but_no_gap_in_the_data(policy, clock, monkeypatch):
    made = policy(scaling=SCALING, signals={"preset": "fastapi", "memory": {"query": "sum by ($by) (m{$selector})"}})
    metrics = PolicyMetrics(values={Signal.MEMORY: {"a": 57e6}}, age_unknown=True)
    answer = MetricsResult({made.key: metrics}, {made.key: signal_queries_for(made, None)})
    monkeypatch.setattr(MetricsReader, "read", lambda *_: answer)
    snapshot = observer(clock, FakeKube()).observe([made], AT, Deadline.after(5, clock))
    (problem,) = snapshot.problems
    assert "signals.memory returns values above 100, which are ignored" in problem
    service = snapshot.services[made.key]
    assert service.metrics_problem is None
    assert Signal.MEMORY not in service.instances[0].signals


def test_a_servers_own_rate_gains_the_requests_that_shared_a_call(policy, clock, monkeypatch):
    made = policy()
    server = Instance("a", "http://a:8000", {Signal.RATE: Fresh(10.0, 0.0)})
    stored = RedisView(Known(None), activity={server.endpoint: Activity(riders=30.0)})
    monkeypatch.setattr("trimtab_controller.observe.observer.build_instances", lambda *_, **__: (server,))
    monkeypatch.setattr("trimtab_controller.observe.observer.read_redis", lambda *_, **__: ({made.key: stored}, []))
    service = observer(clock, FakeKube()).observe([made], AT, Deadline.after(5, clock)).services[made.key]
    assert service.instances[0].fresh_value(Signal.RATE) == 40.0


def test_prometheus_down_keeps_the_pods(policy, clock):
    snapshot = observer(clock, FakeKube()).observe([policy(scaling=SCALING)], AT, Deadline.after(5, clock))
    service = snapshot.services["models/svc"]
    (instance,) = service.instances
    assert (instance.name, instance.ready, instance.uid) == ("a", False, "u")
    assert instance.signal(Signal.RATE) == Absent("http://127.0.0.1:1: connection refused")
    assert (service.hpa, service.published, service.instances_complete) == (Known(None), Known(None), True)


@pytest.mark.parametrize("who", ["kube", "redis"])
def test_hanging_reader_is_abandoned_once_and_recovers(policy, who, clock):
    kube, store = FakeKube(), FakeRedis()
    stuck = kube if who == "kube" else store
    watching = observer(clock, kube, store)
    stuck.release = clock.event()
    made = policy(scaling=SCALING)

    def reading():
        service = watching.observe([made], AT, Deadline.after(5, clock)).services[made.key]
        return service.scale if who == "kube" else service.published

    try:
        assert "no answer within the tick" in reading().reason
        assert (stuck.calls, clock.elapsed) == (1, 5)
        assert "still waiting for the last call" in reading().reason
        assert (stuck.calls, clock.elapsed) == (1, 5)
    finally:
        stuck.release.set()
    clock.settle()
    assert isinstance(reading(), Known)


def test_instances_come_from_series_without_kubernetes(policy, clock):
    snapshot = observer(clock).observe([policy(scaling=SCALING)], AT, Deadline.after(5, clock))
    service = snapshot.services["models/svc"]
    assert "switched off" in service.hpa.reason
    assert "switched off" in service.scale.reason


def test_policies_without_need_of_kubernetes_cause_no_calls(policy, clock):
    kube = FakeKube()
    snapshot = observer(clock, kube).observe([policy()], AT, Deadline.after(5, clock))
    assert kube.calls == 0
    assert snapshot.services["models/svc"].hpa == NotAsked()


def test_a_bug_in_a_reader_is_missing_data_and_the_others_are_read(policy, clock):
    service = observer(clock, FakeKube(ZeroDivisionError())).observe(
        [policy(scaling=SCALING)], AT, Deadline.after(5, clock)
    )
    assert "ZeroDivisionError" in service.services["models/svc"].hpa.reason
    assert service.services["models/svc"].published == Known(None)


def test_a_call_that_was_never_started_has_no_result(clock):
    with pytest.raises(TimedOut):
        BackgroundCall("x", clock).result(Deadline.after(1, clock))
