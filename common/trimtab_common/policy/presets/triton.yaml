summary: NVIDIA Triton Inference Server
source: triton-inference-server/server docs/user_guide/metrics.md; llm-d factories.go
port: 8000
metrics: :8002/metrics
extends: [kubernetes]
requires:
  - nv_inference_request_success
  - nv_inference_request_duration_us
notes:
  - >-
    Not for decoupled (streaming) models, including those of the vLLM backend: Triton stops timing before they finish,
    and greatly under-reports latency. With the vLLM backend, use the vllm preset and `endpoint:
    "http://{pod_ip}:8000"`.
  - >-
    Time to first token is the time to the first response, and needs `--metrics-config histogram_latencies=true`.
  - >-
    The latency quantile needs `--metrics-config summary_latencies=true`, and `slo.quantile` must be one that Triton
    exports (0.5, 0.9, 0.95, 0.99 or 0.999 by default).
  - >-
    Requests in flight are derived from completed requests by Little's law, so the value lags by one request duration.
  - >-
    An ensemble counts one request for itself and one for each step. Add a `model` label to the selector to count only
    one model. GPU utilisation has no such label, so then set `utilisation` to a PromQL query that uses `$pods` as its
    selector.
  - >-
    Utilisation is the mean over the server's GPUs. For LLMs, prefer triton-trtllm, because a GPU looks busy even at
    batch size 1.
cannot_show:
  inFlight: >-
    the time of failed requests is left out
age: |-
  max by ($by) (timestamp(nv_inference_request_success{$selector}))
queries:
  latency: |-
    sum by ($by) (rate(nv_inference_request_duration_us{$selector}[$window]))
    / sum by ($by) (rate(nv_inference_request_success{$selector}[$window]))
    / 1e6
  latencyQuantile: |-
    max by ($by) (nv_inference_request_summary_us{$selector,quantile="$quantile"}) / 1e6
  ttft: |-
    histogram_quantile($quantile, sum by ($by, le) (rate(nv_inference_first_response_histogram_ms_bucket{$selector}[$window]))) / 1e3
  rate: |-
    (sum by ($by) (rate(nv_inference_request_success{$selector}[$window])) or 0 * sum by ($by) (rate(nv_inference_request_failure{$selector,reason!="CANCELED"}[$window])))
    + (sum by ($by) (rate(nv_inference_request_failure{$selector,reason!="CANCELED"}[$window])) or 0 * sum by ($by) (rate(nv_inference_request_success{$selector}[$window])))
  errors: |-
    (sum by ($by) (rate(nv_inference_request_failure{$selector,reason!="CANCELED"}[$window])) or 0 * sum by ($by) (rate(nv_inference_request_success{$selector}[$window])))
    / ((sum by ($by) (rate(nv_inference_request_success{$selector}[$window])) or 0 * sum by ($by) (rate(nv_inference_request_failure{$selector,reason!="CANCELED"}[$window]))) + (sum by ($by) (rate(nv_inference_request_failure{$selector,reason!="CANCELED"}[$window])) or 0 * sum by ($by) (rate(nv_inference_request_success{$selector}[$window]))))
  utilisation: |-
    avg by ($by) (avg_over_time(nv_gpu_utilization{$selector}[$window]))
  inFlight: |-
    sum by ($by) (rate(nv_inference_request_duration_us{$selector}[$window])) / 1e6
  queue: |-
    sum by ($by) (nv_inference_pending_request_count{$selector})
