"""promtool parses every preset query and evaluates the main ones."""

import re
from pathlib import Path

import pytest
import yaml
from presets_world import filled, needs_promtool, promtool
from prometheus_client.parser import text_string_to_metric_families

from trimtab_common.policy.presets import load_preset, preset_names
from trimtab_common.policy.signals import PLACEHOLDERS, fill_placeholders, validate_query
from trimtab_common.signals import Signal

ROOT = Path(__file__).parents[4]
CAPTURED = Path(__file__).parent / "captured"


def queries():
    for name in preset_names():
        preset = load_preset(name)
        yield from ((name, signal.value, query) for signal, query in preset.queries.items())
        yield name, "age", preset.age


def sample(query, pod, value):
    service = "" if "$pods" in query else ',service="s"'
    return {"labels": f'{{namespace="models",pod="{pod}"{service}}}', "value": value}


def test_all_expected_presets_exist():
    assert set(preset_names()) == {
        "bentoml",
        "bentoml-legacy",
        "dcgm",
        "dynamo",
        "envoy",
        "fastapi",
        "fastdeploy",
        "istio",
        "knative",
        "knative-legacy",
        "kserve",
        "kubernetes",
        "litellm",
        "llama-cpp",
        "lmdeploy",
        "max",
        "mlserver",
        "nim",
        "opentelemetry",
        "opentelemetry-legacy",
        "openvino",
        "tensorflow-serving",
        "ray-serve",
        "ray-serve-llm",
        "sglang",
        "starlette-exporter",
        "tei",
        "tgi",
        "torchserve",
        "triton",
        "triton-trtllm",
        "trtllm-serve",
        "vllm",
    }


@pytest.mark.parametrize("name", preset_names())
def test_preset_definitions_are_complete_and_consistent(name):
    preset = load_preset(name)
    assert preset.summary
    assert preset.source
    assert preset.requires
    known = {
        "summary",
        "source",
        "requires",
        "notes",
        "unseen_wait",
        "async_page",
        "cannot_show",
        "may_push",
        "is_sidecar",
        "former_rate",
        "fragments",
        "age",
        "queries",
        "extends",
        "port",
        "metrics",
        "llm",
    }
    raw = yaml.safe_load((ROOT / "common/trimtab_common/policy/presets" / f"{name}.yaml").read_text())
    assert set(raw) <= known
    for base in preset.extends:
        left_out = {signal for signal, query in raw["queries"].items() if query is None}
        assert load_preset(base).queries.keys() - left_out == load_preset(base).queries.keys() & preset.queries.keys()
    for metric in preset.requires:
        used = "\n".join([*preset.queries.values(), preset.age])
        assert re.search(rf"(?<![\w:]){re.escape(metric)}(?![\w:])", used), f"{metric} is required but not used"


@pytest.mark.parametrize("query", [pytest.param(query, id=f"{name}-{signal}") for name, signal, query in queries()])
def test_queries_use_the_known_placeholders_safely(query):
    assert validate_query(query) == query
    assert "by ($by" in query
    assert "$selector" in query or "$pods" in query
    assert set(re.findall(r"\$([a-z]+)", query)) <= PLACEHOLDERS.keys()


@needs_promtool
def test_prometheus_parses_every_query(tmp_path):
    rules = [
        {"record": "x", "expr": filled(query), "labels": {"preset": name, "signal": signal}}
        for name, signal, query in queries()
    ]
    file = tmp_path / "rules.yaml"
    file.write_text(yaml.safe_dump({"groups": [{"name": "presets", "rules": rules}]}))
    done = promtool("check", "rules", str(file))
    assert done.returncode == 0, done.stderr
    assert f"{len(rules)} rules found" in done.stdout


def series(metric, pod, values, **labels):
    """A ServiceMonitor sets `endpoint` to the port, so Prometheus renames the server's label of that name."""
    base = {"namespace": "models", "service": "s", "pod": pod, "endpoint": "http", **labels}
    if "endpoint" in labels:
        base |= {"endpoint": "http", "exported_endpoint": labels["endpoint"]}
    inner = ",".join(f'{label}="{value}"' for label, value in base.items() if value)
    return {"series": f"{metric}{{{inner}}}", "values": values}


# Every 15 s; `0+30x40` is 2 per second for ten minutes, `7x40` stands still.
E2E = "vllm:e2e_request_latency_seconds"
FAST = "http_request_duration_seconds"
SGL = "sglang:e2e_request_latency_seconds"
REST = "rest_server_request_duration_seconds"
US = "nv_inference_request_duration_us"
CACHE_INFO = "vllm:cache_config_info"
KSM = {"service": "ksm"}
CADVISOR = {"service": "kubelet", "container": "app"}


def beside(pod, sidecar, limits=None, sidecar_bytes=20):
    """Build a server that uses 1 of 2 cores and 200 of 400 bytes, and an idle sidecar, via two kubelet Services."""
    yield series("up", pod, "1x40")
    containers = (("app", "kube_pod_container_resource_limits", 15, 200), (sidecar, limits, 1, sidecar_bytes))
    for container, metric, cpu_seconds, used_bytes in containers:
        for service in ("kubelet", "prometheus-operator-kubelet"):
            labels = {"service": service, "container": container}
            yield series("container_cpu_usage_seconds_total", pod, f"0+{cpu_seconds}x40", **labels)
            yield series("container_memory_working_set_bytes", pod, f"{used_bytes}x40", **labels)
        for resource, size in (("cpu", 2), ("memory", 400)) if metric else ():
            yield series(metric, pod, f"{size}x40", container=container, resource=resource, **KSM)


WORLD = {
    "vllm": [
        series("vllm:kv_cache_usage_perc", "parallel", "0.25x40", engine="0"),
        series("vllm:kv_cache_usage_perc", "parallel", "0.75x40", engine="1"),
        *(series(f"{E2E}_sum", pod, "0+15x40") for pod in ("busy", "failing")),
        *(series(f"{E2E}_count", pod, "0+30x40") for pod in ("busy", "failing")),
        series(f"{E2E}_bucket", "busy", "0+30x40", le="1"),
        series(f"{E2E}_bucket", "busy", "0+30x40", le="+Inf"),
        *(series("vllm:time_to_first_token_seconds_bucket", "busy", "0+30x40", le=le) for le in ("2", "+Inf")),
        *(series("vllm:inter_token_latency_seconds_bucket", "busy", "0+900x40", le=le) for le in ("0.2", "+Inf")),
        series(f"{E2E}_sum", "idle", "7x40"),
        series(f"{E2E}_count", "idle", "7x40"),
        series("http_requests_total", "busy", "0+30x40", handler="/v1/completions", status="2xx"),
        series("http_requests_total", "busy", "0+90x40", handler="/health", status="5xx"),
        series("http_requests_total", "failing", "0+15x40", handler="/v1/completions", status="2xx"),
        series("http_requests_total", "failing", "0+15x40", handler="/v1/completions", status="5xx"),
        series("http_requests_total", "idle", "7x40", handler="/v1/completions", status="2xx"),
        series("vllm:num_requests_running", "busy", "3x40", engine="0"),
        series("vllm:num_requests_running", "busy", "1x40", engine="1"),
        series("vllm:num_requests_waiting", "busy", "2x40", engine="0"),
        series("vllm:num_requests_running", "idle", "0x40"),
        series("vllm:num_requests_waiting", "idle", "0x40"),
        series(f"{E2E}_sum", "broken", "7x40"),
        series(f"{E2E}_count", "broken", "7x40"),
        series("http_requests_total", "broken", "0+15x40", handler="/v1/completions", status="5xx"),
        series("vllm:num_requests_running", "stuck", "12x40"),
        series("vllm:num_requests_waiting", "stuck", "3x40"),
        series(f"{E2E}_sum", "stuck", "7x40"),
        series(CACHE_INFO, "busy", "1x40", block_size="16", num_gpu_blocks="1000"),
        series(CACHE_INFO, "idle", "1x40", block_size="16", num_gpu_blocks="1000", kv_cache_size_tokens="None"),
        series(CACHE_INFO, "broken", "1x40", block_size="16", num_gpu_blocks="None"),
        *(series(CACHE_INFO, "parallel", "1x40", block_size="16", num_gpu_blocks="2000", engine=e) for e in "01"),
        *(
            series(
                CACHE_INFO,
                "hybrid",
                "1x40",
                block_size="784",
                num_gpu_blocks="99",
                kv_cache_size_tokens="9000",
                engine=e,
            )
            for e in "01"
        ),
        series("vllm:prefix_cache_hits_total", "busy", "0+300x40"),
        series("vllm:prefix_cache_queries_total", "busy", "0+400x40"),
        series("vllm:prefix_cache_hits_total", "idle", "7x40"),
        series("vllm:prefix_cache_queries_total", "idle", "9x40"),
    ],
    # Names and labels as the servers' sources have them.
    "sglang": [
        # Users stop every second answer; the scheduler's gauges carry ranks and priorities, the counters do not.
        series(f"{SGL}_sum", "stopped", "0+15x40", engine_type="unified"),
        series(f"{SGL}_count", "stopped", "0+30x40", engine_type="unified"),
        series("sglang:num_aborted_requests_total", "stopped", "0+15x40", engine_type="unified"),
        series(
            "sglang:http_responses_total",
            "stopped",
            "0+30x40",
            endpoint="/v1/chat/completions",
            method="POST",
            status_code="200",
        ),
        series(
            "sglang:http_responses_total", "stopped", "0+90x40", endpoint="/health", method="GET", status_code="503"
        ),
        series(
            "sglang:http_responses_total", "broken", "0+30x40", endpoint="/generate", method="POST", status_code="500"
        ),
        series(f"{SGL}_count", "broken", "0x40", engine_type="unified"),
        series(f"{SGL}_sum", "broken", "0x40", engine_type="unified"),
        *(
            series("sglang:num_queue_reqs", "stopped", f"{count}x40", tp_rank=tp, dp_rank=dp, priority=priority)
            for tp, dp in (("0", "0"), ("1", "0"), ("2", "1"))
            for priority, count in (("", 3), ("1", 2), ("2", 1))
        ),
        *(series("sglang:num_running_reqs", pod, "4x40", tp_rank="0", priority="") for pod in ("stopped", "broken")),
        series("sglang:num_queue_reqs", "broken", "1x40", tp_rank="0"),
        *(
            series("sglang:max_total_num_tokens", "stopped", "5000x40", tp_rank=tp, dp_rank=dp)
            for tp, dp in (("0", "0"), ("1", "0"), ("2", "1"))
        ),
        *(
            series("sglang:realtime_tokens_total", "stopped", f"0+{step}x40", tp_rank=tp, dp_rank=dp, mode=mode)
            for tp, dp in (("0", "0"), ("1", "0"), ("2", "1"))
            for mode, step in (("decode", 150), ("prefill_compute", 900))
        ),
        *(series("sglang:inter_token_latency_seconds_count", pod, "0+45x40") for pod in ("stopped", "old")),
        series("sglang:prompt_tokens_total", "stopped", "0+400x40"),
        *(series("sglang:cached_tokens_total", "stopped", "0+100x40", cache_source=s) for s in ("device", "host")),
    ],
    "tgi": [
        # Requests arrive at a new pod, and none has been answered yet.
        series("tgi_request_count", "new", "0+15x40"),
        series("tgi_batch_current_size", "new", "9x40"),
        series("tgi_queue_size", "new", "1x40"),
        series("tgi_request_duration_sum", "busy", "0+60x40"),
        series("tgi_request_duration_count", "busy", "0+30x40"),
        series("tgi_request_failure", "busy", "0+30x40", err="dropped"),
        series("tgi_request_failure", "busy", "0+30x40", err="validation"),
        series("tgi_request_duration_sum", "failing", "0+15x40"),
        series("tgi_request_duration_count", "failing", "0+15x40"),
        series("tgi_request_failure", "failing", "0+15x40", err="generation"),
        series("tgi_request_failure", "broken", "0+30x40", err="overloaded"),
    ],
    "trtllm-serve": [
        series("trtllm_e2e_request_latency_seconds_sum", "failing", "0+45x40"),
        series("trtllm_e2e_request_latency_seconds_count", "failing", "0+15x40"),
        series("trtllm_request_error_total", "failing", "0+15x40", http_code="500"),
        series("trtllm_request_error_total", "failing", "0+15x40", http_code="400"),
    ],
    "litellm": [
        series("litellm_llm_api_latency_metric_sum", "busy", "0+60x40"),
        series("litellm_deployment_total_requests_total", "busy", "0+30x40"),
        series("litellm_deployment_failure_responses_total", "busy", "0+15x40", exception_status="400"),
        series("litellm_deployment_failure_responses_total", "busy", "0+3x40", exception_status="503"),
        series("litellm_deployment_failure_responses_total", "busy", "0+3x40", exception_status="401"),
    ],
    # Answers of 40 s, and of 5 s; the histogram ends at 10 s.
    "mlserver": [
        series(f"{REST}_sum", "slow", "0+600x40"),
        series(f"{REST}_sum", "quick", "0+75x40"),
        *(series(f"{REST}_count", pod, "0+15x40") for pod in ("slow", "quick")),
        series(f"{REST}_bucket", "slow", "0x40", le="10"),
        series(f"{REST}_bucket", "quick", "0+15x40", le="10"),
        *(series(f"{REST}_bucket", pod, "0+15x40", le="+Inf") for pod in ("slow", "quick")),
    ],
    # Only requests that succeed are in the request counter.
    "ray-serve": [
        series("ray_serve_deployment_processing_latency_ms_count", "failing", "0+30x40"),
        series("ray_serve_deployment_request_counter_total", "failing", "0+15x40"),
        series("ray_serve_deployment_error_counter_total", "failing", "0+15x40"),
    ],
    "triton": [
        series("nv_inference_request_failure", "busy", "0+30x40", reason="CANCELED"),
        series("nv_inference_request_success", "busy", "0+30x40"),
        series(US, "busy", "0+15000000x40"),
        series("nv_inference_request_success", "failing", "0+15x40"),
        series("nv_inference_request_failure", "failing", "0+15x40"),
        series(US, "failing", "0+15000000x40"),
        series("nv_inference_request_success", "idle", "7x40"),
        series("nv_inference_request_failure", "idle", "0x40"),
        series(US, "idle", "7x40"),
        series("nv_inference_request_failure", "broken", "0+30x40"),
        series("nv_inference_pending_request_count", "busy", "4x40"),
        series("nv_gpu_utilization", "busy", "0.5x40", gpu_uuid="a"),
        series("nv_gpu_utilization", "busy", "1x40", gpu_uuid="b"),
        series("nv_inference_request_summary_us", "busy", "250000x40", quantile="0.95"),
        series("nv_inference_request_summary_us", "busy", "900000x40", quantile="0.99"),
    ],
    "fastapi": [
        *(series(f"{FAST}_sum", pod, "0+15x40", handler="/predict") for pod in ("busy", "failing")),
        *(series(f"{FAST}_count", pod, "0+30x40", handler="/predict") for pod in ("busy", "failing")),
        series(f"{FAST}_sum", "busy", "0+900x40", handler="/health"),
        series(f"{FAST}_count", "busy", "0+900x40", handler="/health"),
        series(f"{FAST}_sum", "idle", "7x40", handler="/predict"),
        series(f"{FAST}_count", "idle", "7x40", handler="/predict"),
        series("http_requests_total", "busy", "0+30x40", handler="/predict", status="2xx"),
        series("http_requests_total", "failing", "0+15x40", handler="/predict", status="2xx"),
        series("http_requests_total", "failing", "0+15x40", handler="/predict", status="5xx"),
        series("http_requests_total", "idle", "7x40", handler="/predict", status="2xx"),
        series("http_requests_inprogress", "busy", "6x40", handler="/predict", method="POST"),
    ],
    "kubernetes": [
        *(series("up", pod, "1x40", job="a") for pod in ("busy", "asking", "unbound")),
        series("up", "busy", "1x40", job="b"),
        series("up", "other", "1x40", service="t"),
        *(
            series("container_cpu_usage_seconds_total", pod, "0+15x40", **CADVISOR)
            for pod in ("busy", "asking", "unbound", "other")
        ),
        series("container_cpu_usage_seconds_total", "busy", "0+900x40", service="kubelet"),
        series(
            "container_cpu_usage_seconds_total",
            "busy",
            "0+900x40",
            service="kubelet",
            container="app",
            namespace="elsewhere",
        ),
        *(
            series("container_memory_working_set_bytes", pod, "300x40", **CADVISOR)
            for pod in ("busy", "asking", "other")
        ),
        *(
            series(
                "kube_pod_container_resource_limits", "busy", "2x40", container="app", resource="cpu", instance=i, **KSM
            )
            for i in ("ksm-0", "ksm-1")
        ),
        series("kube_pod_container_resource_requests", "busy", "1x40", container="app", resource="cpu", **KSM),
        series("kube_pod_container_resource_requests", "asking", "4x40", container="app", resource="cpu", **KSM),
        series("kube_pod_container_resource_limits", "busy", "400x40", container="app", resource="memory", **KSM),
        series("kube_pod_container_resource_limits", "asking", "600x40", container="app", resource="memory", **KSM),
        series("kube_pod_container_resource_limits", "other", "600x40", container="app", resource="memory", **KSM),
        *beside("sidecar", "istio-proxy", "kube_pod_container_resource_limits", sidecar_bytes=390),
        *beside("native", "proxy", "kube_pod_init_container_resource_limits", sidecar_bytes=390),
        series("kube_pod_init_container_info", "native", "1x40", container="proxy", **KSM),
        *beside("logger", "logger", "kube_pod_container_resource_limits"),
        # A finished init container, and a pod whose utilisation is unknown because its main consumer has no limit.
        series(
            "kube_pod_init_container_resource_limits", "logger", "9x40", container="download", resource="cpu", **KSM
        ),
        *beside("unlimited", "proxy", "kube_pod_container_resource_requests"),
        series("container_cpu_usage_seconds_total", "unlimited", "0+60x40", service="kubelet", container="model"),
        series("container_memory_working_set_bytes", "unlimited", "900x40", service="kubelet", container="model"),
    ],
    "dcgm": [
        *(series("up", pod, "1x40") for pod in ("exported", "plain", "old")),
        series(
            "DCGM_FI_PROF_GR_ENGINE_ACTIVE",
            "dcgm-x",
            "0.5x40",
            service="dcgm",
            namespace="gpu",
            exported_namespace="models",
            exported_pod="exported",
        ),
        series("DCGM_FI_PROF_GR_ENGINE_ACTIVE", "plain", "0.25x40", service="dcgm"),
        series("DCGM_FI_DEV_GPU_UTIL", "plain", "99x40", service="dcgm"),
        series(
            "DCGM_FI_DEV_GPU_UTIL",
            "dcgm-x",
            "75x40",
            service="dcgm",
            namespace="gpu",
            exported_namespace="models",
            exported_pod="old",
        ),
    ],
}

EXPECTED = [
    ("vllm", Signal.LATENCY, {"busy": 0.5, "failing": 0.5}),
    ("vllm", Signal.LATENCY_QUANTILE, {"busy": 0.95}),
    ("vllm", Signal.TTFT, {"busy": 1.9}),
    ("vllm", Signal.ITL, {"busy": 0.19}),
    ("vllm", Signal.RATE, {"busy": 2, "failing": 3, "idle": 0, "broken": 1}),
    ("vllm", Signal.ERRORS, {"busy": 0, "failing": 0.5, "broken": 1}),
    ("vllm", Signal.IN_FLIGHT, {"busy": 1, "failing": 1, "idle": 0, "stuck": 15}),
    ("vllm", Signal.QUEUE, {"busy": 2, "idle": 0, "stuck": 3}),
    ("vllm", Signal.CACHE_TOKENS, {"busy": 16000, "idle": 16000, "parallel": 32000, "hybrid": 18000}),
    ("vllm", Signal.CACHE_USAGE, {"parallel": 0.5}),
    ("vllm", Signal.CACHE_HIT_RATE, {"busy": 0.75}),
    ("sglang", Signal.CACHE_TOKENS, {"stopped": 10000}),
    ("sglang", Signal.CACHE_HIT_RATE, {"stopped": 0.5}),
    ("sglang", Signal.TOKENS, {"stopped": 20, "old": 3}),
    ("sglang", Signal.RATE, {"stopped": 2, "broken": 2}),
    ("sglang", Signal.ERRORS, {"stopped": 0, "broken": 1}),
    ("sglang", Signal.IN_FLIGHT, {"stopped": 1, "broken": 5}),
    ("sglang", Signal.QUEUE, {"stopped": 6, "broken": 1}),
    ("tgi", Signal.RATE, {"busy": 2, "failing": 2, "broken": 2}),
    ("tgi", Signal.ERRORS, {"busy": 0, "failing": 0.5, "broken": 1}),
    ("tgi", Signal.IN_FLIGHT, {"new": 10, "busy": 4, "failing": 1}),
    ("trtllm-serve", Signal.RATE, {"failing": 2}),
    ("trtllm-serve", Signal.ERRORS, {"failing": 0.5}),
    ("trtllm-serve", Signal.IN_FLIGHT, {"failing": 3}),
    ("litellm", Signal.IN_FLIGHT, {"busy": 4}),
    ("litellm", Signal.ERRORS, {"busy": 0.2}),
    ("mlserver", Signal.LATENCY_QUANTILE, {"slow": 40, "quick": 9.5}),
    ("ray-serve", Signal.RATE, {"failing": 2}),
    ("ray-serve", Signal.ERRORS, {"failing": 0.5}),
    ("triton", Signal.LATENCY, {"busy": 0.5, "failing": 1}),
    ("triton", Signal.LATENCY_QUANTILE, {"busy": 0.25}),
    ("triton", Signal.RATE, {"busy": 2, "failing": 2, "idle": 0, "broken": 2}),
    ("triton", Signal.ERRORS, {"busy": 0, "failing": 0.5, "broken": 1}),
    ("triton", Signal.UTILISATION, {"busy": 0.75}),
    ("triton", Signal.IN_FLIGHT, {"busy": 1, "failing": 1, "idle": 0}),
    ("triton", Signal.QUEUE, {"busy": 4}),
    ("fastapi", Signal.LATENCY, {"busy": 0.5, "failing": 0.5}),
    ("fastapi", Signal.RATE, {"busy": 2, "failing": 2, "idle": 0}),
    ("fastapi", Signal.ERRORS, {"busy": 0, "failing": 0.5}),
    ("fastapi", Signal.IN_FLIGHT, {"busy": 1, "failing": 1, "idle": 0}),
    ("kubernetes", Signal.CPU, {"busy": 0.5, "asking": 0.25, "sidecar": 0.5, "native": 0.5, "logger": 0.5}),
    (
        "kubernetes",
        Signal.MEMORY,
        {"busy": 0.75, "asking": 0.5, "other": 0.5, "sidecar": 0.5, "native": 0.5, "logger": 0.5},
    ),
    ("dcgm", Signal.UTILISATION, {"exported": 0.5, "plain": 0.25, "old": 0.75}),
]


def unit(name, world, check):
    return {"name": name, "interval": "15s", "input_series": world, "promql_expr_test": [check]}


@needs_promtool
def test_preset_queries_give_the_expected_values_in_promtool(tmp_path):
    """An instance that never failed reads 0 errors; an idle one has no latency (NaN, which `>= 0` drops), not zero."""
    tests = []
    for name, signal, expected in EXPECTED:
        query = load_preset(name).queries[signal]
        samples = [sample(query, pod, value) for pod, value in expected.items()]
        check = {"expr": f"round(({filled(query)}) >= 0, 0.001)", "eval_time": "5m", "exp_samples": samples}
        tests.append(unit(f"{name} {signal.value}", WORLD[name], check))
    for name, pod in [
        ("vllm", "busy"),
        ("triton", "busy"),
        ("fastapi", "busy"),
        ("kubernetes", "busy"),
        ("dcgm", "plain"),
    ]:
        age = load_preset(name).age
        only = f'({filled(age)}) and on (pod) label_replace(vector(1), "pod", "{pod}", "", "")'
        tests.append(
            unit(f"{name} age", WORLD[name], {"expr": only, "eval_time": "5m", "exp_samples": [sample(age, pod, 300)]})
        )
    file = tmp_path / "tests.yaml"
    file.write_text(yaml.safe_dump({"rule_files": [], "evaluation_interval": "15s", "tests": tests}))
    done = promtool("test", "rules", str(file))
    assert done.returncode == 0, done.stdout + done.stderr


def printed(name):
    """What a real server printed, as series that grow by that much between two scrapes."""
    text = (CAPTURED / f"{name}.txt").read_text().replace(" counter\n", " untyped\n")  # else each would end in _total
    for family in text_string_to_metric_families(text):
        for found in family.samples:
            step = f"{found.value}x40" if family.type == "gauge" else f"0+{found.value}x40"
            yield series(found.name, "p", step, **found.labels)


MEASURED = {
    "bentoml": {Signal.LATENCY: (0.01, 0.06), Signal.IN_FLIGHT: (0.001, 0.015)},
    # Without `summary_latencies` there is no quantile.
    "triton": {Signal.LATENCY: (0.01, 0.044), Signal.IN_FLIGHT: (0.001, 0.009), Signal.LATENCY_QUANTILE: (1, None)},
    # A request that it refuses is no failure.
    "vllm": {
        Signal.RATE: (0.001, 0.2),
        Signal.ERRORS: (0.001, 0),
        Signal.LATENCY: (0.01, 0.39),
        Signal.IN_FLIGHT: (0.01, 0.08),
        Signal.QUEUE: (1, 0),
    },
}
"""Where they took other times than a tenth of a second each: as the client measured."""


@needs_promtool
@pytest.mark.parametrize("name", sorted(file.stem for file in CAPTURED.iterdir()))
def test_preset_queries_give_the_expected_values_on_recorded_metrics(tmp_path, name):
    """Three answers and a failure every 15 s; health checks are no requests."""
    queries = load_preset(name).queries
    expected = {
        Signal.RATE: (0.001, 4 / 15),
        Signal.ERRORS: (0.001, 0.25),
        Signal.LATENCY: (0.05, 0.1),
        Signal.LATENCY_QUANTILE: (1, 0),
        Signal.IN_FLIGHT: (0.01, 0.03),
    } | MEASURED.get(name, {})
    checks = [
        {
            "expr": f"round({filled(queries[signal])}, {to})",
            "eval_time": "5m",
            "exp_samples": [] if value is None else [sample(queries[signal], "p", round(round(value / to) * to, 6))],
        }
        for signal, (to, value) in expected.items()
    ]
    test = {"interval": "15s", "input_series": list(printed(name)), "promql_expr_test": checks}
    file = tmp_path / "tests.yaml"
    file.write_text(yaml.safe_dump({"rule_files": [], "evaluation_interval": "15s", "tests": [test]}))
    done = promtool("test", "rules", str(file))
    assert done.returncode == 0, done.stdout + done.stderr


def test_a_value_that_looks_like_a_placeholder_is_left_alone():
    assert fill_placeholders("x{$selector}[$window]", selector='a="$window"', window="60s") == 'x{a="$window"}[60s]'


@pytest.mark.parametrize(
    "query", ['x{a=~"b$"}', "x{a=~'b$'}", 'label_replace(x, "a", "$1", "b", "(.+)")', "x{$selector,a=~`b$`}"]
)
def test_a_dollar_inside_a_string_is_no_placeholder(query):
    assert validate_query(query) == query


def test_an_unknown_preset_is_a_key_error():
    with pytest.raises(KeyError):
        load_preset("../fastapi")
