"""The GPU and prefix cache columns of a history, read from a real Prometheus."""

import math
from contextlib import closing

import pytest
from support.eventually import PATIENCE_SECONDS

from trimtab_common.policy.presets import load_preset, preset_names
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.settings import Settings
from trimtab_controller.model.metric_history import Column
from trimtab_controller.observe.history.range_queries import build_history_queries, read_history
from trimtab_controller.observe.prometheus.client import PrometheusServer

pytestmark = pytest.mark.integration

END = 1_790_000_040
MINUTES = 40
NVIDIA = "nvidia_com_gpu"


def declared(value, resource=NVIDIA, *, pods=("llm-0", "llm-1"), kind="requests", container="a", job="ksm"):
    """Return kube-state-metrics' series of one resource. `value` is a number, or a function of the minute."""
    labels = f'container="{container}",resource="{resource}",job="{job}"'
    return [(f"kube_pod_container_resource_{kind}", f'pod="{pod}",{labels}', value) for pod in pods]


def scraped(metric, value, *, pods=("llm-0", "llm-1"), job="llm"):
    return [(metric, f'pod="{pod}",service="llm",job="{job}"', value) for pod in pods]


def counter(metric, per_second, **options):
    return scraped(metric, lambda minute: 60 * per_second * minute, **options)


WORKERS = ("llm-0-1", "llm-0-2", "llm-1-1", "llm-1-2")
GPU_CASES = {
    "requests": (declared(2), 2),
    "only-limits": (declared(2, kind="limits"), 2),
    "requests-and-limits": (declared(2) + declared(2, kind="limits"), 2),
    "amd": (declared(4, "amd_com_gpu"), 4),
    "intel": (declared(1, "gpu_intel_com_i915"), 1),
    "gaudi": (declared(8, "habana_ai_gaudi"), 8),
    "ascend": (declared(8, "huawei_com_Ascend910B"), 8),
    "two-containers": (declared(2) + declared(1, container="b"), 3),
    "scraped-twice": (declared(2) + declared(2, job="other"), 2),
    "unequal-replicas": (declared(1, pods=["llm-0"]) + declared(4, pods=["llm-1"]), 2.5),
    "one-replica-unknown": (declared(4, pods=["llm-1"]), 4),
    "worker-pods": (declared(8) + declared(8, pods=WORKERS), 24),
    "leader-without-gpus": (declared(8, pods=WORKERS), 16),
    "workers-that-are-instances": (declared(8) + declared(8, pods=WORKERS) + scraped("up", 1, pods=WORKERS), 8),
    "other-services": (declared(1) + declared(8, pods=["other-0", "other-0-1", "llm-0-cache", "llm-10"]), 1),
    "mig": (declared(1, "nvidia_com_mig_3g_40gb"), 3 / 7),
    "mig-and-whole": (declared(2, "nvidia_com_mig_1g_10gb") + declared(1, container="b"), 9 / 7),
    "gpu-memory-is-no-device": (declared(1) + declared(3000, "nvidia_com_gpumem"), 1),
    "time-sliced": (declared(1, "nvidia_com_gpu_shared"), math.nan),
    "only-cpu": (declared(4, "cpu"), math.nan),
}
VLLM_CACHE = {"vllm:prefix_cache_queries_total": 100, "vllm:prefix_cache_hits_total": 30}
SGLANG_CACHE = {"sglang:prompt_tokens_total": 100, "sglang:cached_tokens_total": 30}
NAMESPACES = {name: series for name, (series, _) in GPU_CASES.items()} | {
    "resized": declared(lambda minute: 1 if minute < 30 else 8),
    "vllm": [series for name, rate in VLLM_CACHE.items() for series in counter(name, rate)],
    "sglang": [series for name, rate in SGLANG_CACHE.items() for series in counter(name, rate)],
    "vllm-twice": scraped("up", 1, job="other")
    + [
        series
        for name, rate in VLLM_CACHE.items()
        for job in ("llm", "other")
        for series in counter(name, rate, job=job)
    ],
}


@pytest.fixture(scope="module")
def read(backfilled_prometheus):
    lines = [
        f'{metric}{{namespace="{namespace}",{labels}}} {value(minute) if callable(value) else value} '
        f"{END - 60 * (MINUTES - minute)}"
        for namespace, series in NAMESPACES.items()
        for metric, labels, value in series + scraped("up", 1)
        for minute in range(MINUTES + 1)
    ]
    url = backfilled_prometheus("\n".join([*lines, "# EOF\n"]))

    def read_namespace(namespace, preset="vllm", **signals):
        spec = {
            "instances": {"selector": {"namespace": namespace, "service": "llm"}},
            "signals": {"preset": preset, **signals},
        }
        metadata = {"name": "llm", "namespace": namespace}
        policy = LoadPolicy.model_validate(
            {"apiVersion": "trimtab/v1", "kind": "LoadPolicy", "metadata": metadata, "spec": spec}
        )
        settings = Settings(prometheus_url=url, prometheus_timeout_seconds=PATIENCE_SECONDS)
        with closing(PrometheusServer(url, settings)) as server:
            queries = build_history_queries(server, policy, END - 60 * MINUTES, END)
            history = read_history(server, queries, END - 60 * 19, END)
        assert queries.problems == []
        return history

    return read_namespace


@pytest.mark.parametrize("case", GPU_CASES)
def test_every_minute_has_the_mean_gpus_per_replica(read, case):
    expected = [GPU_CASES[case][1]] * 20
    assert list(read(case).column(Column.GPUS)) == pytest.approx(expected, rel=1e-5, nan_ok=True)


def test_a_change_of_gpus_applies_from_its_minute(read):
    assert list(read("resized").column(Column.GPUS)) == [1] * 9 + [8] * 11


@pytest.mark.parametrize(("namespace", "preset"), [("vllm", "vllm"), ("sglang", "sglang"), ("vllm-twice", "vllm")])
def test_prefix_cache_tokens_are_summed_over_the_fleet(read, namespace, preset):
    history = read(namespace, preset)
    assert list(history.column(Column.CACHE_QUERIES)) == [200] * 20
    assert list(history.column(Column.CACHE_HITS)) == [60] * 20


def test_prefix_cache_is_unknown_if_the_server_has_no_counters(read):
    assert not read("requests").known(Column.CACHE_HITS)


@pytest.mark.parametrize("preset", preset_names())
def test_prefix_cache_is_queried_only_for_presets_that_have_a_hit_rate(read, preset):
    assert (Column.CACHE_HITS in read("vllm", preset).columns) == ("cacheHitRate" in load_preset(preset).queries)


def test_prefix_cache_is_not_queried_if_the_policy_turns_the_signal_off(read):
    assert Column.CACHE_HITS not in read("vllm", cacheHitRate=None).columns
