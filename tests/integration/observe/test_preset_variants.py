"""Presets on a real Prometheus: rewritten names, sleeping engines, disaggregated queues and pod-level series."""

from contextlib import closing

import pytest
from support.collector import trimmed_with_total, underscores, underscores_with_total, with_total
from support.eventually import PATIENCE_SECONDS
from support.model_servers import SERVERS
from support.remote_write import sample, write

from trimtab._clock import SYSTEM_CLOCK
from trimtab_common.deadline import Deadline
from trimtab_common.settings import Settings
from trimtab_common.signals import Signal
from trimtab_controller.commands.init.discovery import find_model_servers
from trimtab_controller.decide.decide import decide
from trimtab_controller.model.metric_history import Column
from trimtab_controller.model.snapshot import ServiceSnapshot
from trimtab_controller.model.state import PolicyState
from trimtab_controller.observe.diagnosis.missing_metrics import suggest_selector_fix
from trimtab_controller.observe.history import range_queries
from trimtab_controller.observe.kubernetes.view import KubeView
from trimtab_controller.observe.metrics_reader import MetricsReader
from trimtab_controller.observe.observer import build_instances
from trimtab_controller.observe.prometheus.client import PrometheusServer
from trimtab_controller.observe.unavailable import UnavailableServers

pytestmark = pytest.mark.integration

NOW = int(SYSTEM_CLOCK.time()) // 60 * 60
SERIES = {preset: series for (preset, _), (series, *_) in SERVERS.items()}
KEYS = {preset: key[0] if key else "pod" for (preset, _), (_, _, *key) in SERVERS.items()}
VLLM = [series for series in SERIES["vllm"] if series[0] != "vllm:engine_sleep_state"]
FASTAPI = SERVERS["fastapi", "recorded as fastapi"][0]


@pytest.fixture(scope="module")
def url(backfilled_prometheus):
    return backfilled_prometheus("", "--web.enable-remote-write-receiver")


def store(url, service, pod, series, rename=str, target_service=None, times=range(0, 901, 15)):
    """Write 15 minutes of (name, labels, first value, increase per second), in a namespace of the service's own."""
    target = {"namespace": service, "service": target_service or service, "pod": pod, "instance": f"{pod}:8000"}
    write(
        url,
        [
            (
                {**labels, **target, "__name__": rename(name)},
                [sample(first + rate * seconds, NOW - 900 + seconds) for seconds in times],
                [],
            )
            for name, labels, first, rate in [("up", {}, 1, 0), *series]
        ],
    )


@pytest.fixture
def observe(url, policy):
    def read(service, preset, **spec):
        made = policy(service, selector={"namespace": service, "service": service}, signals={"preset": preset}, **spec)
        settings = Settings(prometheus_url=url, prometheus_timeout_seconds=PATIENCE_SECONDS)
        with closing(MetricsReader(settings)) as reader:
            answer = reader.read([made], NOW, Deadline.after(PATIENCE_SECONDS))
        return made, answer, answer.policies[made.key]

    return read


def renamings(preset):
    """Return one function for each distinct set of names that a collector may give to a preset's metrics."""
    names = [name for name, *_ in SERIES[preset]]
    by_names = {}
    for rename in (str, underscores, with_total, underscores_with_total, trimmed_with_total):
        by_names.setdefault(tuple(map(rename, names)), rename)
    return list(by_names.values())[1:]


def read_everywhere(url, observe, service, preset):
    """Return what the controller reads of a service, and `replay`'s history of it."""
    key = KEYS[preset]
    made, answer, metrics = observe(service, preset, key=key, endpoint=f"http://{{{key}}}", slo={"latency": "5s"})
    assert answer.problems == []
    assert metrics.values[Signal.QUEUE if preset == "llama-cpp" else Signal.RATE]
    with closing(PrometheusServer(url, Settings(prometheus_timeout_seconds=PATIENCE_SECONDS))) as server:
        asked = range_queries.build_history_queries(server, made, NOW - 900, NOW)
        return metrics.values, range_queries.read_history(server, asked, NOW - 120, NOW).columns


@pytest.fixture(scope="module")
def discovered(url):
    """Store each preset's series under every set of names, and return the preset that `init` finds, by service."""
    for preset, series in SERIES.items():
        for rename in [str, *renamings(preset)] if renamings(preset) else []:
            store(url, f"{preset}-{rename.__name__}".replace("_", "-"), "p", series, rename)
    with closing(PrometheusServer(url, Settings(prometheus_timeout_seconds=PATIENCE_SECONDS))) as server:
        targets = find_model_servers(lambda query: server.instant_query(query, NOW, Deadline.after(PATIENCE_SECONDS)))
    return {target.labels["service"]: target.preset.name for target in targets}


@pytest.mark.parametrize(("preset", "rename"), [(preset, rename) for preset in SERIES for rename in renamings(preset)])
def test_the_controller_init_and_replay_read_rewritten_names_like_the_original_ones(
    url, observe, discovered, preset, rename
):
    services = f"{preset}-str", f"{preset}-{rename.__name__}".replace("_", "-")
    original, rewritten = (read_everywhere(url, observe, service, preset) for service in services)
    assert repr(rewritten) == repr(original)
    assert discovered.get(services[1]) == discovered.get(services[0])


@pytest.mark.parametrize(("preset", "rename"), [("vllm", underscores), ("tgi", with_total), ("torchserve", with_total)])
def test_a_service_with_both_spellings_is_read_whole(url, observe, preset, rename):
    store(url, f"mixed-{preset}", "old", SERIES[preset])
    store(url, f"mixed-{preset}", "new", SERIES[preset], rename)
    values = observe(f"mixed-{preset}", preset, slo={"latency": "5s"})[2].values
    for signal in (Signal.RATE, Signal.ERRORS, Signal.LATENCY):
        assert values[signal]["old"] == values[signal]["new"] > 0


@pytest.mark.parametrize("preset", ["envoy", "tgi", "triton", "torchserve"])
def test_errors_are_read_soon_after_a_server_moves_behind_a_collector(url, observe, preset):
    service, key = f"moved-{preset}", KEYS[preset]
    store(url, service, "p", SERIES[preset], times=range(0, 811, 15))
    store(url, service, "p", SERIES[preset], with_total, times=range(825, 901, 15))
    (errors,) = observe(service, preset, key=key, endpoint=f"http://{{{key}}}")[2].values[Signal.ERRORS].values()
    assert errors > 0.1


def test_a_wrong_selector_gets_a_suggestion_from_renamed_counters(url, policy):
    store(url, "suggested", "p", SERIES["triton"], with_total)
    made = policy(selector={"namespace": "suggested", "service": "typo"}, signals={"preset": "triton"})
    with closing(PrometheusServer(url, Settings(prometheus_timeout_seconds=PATIENCE_SECONDS))) as server:
        hint = suggest_selector_fix(
            made, lambda query: server.instant_query(query, NOW, Deadline.after(PATIENCE_SECONDS))
        )
    assert hint == 'there are some with service="suggested"'


def test_a_sleeping_vllm_has_no_weight_until_it_reports_being_awake(url, observe):
    for pod, awake in (("a", 0), ("b", 1)):
        store(url, "sleepy", pod, [*VLLM, ("vllm:engine_sleep_state", {"sleep_state": "awake"}, awake, 0)])
    store(url, "sleepy", "without-the-metric", VLLM)
    made, answer, metrics = observe("sleepy", "vllm", routing={})
    sleeping, memory, reported = UnavailableServers(), PolicyState(), metrics.values[Signal.AWAKE]
    for tick, (awake, is_routed) in enumerate([(reported, False), ({}, False), ({**reported, "a": 1.0}, True)]):
        metrics.values[Signal.AWAKE] = awake
        instances = build_instances(made, answer.signal_queries[made.key], metrics, KubeView(), NOW)
        instances = sleeping.mark_asleep(made.key, instances, metrics)
        service = ServiceSnapshot(policy=made.key, at=NOW + 15 * tick, instances=instances, instances_complete=True)
        plan, memory = decide(made, service, memory)
        routed = {row.instance for row in plan.publish.endpoints if row.weight > 0}
        assert routed == {"b", "without-the-metric"} | ({"a"} if is_routed else set())
        assert sum(instance.serving for instance in instances) == len(routed)


def test_sglang_counts_its_disaggregated_queues_once_per_rank(url, observe):
    sizes = {"running": 32, "queue": 1, "decode_prealloc_queue": 40, "decode_transfer_queue": 2}
    gauges = [
        (f"sglang:num_{name}_reqs", {"tp_rank": rank, "dp_rank": "0"}, size, 0)
        for name, size in sizes.items()
        for rank in "01"
    ]
    store(url, "decode", "p", [*gauges, ("sglang:e2e_request_latency_seconds_count", {}, 100, 0)])
    values = observe("decode", "sglang", scaling={"scaleTargetRef": {"name": "decode"}})[2].values
    assert [values[signal]["p"] for signal in (Signal.QUEUE, Signal.IN_FLIGHT, Signal.ARRIVED)] == [43, 75, 175]


POD_LEVEL = [
    ("container_cpu_usage_seconds_total", {"id": "/kubepods/burstable/pod12"}, 0, 0.8),
    ("container_memory_working_set_bytes", {"id": "/kubepods/burstable/pod12"}, 300, 0),
    ("kube_pod_container_info", {"container": "server"}, 1, 0),
    ("kube_pod_container_resource_limits", {"container": "server", "resource": "cpu"}, 2, 0),
    ("kube_pod_container_resource_limits", {"container": "server", "resource": "memory"}, 1000, 0),
    ("kube_pod_init_container_resource_limits", {"container": "download", "resource": "cpu"}, 8, 0),
    ("kube_pod_init_container_status_running", {"container": "download"}, 0, 0),
]


def test_cpu_and_memory_come_from_the_pod_cgroup_without_a_container_label(url, observe):
    store(url, "cgroup", "p", [*FASTAPI, *POD_LEVEL])
    made, answer, metrics = observe("cgroup", "fastapi", scaling={"scaleTargetRef": {"name": "cgroup"}})
    assert answer.problems == []
    assert [metrics.values[signal]["p"] for signal in (Signal.CPU, Signal.MEMORY)] == pytest.approx([0.4, 0.3])
    with closing(PrometheusServer(url, Settings(prometheus_timeout_seconds=PATIENCE_SECONDS))) as server:
        asked = range_queries.build_history_queries(server, made, NOW - 900, NOW, by_cpu=True)
        assert range_queries.read_history(server, asked, NOW - 60, NOW).columns[Column.CPU][-1] == pytest.approx(0.4)
    assert asked.problems == []


def test_a_pod_cgroup_with_an_unlimited_container_is_reported_and_not_read(url, observe):
    store(url, "unlimited", "p", [*FASTAPI, *POD_LEVEL, ("kube_pod_container_info", {"container": "proxy"}, 1, 0)])
    _, answer, metrics = observe("unlimited", "fastapi")
    (problem,) = answer.problems
    assert "cpu and memory missing" in problem
    assert "no `container` label" in problem
    assert not metrics.values[Signal.CPU]


SIDECAR_WITH_REQUESTS = [
    ("kube_pod_init_container_status_running", {"container": "proxy"}, 1, 0),
    ("kube_pod_init_container_resource_requests", {"container": "proxy", "resource": "cpu"}, 2, 0),
    ("kube_pod_init_container_resource_requests", {"container": "proxy", "resource": "memory"}, 100, 0),
    ("kube_pod_init_container_resource_limits", {"container": "proxy", "resource": "memory"}, 500, 0),
    ("kube_pod_init_container_resource_requests", {"container": "download", "resource": "memory"}, 9000, 0),
]
CONTAINER_LEVEL = [
    ("container_cpu_usage_seconds_total", {"container": "server"}, 0, 0.6),
    ("container_cpu_usage_seconds_total", {"container": "proxy"}, 0, 0.2),
    ("container_memory_working_set_bytes", {"container": "server"}, 250, 0),
    ("container_memory_working_set_bytes", {"container": "proxy"}, 50, 0),
]


@pytest.mark.parametrize(
    ("service", "usage", "expected"),
    [("sidecar", CONTAINER_LEVEL, [0.6 / 2, 250 / 1000]), ("sidecar-cgroup", [], [0.8 / 4, 300 / 1500])],
    ids=["containers", "pod cgroup"],
)
def test_a_sidecar_counts_only_where_the_kubelet_measures_whole_pods(url, observe, service, usage, expected):
    store(url, service, "p", [*FASTAPI, *POD_LEVEL, *SIDECAR_WITH_REQUESTS, *usage])
    values = observe(service, "fastapi")[2].values
    assert [values[signal]["p"] for signal in (Signal.CPU, Signal.MEMORY)] == pytest.approx(expected)


@pytest.mark.parametrize("key", ["pod", "instance"])
def test_cpu_and_memory_are_read_for_the_pods_of_every_revision_but_not_for_neighbours(url, observe, key):
    service = f"crowded-{key}"
    usage = [*POD_LEVEL, *CONTAINER_LEVEL]
    for pod in ("model-7d9f-x2kq", "model-55c8-m4tz"):
        store(url, service, pod, [*FASTAPI, *usage])
    store(url, service, "model-eval-0", usage, target_service="neighbour")
    instances = {"selector": {"namespace": service, "service": service}, "key": key}
    made, _, metrics = observe(service, "fastapi", instances=instances)
    for signal in (Signal.CPU, Signal.MEMORY):
        assert {name.removesuffix(":8000") for name in metrics.values[signal]} == {"model-7d9f-x2kq", "model-55c8-m4tz"}
    with closing(PrometheusServer(url, Settings(prometheus_timeout_seconds=PATIENCE_SECONDS))) as server:
        asked = range_queries.build_history_queries(server, made, NOW - 900, NOW)
        assert range_queries.read_history(server, asked, NOW - 60, NOW).columns[Column.CPU][-1] == pytest.approx(0.3)
    assert 'pod=~"(model-55c8-|model-7d9f-).*"' in asked.queries[Column.CPU]
