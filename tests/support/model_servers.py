"""The metrics that each model server exports under a steady load, in current and older releases.

Series are written by hand only for versions and options that `lab/recordings/` has not recorded, and for the token and
cache signals of vLLM and SGLang, which a recording's clients do not measure. Each such server completes four requests
per second with a latency of 0.5 s, and fails one more per second. A server whose latency histogram includes failures
completes three and fails one.
"""

from support.recorded_servers import steady_series

from lab.recordings.load import State
from lab.recordings.recording import recording_path
from lab.recordings.servers import find_servers
from trimtab_common.signals import Signal

ANSWERS, FAILURES, SECONDS = 4.0, 1.0, 0.5
FIRST, BETWEEN = 0.08, 0.02
"""Seconds to the first token, and between two."""
TOLD = {
    Signal.LATENCY: 0.5,
    Signal.LATENCY_QUANTILE: 0.4875,
    Signal.TTFT: 0.078,
    Signal.ITL: 0.0195,
    Signal.CPU: 0.4,
    Signal.MEMORY: 0.5,
    Signal.UTILISATION: 0.6,
    Signal.IN_FLIGHT: 2.0,
    Signal.QUEUE: 1.0,
    Signal.ARRIVED: 3300.0,
    Signal.TOKENS: 200.0,
    Signal.ITL_MEAN: 0.02,
    Signal.AWAKE: 1.0,
}
"""Expected preset values. A quantile lies at 95 % of the only non-empty bucket, which spans half to all of the time."""
BESIDE = {Signal.RATE: 5.0, Signal.ERRORS: 0.2}
"""Failures are counted beside the timed answers."""
INSIDE = {Signal.RATE: 4.0, Signal.ERRORS: 0.25}
"""Failures are among the timed answers."""
UNCOUNTED = {Signal.RATE: 4.0, Signal.ERRORS: None}


def gauge(metric, value, **labels):
    """A series as (name, labels, value at first, rise per second)."""
    return [(metric, labels, value, 0.0)]


def counter(metric, per_second=ANSWERS, **labels):
    return [(metric, labels, 0.0, per_second)]


def histogram(metric, per_second=ANSWERS, each=SECONDS, **labels):
    """All observations lie in the bucket that ends at `each`."""
    buckets = [(f"{each / 2:g}", 0.0), (f"{each:g}", per_second), ("+Inf", per_second)]
    return [
        *((f"{metric}_bucket", {**labels, "le": bound}, 0.0, rate) for bound, rate in buckets),
        (f"{metric}_sum", labels, 0.0, per_second * each),
        (f"{metric}_count", labels, 0.0, per_second),
    ]


def by_status(metric, label, good, bad, each=SECONDS, **labels):
    """A histogram that tells failures by a label."""
    return [
        *histogram(metric, 3.0, each, **{**labels, label: good}),
        *histogram(metric, 1.0, each, **{**labels, label: bad}),
    ]


def counted(metric, label, good, bad, **labels):
    """A counter that does."""
    return [*counter(metric, 3.0, **{**labels, label: good}), *counter(metric, 1.0, **{**labels, label: bad})]


def llm(prefix, between="inter_token_latency_seconds", **labels):
    """The histograms that vLLM gave to all servers of LLMs."""
    return [
        *histogram(f"{prefix}e2e_request_latency_seconds", **labels),
        *histogram(f"{prefix}time_to_first_token_seconds", each=FIRST, **labels),
        *histogram(f"{prefix}{between}", 200.0, BETWEEN, **labels),
    ]


def waiting(prefix, running="num_requests_running", queued="num_requests_waiting", **labels):
    return [*gauge(f"{prefix}{running}", 3, **labels), *gauge(f"{prefix}{queued}", 1, **labels)]


def front_end(**labels):
    """vLLM's HTTP front end, with the probes that are no requests."""
    return [
        *counter("http_requests_total", handler="/v1/chat/completions", method="POST", status="2xx", **labels),
        *counter(
            "http_requests_total", FAILURES, handler="/v1/chat/completions", method="POST", status="5xx", **labels
        ),
        *counter("http_requests_total", 9.0, handler="/v1/models", method="GET", status="2xx", **labels),
    ]


def triton(model="resnet", **failed):
    of = {"model": model, "version": "1"}
    return [
        *counter("nv_inference_request_success", **of),
        *counter("nv_inference_request_failure", FAILURES, **of, **failed),
        *counter("nv_inference_request_duration_us", ANSWERS * SECONDS * 1e6, **of),
    ]


def trt_llm():
    requests = {"model": "tensorrt_llm", "version": "1"}
    return [
        *triton("tensorrt_llm", reason="BACKEND"),
        *gauge("nv_trt_llm_request_metrics", 1, request_type="waiting", **requests),
        *gauge("nv_trt_llm_request_metrics", 2, request_type="scheduled", **requests),
    ]


MODEL = {"model_name": "m"}
VLLM_CACHE = [
    *gauge("vllm:cache_config_info", 1, block_size="16", num_gpu_blocks="1000", engine="0"),
    *counter("vllm:prompt_tokens_total", 400.0, engine="0", **MODEL),
    *counter("vllm:prefix_cache_queries_total", 400.0, engine="0", **MODEL),
    *counter("vllm:prefix_cache_hits_total", 300.0, engine="0", **MODEL),
]
SGLANG_CACHE = [
    *gauge("sglang:max_total_num_tokens", 16000, tp_rank="0", dp_rank="0", **MODEL),
    *counter("sglang:prompt_tokens_total", 400.0, **MODEL),
    *counter("sglang:cached_tokens_total", 300.0, cache_source="device", **MODEL),
]
CACHE = {Signal.CACHE_TOKENS: 16000.0, Signal.CACHE_HIT_RATE: 0.75, Signal.PREFILL_TOKENS: 100.0}
"""Expected values for the servers that export those two lists."""
RAY = {"deployment": "llm", "application": "default", "SessionName": "s"}
LITE = {"litellm_model_name": "m", "api_base": "http://a", "api_provider": "openai"}
ISTIO = {"reporter": "destination", "source_workload": "web", "destination_workload": "m", "request_protocol": "http"}
OVMS = {"name": "resnet", "version": "1"}
HAND_WRITTEN = {
    # preset and release: its series, what it says besides or unlike TOLD, and the label that names an instance.
    ("dcgm", "no profiling"): (gauge("DCGM_FI_DEV_GPU_UTIL", 60, gpu="0"), {}),
    ("dcgm", "MIG"): (
        [s for gpu in "01" for s in gauge("DCGM_FI_PROF_GR_ENGINE_ACTIVE", 0.6, gpu="0", GPU_I_ID=gpu)],
        {},
    ),
    ("dynamo", "an engine that refuses requests"): (
        [
            *histogram(
                "dynamo_component_request_duration_seconds", dynamo_endpoint="generate", dynamo_component="backend"
            ),
            *counter("dynamo_component_errors_total", FAILURES, dynamo_endpoint="generate", error_type="generate"),
        ],
        {Signal.RATE: 4.0, Signal.ERRORS: 0.25},
    ),
    ("fastapi", "no methods"): (
        [
            *histogram("http_request_duration_seconds", handler="/predict"),
            *histogram("http_request_duration_highr_seconds"),
            *counted("http_requests_total", "status", "2xx", "5xx", handler="/predict", method="POST"),
        ],
        INSIDE,
    ),
    ("fastdeploy", "newest"): (
        [*llm("fastdeploy:", "time_per_output_token_seconds"), *waiting("fastdeploy:")],
        UNCOUNTED,
    ),
    ("istio", "newest"): (
        [
            *by_status("istio_request_duration_milliseconds", "response_code", "200", "503", SECONDS * 1e3, **ISTIO),
            *counted("istio_requests_total", "response_code", "200", "503", **ISTIO),
        ],
        INSIDE,
    ),
    ("knative", "newest"): (
        by_status("kn_serving_invocation_duration_seconds", "http_response_status_code", "200", "500"),
        INSIDE,
    ),
    ("knative-legacy", "newest"): (
        [
            *by_status("revision_app_request_latencies", "response_code_class", "2xx", "5xx", SECONDS * 1e3),
            *counted("revision_app_request_count", "response_code_class", "2xx", "5xx"),
        ],
        INSIDE,
    ),
    ("kserve", "no model names"): (histogram("request_predict_seconds"), UNCOUNTED),
    ("kubernetes", "newest"): ([], {}),
    ("litellm", "response times by model"): (
        [
            *histogram("litellm_llm_api_latency_metric", model="m"),
            *counter("litellm_deployment_total_requests_total", 5.0, model_id="a", **LITE),
            *counter(
                "litellm_deployment_failure_responses_total", FAILURES, model_id="a", exception_status="503", **LITE
            ),
        ],
        {**BESIDE, **dict.fromkeys((Signal.LATENCY, Signal.LATENCY_QUANTILE, Signal.TTFT, Signal.IN_FLIGHT))},
        "model_id",
    ),
    ("lmdeploy", "newest"): (
        [
            *llm("lmdeploy:", "time_per_output_token_seconds", engine="0", **MODEL),
            *waiting("lmdeploy:", engine="0", **MODEL),
        ],
        UNCOUNTED,
    ),
    ("max", "newest"): (
        [
            *histogram("maxserve_request_time_milliseconds", each=SECONDS * 1e3, path="/v1/chat/completions"),
            *histogram("maxserve_request_time_milliseconds", 9.0, each=1.0, path="/health"),
            *histogram("maxserve_time_to_first_token_milliseconds", each=FIRST * 1e3),
            *histogram("maxserve_itl_milliseconds", 200.0, each=BETWEEN * 1e3),
            *counted("maxserve_request_count_total", "code", "200", "500", path="/v1/chat/completions"),
            *waiting("maxserve_", queued="num_requests_queued"),
        ],
        INSIDE,
    ),
    ("nim", "newest"): ([*llm("", "time_per_output_token_seconds", **MODEL), *waiting("", **MODEL)], UNCOUNTED),
    ("openvino", "newest"): (
        [
            *histogram("ovms_request_time_us", each=SECONDS * 1e6, interface="REST", **OVMS),
            *counter("ovms_requests_success", 3.0, api="KServe", interface="REST", method="ModelInfer", **OVMS),
            *counter("ovms_requests_success", 9.0, api="KServe", interface="REST", method="ModelReady", name="resnet"),
            *counter("ovms_requests_fail", 1.0, api="KServe", interface="REST", method="ModelInfer", **OVMS),
        ],
        INSIDE,
    ),
    ("ray-serve", "no utilisation"): (
        [
            *histogram("ray_serve_deployment_processing_latency_ms", each=SECONDS * 1e3, replica="r", **RAY),
            *counter("ray_serve_deployment_error_counter_total", 1.0, replica="r", **RAY),
        ],
        {**INSIDE, Signal.UTILISATION: None},
        "replica",
    ),
    ("ray-serve-llm", "old names"): (
        [
            *llm("ray_vllm_", "time_per_output_token_seconds", WorkerId="w", **MODEL),
            *waiting("ray_vllm_", WorkerId="w", **MODEL),
        ],
        UNCOUNTED,
        "WorkerId",
    ),
    ("ray-serve-llm", "newest"): (
        [*llm("ray_vllm_", WorkerId="w", **MODEL), *waiting("ray_vllm_", WorkerId="w", **MODEL)],
        UNCOUNTED,
        "WorkerId",
    ),
    ("sglang", "old names"): (
        [
            *llm("sglang:", "time_per_output_token_seconds", **MODEL),
            *waiting("sglang:", "num_running_reqs", "num_queue_reqs", **MODEL),
        ],
        UNCOUNTED,
    ),
    ("sglang", "newest"): (
        [
            *llm("sglang:", engine_type="unified", **MODEL),
            *SGLANG_CACHE,
            *(
                s
                for rank in "01"
                for s in waiting("sglang:", "num_running_reqs", "num_queue_reqs", tp_rank=rank, dp_rank="0", **MODEL)
            ),
            *counter("sglang:http_responses_total", endpoint="/v1/chat/completions", method="POST", status_code="200"),
            *counter(
                "sglang:http_responses_total",
                FAILURES,
                endpoint="/v1/chat/completions",
                method="POST",
                status_code="500",
            ),
        ],
        BESIDE,
    ),
    ("tei", "newest"): (
        [
            *histogram("te_request_duration"),
            *counter("te_request_count", 5.0, method="batch"),
            *counter("te_request_success", method="batch"),
            *counter("te_request_failure", 32 * FAILURES, err="inference"),
            *gauge("te_queue_size", 1),
        ],
        BESIDE,
    ),
    ("tensorflow-serving", "newest"): (
        [
            *histogram(
                ":tensorflow:serving:request_latency", each=SECONDS * 1e6, API="predict", entrypoint="REST", **MODEL
            ),
            *counted(":tensorflow:serving:request_count", "status", "OK", "INTERNAL", **MODEL),
        ],
        INSIDE,
    ),
    ("tgi", "newest"): (
        [
            *histogram("tgi_request_duration"),
            *counter("tgi_request_count", 5.0),
            *counter("tgi_request_failure", FAILURES, err="generation"),
            *gauge("tgi_queue_size", 1),
            *gauge("tgi_batch_current_size", 3),
        ],
        BESIDE,
    ),
    ("torchserve", "before 0.8"): (
        [
            *counter("ts_inference_requests_total", uuid="u", **MODEL),
            *counter("ts_inference_latency_microseconds", ANSWERS * SECONDS * 1e6, uuid="u", **MODEL),
            *counter("ts_queue_latency_microseconds", 1e6, uuid="u", **MODEL),
        ],
        {**UNCOUNTED, Signal.UTILISATION: None},
    ),
    ("torchserve", "with GPUs"): (
        [
            *counter("ts_inference_requests_total", hostname="h", **MODEL),
            *counter("ts_inference_latency_microseconds", (ANSWERS - FAILURES) * SECONDS * 1e6, hostname="h", **MODEL),
            *counter("ts_queue_latency_microseconds", 1e6, hostname="h", **MODEL),
            *counter("Requests2XX", 3.0, Hostname="h", Level="Host"),
            *counter("Requests5XX", 1.0, Hostname="h", Level="Host"),
            *(
                s
                for gpu, used in (("0", 40), ("1", 80))
                for s in gauge("GPUUtilization", used, DeviceId=gpu, Hostname="h")
            ),
        ],
        {**INSIDE, Signal.IN_FLIGHT: 1.5},
    ),
    ("triton", "default options"): (
        [*triton(), *gauge("nv_gpu_utilization", 0.6, gpu_uuid="a")],
        {**BESIDE, Signal.LATENCY_QUANTILE: None, Signal.TTFT: None, Signal.QUEUE: None},
    ),
    ("triton", "with a GPU and histograms"): (
        [
            *triton(reason="BACKEND"),
            *counter("nv_inference_request_failure", 7.0, model="resnet", version="1", reason="CANCELED"),
            *gauge("nv_gpu_utilization", 0.6, gpu_uuid="a"),
            *gauge("nv_inference_pending_request_count", 1, model="resnet", version="1"),
            *gauge("nv_inference_request_summary_us", 487500, model="resnet", version="1", quantile="0.95"),
            *histogram("nv_inference_first_response_histogram_ms", each=FIRST * 1e3, model="resnet", version="1"),
        ],
        BESIDE,
    ),
    ("triton-trtllm", "no queue"): (
        [
            *triton("tensorrt_llm"),
            *gauge("nv_trt_llm_request_metrics", 2, request_type="scheduled", model="tensorrt_llm", version="1"),
        ],
        {**BESIDE, Signal.TTFT: None, Signal.QUEUE: None},
    ),
    ("triton-trtllm", "newest"): (
        [
            *trt_llm(),
            *histogram("nv_inference_first_response_histogram_ms", each=FIRST * 1e3, model="tensorrt_llm", version="1"),
        ],
        BESIDE,
    ),
    ("trtllm-serve", "1.2"): (
        llm("trtllm_", "time_per_output_token_seconds", **MODEL),
        {**UNCOUNTED, Signal.QUEUE: None, Signal.ARRIVED: None},
    ),
    ("trtllm-serve", "newest"): (
        [
            *llm("trtllm_", "time_per_output_token_seconds", **MODEL),
            *histogram("trtllm_request_inference_time_seconds", **MODEL),
            *counter("trtllm_request_error_total", FAILURES, http_code="500", **MODEL),
            *waiting("trtllm_", dp_rank="0", **MODEL),
        ],
        BESIDE,
    ),
    ("vllm", "before 0.11"): (
        [*llm("vllm:", "time_per_output_token_seconds", **MODEL), *waiting("vllm:", **MODEL), *front_end()],
        BESIDE,
    ),
    ("vllm", "newest"): (
        [*llm("vllm:", engine="0", **MODEL), *waiting("vllm:", engine="0", **MODEL), *front_end(), *VLLM_CACHE],
        BESIDE,
    ),
}
RECORDED = {
    (server.preset, f"recorded as {name}"): (
        steady_series(server),
        None,
        "pod" if server.key == "instance" else server.key,
    )
    for name, server in find_servers().items()
    if recording_path(name, State.FAILING).exists()  # a missing one fails its own tests only
}
"""In the same form, without expected values: `test_recorded_servers.py` compares those with the clients' own."""
SERVERS = RECORDED | HAND_WRITTEN
