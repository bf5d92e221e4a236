summary: LMDeploy
source: 'lmdeploy 0.16, metrics/loggers.py'
port: 23333
metrics: /metrics
extends: [kubernetes]
llm: true
requires:
  - lmdeploy:num_requests_running
  - lmdeploy:e2e_request_latency_seconds_count
notes:
  - >-
    Metrics are on by default since 0.11; before that add `--enable-metrics`.
  - >-
    The server does not count failed requests. To get an error rate, set `errors` to a PromQL query on Istio or Envoy
    metrics.
age: |-
  max by ($by) (timestamp(lmdeploy:num_requests_running{$selector}))
queries:
  cpu: null
  latency: |-
    sum by ($by) (rate(lmdeploy:e2e_request_latency_seconds_sum{$selector}[$window]))
    / sum by ($by) (rate(lmdeploy:e2e_request_latency_seconds_count{$selector}[$window]))
  latencyQuantile: |-
    histogram_quantile($quantile, sum by ($by, le) (rate(lmdeploy:e2e_request_latency_seconds_bucket{$selector}[$window])))
  ttft: |-
    histogram_quantile($quantile, sum by ($by, le) (rate(lmdeploy:time_to_first_token_seconds_bucket{$selector}[$window])))
  itl: |-
    histogram_quantile($quantile, sum by ($by, le) (rate(lmdeploy:time_per_output_token_seconds_bucket{$selector}[$window])))
  rate: |-
    sum by ($by) (rate(lmdeploy:e2e_request_latency_seconds_count{$selector}[$window]))
  inFlight: |-
    sum by ($by) (rate(lmdeploy:e2e_request_latency_seconds_sum{$selector}[$window])) > 0
    or sum by ($by) (lmdeploy:num_requests_running{$selector}) + sum by ($by) (lmdeploy:num_requests_waiting{$selector})
  queue: |-
    sum by ($by) (lmdeploy:num_requests_waiting{$selector})
  arrived: |-
    sum by ($by) (lmdeploy:e2e_request_latency_seconds_count{$selector})
    + sum by ($by) (lmdeploy:num_requests_running{$selector}) + sum by ($by) (lmdeploy:num_requests_waiting{$selector})
  tokens: |-
    sum by ($by) (rate(lmdeploy:time_per_output_token_seconds_count{$selector}[$window]))
  itlMean: |-
    sum by ($by) (rate(lmdeploy:time_per_output_token_seconds_sum{$selector}[$window])) / sum by ($by) (rate(lmdeploy:time_per_output_token_seconds_count{$selector}[$window]))
