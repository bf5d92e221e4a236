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
    Not for decoupled models, which answer in parts, as those of the vLLM backend do: Triton stops their clock before they have
    answered, so the response times are far too short. With the vLLM backend use the preset vllm and
    `endpoint: "http://{pod_ip}:8000"`.
  - >-
    The time to the first token is that to the first response, and needs `--metrics-config histogram_latencies=true`.
  - >-
    The quantile needs `--metrics-config summary_latencies=true` and one of the quantiles that Triton is told to
    export (0.5, 0.9, 0.95, 0.99, 0.999 by default); otherwise it has no series.
  - >-
    In flight is Little's law over finished requests (the sum of their durations per second), so it lags by one
    request.
  - >-
    An ensemble counts its own request and one for each of its steps; add a `model` label to the selector to count
    one model only. The GPUs' utilisation has no such label: give `utilisation` as PromQL then, with `$pods` for the selector.
  - >-
    Utilisation is the mean over the GPUs of the server; for LLMs prefer triton-trtllm, since a GPU looks busy at
    batch size 1.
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
