summary: Any HTTP server with OpenTelemetry's metrics
source: 'opentelemetry-instrumentation-fastapi 0.66b2, run; semantic conventions for HTTP metrics'
metrics: /metrics
may_push: true
extends: [kubernetes]
requires:
  - http_server_request_duration_seconds_count
notes:
  - >-
    Needs the stable metric names. In Python, set `OTEL_SEMCONV_STABILITY_OPT_IN=http`, or use the opentelemetry-legacy
    preset.
  - >-
    /metrics and common probes such as /health* and /ping are
    excluded. The series must have the labels in `instances.selector` and `instances.key`, so
    either scrape the pods or have the collector keep their resource attributes.
  - >-
    A request with an `error_type` is an error, unless its status is 4xx. That includes a stream that breaks after its
    headers.
  - >-
    The latency histogram ends at 10 s. Above that, the mean is used as the quantile if it is higher.
fragments:
  count: |-
    sum by ($by) (rate(http_server_request_duration_seconds_count{$selector,http_route!~"$probes"}[$window]))
age: |-
  max by ($by) (timestamp(http_server_request_duration_seconds_count{$selector}))
queries:
  latency: |-
    sum by ($by) (rate(http_server_request_duration_seconds_sum{$selector,http_route!~"$probes"}[$window]))
    / $count
  latencyQuantile: |-
    sum by ($by) (rate(http_server_request_duration_seconds_sum{$selector,http_route!~"$probes"}[$window]))
    / $count
    > (histogram_quantile($quantile, sum by ($by, le) (rate(http_server_request_duration_seconds_bucket{$selector,http_route!~"$probes"}[$window]))) >= 10)
    or histogram_quantile($quantile, sum by ($by, le) (rate(http_server_request_duration_seconds_bucket{$selector,http_route!~"$probes"}[$window])))
  rate: |-
    $count
  errors: |-
    (
      sum by ($by) (rate(http_server_request_duration_seconds_count{$selector,http_route!~"$probes",http_response_status_code=~"5.."}[$window]))
      or 0 * $count
    )
    / $count
    + (
      sum by ($by) (rate(http_server_request_duration_seconds_count{$selector,http_route!~"$probes",http_response_status_code=~"|[123]..",error_type!=""}[$window]))
      or 0 * $count
    )
    / $count
  rejections: |-
    sum by ($by) (rate(http_server_request_duration_seconds_count{$selector,http_route!~"$probes",http_response_status_code=~"4..",http_response_status_code!="429"}[$window]))
    or 0 * $count
  inFlight: |-
    sum by ($by) (rate(http_server_request_duration_seconds_sum{$selector,http_route!~"$probes"}[$window]))
  finished: |-
    sum by ($by) (http_server_request_duration_seconds_count{$selector,http_route!~"$probes"})
  latencySum: |-
    sum by ($by) (http_server_request_duration_seconds_sum{$selector,http_route!~"$probes"})
