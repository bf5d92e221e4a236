summary: "FastDeploy, PaddlePaddle's server for LLMs"
source: 'FastDeploy 2.3, fastdeploy/metrics/metrics.py'
port: 8000
metrics: :8001/metrics
extends: [kubernetes]
requires:
  - fastdeploy:num_requests_running
  - fastdeploy:e2e_request_latency_seconds_count
notes:
  - >-
    Metrics are on the port of `--metrics-port`, 8001 unless told otherwise.
  - >-
    In older releases the histograms of tokens end at 1 s.
  - >-
    The server counts no failed requests: take errors from istio or envoy by giving `errors` as PromQL.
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
