summary: LMDeploy
source: 'lmdeploy 0.18, metrics/loggers.py'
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
    There is no error rate, because lmdeploy:num_requests_failed includes cancelled requests. To get one, set `errors`
    to a PromQL query on Istio or Envoy metrics.
  - >-
    Requests beyond `--max-batch-size` wait before any timer starts. Their wait is estimated from that queue's length,
    and added to the latency and the time to first token once the queue has stood for a whole rate window.
fragments:
  waiting: |-
    (sum by ($by) (lmdeploy:num_requests_waiting{$selector})
    + (sum by ($by) (lmdeploy:num_api_requests_waiting{$selector}) or $zero))
  # Little's law. The gauge also counts requests that are only being prepared, so one sample proves no wait.
  delay: |-
    ($standing / (sum by ($by) (rate(lmdeploy:e2e_request_latency_seconds_count{$selector}[$window])) > 0) or $zero)
  standing: |-
    (sum by ($by) (min_over_time(lmdeploy:num_api_requests_waiting{$selector}[$window])) or $zero)
  zero: |-
    0 * sum by ($by) (lmdeploy:num_requests_running{$selector})
age: |-
  max by ($by) (timestamp(lmdeploy:num_requests_running{$selector}))
queries:
  cpu: null
  latency: |-
    sum by ($by) (rate(lmdeploy:e2e_request_latency_seconds_sum{$selector}[$window]))
    / sum by ($by) (rate(lmdeploy:e2e_request_latency_seconds_count{$selector}[$window]))
    + $delay
  latencyQuantile: |-
    histogram_quantile($quantile, sum by ($by, le) (rate(lmdeploy:e2e_request_latency_seconds_bucket{$selector}[$window])))
    + $delay
  ttft: |-
    histogram_quantile($quantile, sum by ($by, le) (rate(lmdeploy:time_to_first_token_seconds_bucket{$selector}[$window])))
    + $delay
  itl: |-
    histogram_quantile($quantile, sum by ($by, le) (rate(lmdeploy:time_per_output_token_seconds_bucket{$selector}[$window])))
  rate: |-
    sum by ($by) (rate(lmdeploy:e2e_request_latency_seconds_count{$selector}[$window]))
  inFlight: |-
    (sum by ($by) (rate(lmdeploy:e2e_request_latency_seconds_sum{$selector}[$window])) > 0) + $standing
    or sum by ($by) (lmdeploy:num_requests_running{$selector}) + $waiting
  queue: |-
    $waiting
  arrived: |-
    sum by ($by) (lmdeploy:e2e_request_latency_seconds_count{$selector})
    + sum by ($by) (lmdeploy:num_requests_running{$selector}) + $waiting
  tokens: |-
    sum by ($by) (rate(lmdeploy:time_per_output_token_seconds_count{$selector}[$window]))
  itlMean: |-
    sum by ($by) (rate(lmdeploy:time_per_output_token_seconds_sum{$selector}[$window])) / sum by ($by) (rate(lmdeploy:time_per_output_token_seconds_count{$selector}[$window]))
