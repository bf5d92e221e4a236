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
    Store the proxy's http_server_request_duration_seconds. Without it, the wait for `containerConcurrency` and the 503s
    of a full queue are missed, and a client disconnect during a streamed response counts as 500.
  - >-
    The latency histogram ends at 10 s. Above that, the mean is used as the quantile if it is higher.
fragments:
  # Only the HTTP histogram includes the proxy's queue. The invocation histogram stands in where it is not stored.
  requests: |-
    (sum by ($by) (rate(http_server_request_duration_seconds_count{$selector,$proxy}[$window]))
    or sum by ($by) (rate(kn_serving_invocation_duration_seconds_count{$selector}[$window])))
  seconds: |-
    (sum by ($by) (rate(http_server_request_duration_seconds_sum{$selector,$proxy}[$window]))
    or sum by ($by) (rate(kn_serving_invocation_duration_seconds_sum{$selector}[$window])))
  percentile: |-
    (histogram_quantile($quantile, sum by ($by, le) (rate(http_server_request_duration_seconds_bucket{$selector,$proxy}[$window])))
    or histogram_quantile($quantile, sum by ($by, le) (rate(kn_serving_invocation_duration_seconds_bucket{$selector}[$window]))))
  # The application may export a histogram of the same name.
  proxy: container=~"|queue-proxy",http_route=""
age: |-
  max by ($by) (timestamp(kn_serving_invocation_duration_seconds_count{$selector}))
queries:
  latency: |-
    $seconds / $requests
  latencyQuantile: |-
    $seconds / $requests > ($percentile >= 10) or $percentile
  rate: |-
    $requests
  errors: |-
    (
      sum by ($by) (rate(http_server_request_duration_seconds_count{$selector,$proxy,http_response_status_code=~"5.."}[$window]))
      or 0 * sum by ($by) (rate(http_server_request_duration_seconds_count{$selector,$proxy}[$window]))
      or sum by ($by) (rate(kn_serving_invocation_duration_seconds_count{$selector,http_response_status_code=~"5.."}[$window]))
      or 0 * sum by ($by) (rate(kn_serving_invocation_duration_seconds_count{$selector}[$window]))
    )
    / $requests
  rejections: |-
    sum by ($by) (rate(http_server_request_duration_seconds_count{$selector,$proxy,http_response_status_code=~"4..",http_response_status_code!="429"}[$window]))
    or 0 * sum by ($by) (rate(http_server_request_duration_seconds_count{$selector,$proxy}[$window]))
    or sum by ($by) (rate(kn_serving_invocation_duration_seconds_count{$selector,http_response_status_code=~"4..",http_response_status_code!="429"}[$window]))
    or 0 * sum by ($by) (rate(kn_serving_invocation_duration_seconds_count{$selector}[$window]))
  inFlight: |-
    $seconds
  finished: |-
    sum by ($by) (http_server_request_duration_seconds_count{$selector,$proxy})
    or sum by ($by) (kn_serving_invocation_duration_seconds_count{$selector})
  latencySum: |-
    sum by ($by) (http_server_request_duration_seconds_sum{$selector,$proxy})
    or sum by ($by) (kn_serving_invocation_duration_seconds_sum{$selector})
