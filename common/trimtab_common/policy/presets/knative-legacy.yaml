summary: 'Knative Serving''s queue-proxy, names before OpenTelemetry'
source: 'knative/serving pkg/queue before OpenTelemetry; knative.dev, service metrics'
port: 8012
metrics: :9091/metrics
is_sidecar: true
extends: [kubernetes]
requires:
  - revision_app_request_count
  - revision_app_request_latencies_count
notes:
  - >-
    Metric names vary by release and scrape method, and some have a prefix such as queue_proxy_. Run `trimtab plan` and
    check that each signal has a value.
  - >-
    Requests in flight are derived from completed requests by Little's law.
  - >-
    Store revision_request_count and revision_request_latencies. Without them, the wait for `containerConcurrency` and
    the 503s of a full queue are missed.
fragments:
  # The metrics with `app` leave out the proxy's queue. They stand in where the others are not stored.
  requests: |-
    (sum by ($by) (rate(revision_request_count{$selector}[$window]))
    or sum by ($by) (rate(revision_app_request_count{$selector}[$window])))
age: |-
  max by ($by) (timestamp(revision_app_request_count{$selector}))
queries:
  latency: |-
    (
      sum by ($by) (rate(revision_request_latencies_sum{$selector}[$window]))
      / sum by ($by) (rate(revision_request_latencies_count{$selector}[$window]))
      or sum by ($by) (rate(revision_app_request_latencies_sum{$selector}[$window]))
      / sum by ($by) (rate(revision_app_request_latencies_count{$selector}[$window]))
    )
    / 1e3
  latencyQuantile: |-
    (
      histogram_quantile($quantile, sum by ($by, le) (rate(revision_request_latencies_bucket{$selector}[$window])))
      or histogram_quantile($quantile, sum by ($by, le) (rate(revision_app_request_latencies_bucket{$selector}[$window])))
    )
    / 1e3
  rate: |-
    $requests
  errors: |-
    (
      sum by ($by) (rate(revision_request_count{$selector,response_code_class="5xx"}[$window]))
      or 0 * sum by ($by) (rate(revision_request_count{$selector}[$window]))
      or sum by ($by) (rate(revision_app_request_count{$selector,response_code_class="5xx"}[$window]))
      or 0 * sum by ($by) (rate(revision_app_request_count{$selector}[$window]))
    )
    / $requests
  rejections: |-
    sum by ($by) (rate(revision_request_count{$selector,response_code_class="4xx",response_code!="429"}[$window]))
    or 0 * sum by ($by) (rate(revision_request_count{$selector}[$window]))
    or sum by ($by) (rate(revision_app_request_count{$selector,response_code_class="4xx",response_code!="429"}[$window]))
    or 0 * sum by ($by) (rate(revision_app_request_count{$selector}[$window]))
  inFlight: |-
    (
      sum by ($by) (rate(revision_request_latencies_sum{$selector}[$window]))
      or sum by ($by) (rate(revision_app_request_latencies_sum{$selector}[$window]))
    )
    / 1e3
  finished: |-
    sum by ($by) (revision_request_latencies_count{$selector})
    or sum by ($by) (revision_app_request_latencies_count{$selector})
  latencySum: |-
    sum by ($by) (revision_request_latencies_sum{$selector}) / 1e3
    or sum by ($by) (revision_app_request_latencies_sum{$selector}) / 1e3
