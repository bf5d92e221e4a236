summary: NVIDIA Triton with the TensorRT-LLM backend in C++
source: llm-d factories.go; aibrix metrics.go; triton-inference-server/server docs/user_guide/metrics.md
port: 8000
metrics: :8002/metrics
extends: [kubernetes]
llm: true
requires:
  - nv_trt_llm_request_metrics
  - nv_inference_request_success
notes:
  - >-
    For the C++ backend only; the Python and LLM API backends do not expose nv_trt_llm_request_metrics. With `decoupled:
    true`, Triton stops timing early and under-reports latency. Use a `ttft` SLO instead, which needs `--metrics-config
    histogram_latencies=true`.
  - >-
    Latency, rate and errors are read from the model named tensorrt_llm, the backend's default. Every request passes
    through it once, whether it came through an ensemble, through BLS or directly.
  - >-
    There is no latency quantile. If the server exposes summaries, set `latencyQuantile` to a PromQL query.
age: |-
  max by ($by) (timestamp(nv_trt_llm_request_metrics{$selector}))
queries:
  cpu: null
  latency: |-
    sum by ($by) (rate(nv_inference_request_duration_us{$selector,model="tensorrt_llm"}[$window]))
    / sum by ($by) (rate(nv_inference_request_success{$selector,model="tensorrt_llm"}[$window]))
    / 1e6
  ttft: |-
    histogram_quantile($quantile, sum by ($by, le) (rate(nv_inference_first_response_histogram_ms_bucket{$selector,model="tensorrt_llm"}[$window]))) / 1e3
  rate: |-
    (sum by ($by) (rate(nv_inference_request_success{$selector,model="tensorrt_llm"}[$window])) or 0 * sum by ($by) (rate(nv_inference_request_failure{$selector,reason!="CANCELED",model="tensorrt_llm"}[$window])))
    + (sum by ($by) (rate(nv_inference_request_failure{$selector,reason!="CANCELED",model="tensorrt_llm"}[$window])) or 0 * sum by ($by) (rate(nv_inference_request_success{$selector,model="tensorrt_llm"}[$window])))
  errors: |-
    (sum by ($by) (rate(nv_inference_request_failure{$selector,reason!="CANCELED",model="tensorrt_llm"}[$window])) or 0 * sum by ($by) (rate(nv_inference_request_success{$selector,model="tensorrt_llm"}[$window])))
    / ((sum by ($by) (rate(nv_inference_request_success{$selector,model="tensorrt_llm"}[$window])) or 0 * sum by ($by) (rate(nv_inference_request_failure{$selector,reason!="CANCELED",model="tensorrt_llm"}[$window]))) + (sum by ($by) (rate(nv_inference_request_failure{$selector,reason!="CANCELED",model="tensorrt_llm"}[$window])) or 0 * sum by ($by) (rate(nv_inference_request_success{$selector,model="tensorrt_llm"}[$window]))))
  inFlight: |-
    sum by ($by) (rate(nv_inference_request_duration_us{$selector,model="tensorrt_llm"}[$window])) / 1e6 > 0
    or sum by ($by) (nv_trt_llm_request_metrics{$selector,request_type=~"scheduled|waiting"})
  queue: |-
    sum by ($by) (nv_trt_llm_request_metrics{$selector,request_type="waiting"})
