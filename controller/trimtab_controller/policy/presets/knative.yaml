summary: 'Knative Serving''s queue-proxy, OpenTelemetry names'
source: 'knative docs, serving metrics; knative/serving pkg/queue; serving#16290'
port: 8012
metrics: :9091/metrics
extends: [kubernetes]
requires:
  - kn_serving_invocation_duration_seconds_count
notes:
  - >-
    Needs `request-metrics-protocol: prometheus` in config-observability. Early releases with OpenTelemetry used other
    names; older ones need knative-legacy.
  - >-
    There is no queue signal: kn_serving_queue_depth counts running requests too, and stays up when the last one ends.
  - >-
    Clients that break off a streamed answer count as 500. For streamed answers, take errors from the model server or
    istio by giving `errors` as PromQL.
  - >-
    The histogram ends at 10 s. Where the quantile is above that, the mean is read instead if it is higher.
age: |-
  max by ($by) (timestamp(kn_serving_invocation_duration_seconds_count{$selector}))
queries:
  latency: |-
    sum by ($by) (rate(kn_serving_invocation_duration_seconds_sum{$selector}[$window]))
    / sum by ($by) (rate(kn_serving_invocation_duration_seconds_count{$selector}[$window]))
  latencyQuantile: |-
    sum by ($by) (rate(kn_serving_invocation_duration_seconds_sum{$selector}[$window]))
    / sum by ($by) (rate(kn_serving_invocation_duration_seconds_count{$selector}[$window]))
    > (histogram_quantile($quantile, sum by ($by, le) (rate(kn_serving_invocation_duration_seconds_bucket{$selector}[$window]))) >= 10)
    or histogram_quantile($quantile, sum by ($by, le) (rate(kn_serving_invocation_duration_seconds_bucket{$selector}[$window])))
  rate: |-
    sum by ($by) (rate(kn_serving_invocation_duration_seconds_count{$selector}[$window]))
  errors: |-
    (
      sum by ($by) (rate(kn_serving_invocation_duration_seconds_count{$selector,http_response_status_code=~"5.."}[$window]))
      or 0 * sum by ($by) (rate(kn_serving_invocation_duration_seconds_count{$selector}[$window]))
    )
    / sum by ($by) (rate(kn_serving_invocation_duration_seconds_count{$selector}[$window]))
  inFlight: |-
    sum by ($by) (rate(kn_serving_invocation_duration_seconds_sum{$selector}[$window]))
