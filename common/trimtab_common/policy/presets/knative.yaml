summary: 'Knative Serving''s queue-proxy, OpenTelemetry names'
source: 'knative docs, serving metrics; knative/serving pkg/queue; serving#16290'
port: 8012
metrics: :9091/metrics
is_sidecar: true
extends: [kubernetes]
requires:
  - kn_serving_invocation_duration_seconds_count
notes:
  - >-
    Needs `request-metrics-protocol: prometheus` in config-observability. Early releases with OpenTelemetry used other
    names; older ones need knative-legacy.
  - >-
    There is no queue signal, because kn_serving_queue_depth includes running requests and is not reset when the last
    one ends.
  - >-
    A client disconnect during a streamed response counts as 500. For streaming, set `errors` to a PromQL query on the
    model server's or Istio's metrics.
  - >-
    The latency histogram ends at 10 s. Above that, the mean is used as the quantile if it is higher.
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
  rejections: |-
    sum by ($by) (rate(kn_serving_invocation_duration_seconds_count{$selector,http_response_status_code=~"4..",http_response_status_code!="429"}[$window]))
    or 0 * sum by ($by) (rate(kn_serving_invocation_duration_seconds_count{$selector}[$window]))
  inFlight: |-
    sum by ($by) (rate(kn_serving_invocation_duration_seconds_sum{$selector}[$window]))
