summary: 'Ray Serve LLM, one instance per engine'
source: 'Ray 2.61, serve_llm_dashboard_panels.py'
metrics: :8080/metrics
llm: true
requires:
  - ray_vllm_e2e_request_latency_seconds_count
notes:
  - >-
    Set `instances.key: WorkerId`, which identifies an engine. Engines are reachable only through Ray's proxy, so omit
    `routing`.
  - >-
    If Ray requires a token, Prometheus must send it, or its scrapes fail with 401.
  - >-
    Failed requests are counted by ray-serve, under other labels.
age: |-
  max by ($by) (timestamp(ray_vllm_e2e_request_latency_seconds_count{$selector}))
queries:
  latency: |-
    sum by ($by) (rate(ray_vllm_e2e_request_latency_seconds_sum{$selector}[$window]))
    / sum by ($by) (rate(ray_vllm_e2e_request_latency_seconds_count{$selector}[$window]))
  latencyQuantile: |-
    histogram_quantile($quantile, sum by ($by, le) (rate(ray_vllm_e2e_request_latency_seconds_bucket{$selector}[$window])))
  ttft: |-
    histogram_quantile($quantile, sum by ($by, le) (rate(ray_vllm_time_to_first_token_seconds_bucket{$selector}[$window])))
  itl: |-
    histogram_quantile($quantile, sum by ($by, le) (rate(ray_vllm_inter_token_latency_seconds_bucket{$selector}[$window])))
    or histogram_quantile($quantile, sum by ($by, le) (rate(ray_vllm_time_per_output_token_seconds_bucket{$selector}[$window])))
  rate: |-
    sum by ($by) (rate(ray_vllm_e2e_request_latency_seconds_count{$selector}[$window]))
  inFlight: |-
    sum by ($by) (rate(ray_vllm_e2e_request_latency_seconds_sum{$selector}[$window])) > 0
    or sum by ($by) (ray_vllm_num_requests_running{$selector}) + sum by ($by) (ray_vllm_num_requests_waiting{$selector})
  queue: |-
    sum by ($by) (ray_vllm_num_requests_waiting{$selector})
  arrived: |-
    sum by ($by) (ray_vllm_e2e_request_latency_seconds_count{$selector})
    + sum by ($by) (ray_vllm_num_requests_running{$selector}) + sum by ($by) (ray_vllm_num_requests_waiting{$selector})
  tokens: |-
    sum by ($by) (rate(ray_vllm_inter_token_latency_seconds_count{$selector}[$window]))
    or sum by ($by) (rate(ray_vllm_time_per_output_token_seconds_count{$selector}[$window]))
  itlMean: |-
    sum by ($by) (rate(ray_vllm_inter_token_latency_seconds_sum{$selector}[$window])) / sum by ($by) (rate(ray_vllm_inter_token_latency_seconds_count{$selector}[$window]))
    or sum by ($by) (rate(ray_vllm_time_per_output_token_seconds_sum{$selector}[$window])) / sum by ($by) (rate(ray_vllm_time_per_output_token_seconds_count{$selector}[$window]))
