summary: 'NVIDIA NIM for LLMs, 1.x'
source: 'docs.nvidia.com/nim/large-language-models, observability; its source is closed'
port: 8000
metrics: /v1/metrics
extends: [kubernetes]
llm: true
requires:
  - num_requests_running
  - e2e_request_latency_seconds_count
notes:
  - >-
    NIM 2 exposes its engine's metrics at /v1/metrics. Use the vllm or sglang preset for it.
  - >-
    Metric names are vLLM's without the prefix. NIM does not count failed requests; to get an error rate, set `errors`
    to a PromQL query on Istio or Envoy metrics.
age: |-
  max by ($by) (timestamp(num_requests_running{$selector}))
queries:
  cpu: null
  latency: |-
    sum by ($by) (rate(e2e_request_latency_seconds_sum{$selector}[$window]))
    / sum by ($by) (rate(e2e_request_latency_seconds_count{$selector}[$window]))
  latencyQuantile: |-
    histogram_quantile($quantile, sum by ($by, le) (rate(e2e_request_latency_seconds_bucket{$selector}[$window])))
  ttft: |-
    histogram_quantile($quantile, sum by ($by, le) (rate(time_to_first_token_seconds_bucket{$selector}[$window])))
  itl: |-
    histogram_quantile($quantile, sum by ($by, le) (rate(time_per_output_token_seconds_bucket{$selector}[$window])))
  rate: |-
    sum by ($by) (rate(e2e_request_latency_seconds_count{$selector}[$window]))
  inFlight: |-
    sum by ($by) (rate(e2e_request_latency_seconds_sum{$selector}[$window])) > 0
    or sum by ($by) (num_requests_running{$selector}) + sum by ($by) (num_requests_waiting{$selector})
  queue: |-
    sum by ($by) (num_requests_waiting{$selector})
  arrived: |-
    sum by ($by) (e2e_request_latency_seconds_count{$selector})
    + sum by ($by) (num_requests_running{$selector}) + sum by ($by) (num_requests_waiting{$selector})
  tokens: |-
    sum by ($by) (rate(time_per_output_token_seconds_count{$selector}[$window]))
  itlMean: |-
    sum by ($by) (rate(time_per_output_token_seconds_sum{$selector}[$window])) / sum by ($by) (rate(time_per_output_token_seconds_count{$selector}[$window]))
