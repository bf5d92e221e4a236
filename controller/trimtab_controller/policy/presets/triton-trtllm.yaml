summary: NVIDIA Triton with the TensorRT-LLM backend in C++
source: llm-d factories.go; aibrix metrics.go; triton-inference-server/server docs/user_guide/metrics.md
port: 8000
metrics: :8002/metrics
extends: [kubernetes]
requires:
  - nv_trt_llm_request_metrics
  - nv_inference_request_success
notes:
  - >-
    For the backend in C++; those in Python and with the LLM API do not export nv_trt_llm_request_metrics. With
    `decoupled: true` the response times are too short, as Triton stops the clock early: promise `ttft`, which needs
    `--metrics-config histogram_latencies=true`.
  - >-
    Latency, rate and errors are those of the model named tensorrt_llm, the backend's own name for it: each
    request passes it once, whether it came through an ensemble, through BLS or directly.
  - >-
    There is no quantile: give latencyQuantile as PromQL if the server exports summaries.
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
