summary: "FastDeploy, PaddlePaddle's server for LLMs"
source: 'FastDeploy 2.3, fastdeploy/metrics/metrics.py'
port: 8000
metrics: :8001/metrics
extends: [kubernetes]
llm: true
requires:
  - fastdeploy:num_requests_running
  - fastdeploy:e2e_request_latency_seconds_count
notes:
  - >-
    Metrics are served on `--metrics-port`, 8001 by default.
  - >-
    In older releases the token latency histograms end at 1 s.
  - >-
    The server does not count failed requests. To get an error rate, set `errors` to a PromQL query on Istio or Envoy
    metrics.
age: |-
  max by ($by) (timestamp(fastdeploy:num_requests_running{$selector}))
queries:
  cpu: null
  latency: |-
    sum by ($by) (rate(fastdeploy:e2e_request_latency_seconds_sum{$selector}[$window]))
    / sum by ($by) (rate(fastdeploy:e2e_request_latency_seconds_count{$selector}[$window]))
  latencyQuantile: |-
    histogram_quantile($quantile, sum by ($by, le) (rate(fastdeploy:e2e_request_latency_seconds_bucket{$selector}[$window])))
  ttft: |-
    histogram_quantile($quantile, sum by ($by, le) (rate(fastdeploy:time_to_first_token_seconds_bucket{$selector}[$window])))
  itl: |-
    histogram_quantile($quantile, sum by ($by, le) (rate(fastdeploy:time_per_output_token_seconds_bucket{$selector}[$window])))
  rate: |-
    sum by ($by) (rate(fastdeploy:e2e_request_latency_seconds_count{$selector}[$window]))
  inFlight: |-
    sum by ($by) (rate(fastdeploy:e2e_request_latency_seconds_sum{$selector}[$window])) > 0
    or sum by ($by) (fastdeploy:num_requests_running{$selector}) + sum by ($by) (fastdeploy:num_requests_waiting{$selector})
  queue: |-
    sum by ($by) (fastdeploy:num_requests_waiting{$selector})
  arrived: |-
    sum by ($by) (fastdeploy:e2e_request_latency_seconds_count{$selector})
    + sum by ($by) (fastdeploy:num_requests_running{$selector}) + sum by ($by) (fastdeploy:num_requests_waiting{$selector})
  tokens: |-
    sum by ($by) (rate(fastdeploy:time_per_output_token_seconds_count{$selector}[$window]))
  itlMean: |-
    sum by ($by) (rate(fastdeploy:time_per_output_token_seconds_sum{$selector}[$window])) / sum by ($by) (rate(fastdeploy:time_per_output_token_seconds_count{$selector}[$window]))
