summary: "OpenTelemetry's HTTP metrics under their old names, Python's default"
source: 'opentelemetry-instrumentation-asgi 0.67b1, without the opt-in'
metrics: /metrics
may_push: true
extends: [kubernetes]
requires:
  - http_server_duration_milliseconds_count
notes:
  - >-
    With `OTEL_SEMCONV_STABILITY_OPT_IN=http`, the server uses the stable names; use the opentelemetry preset for those.
  - >-
    /metrics and common probes such as /health* and /ping are
    excluded. The series must have the labels in `instances.selector` and `instances.key`, so
    either scrape the pods or have the collector keep their resource attributes.
  - >-
    The latency histogram ends at 10 s. Above that, the mean is used as the quantile if it is higher.
cannot_show:
  errors: >-
    a stream that breaks after its headers counts as a success; the stable names and the opentelemetry preset count it
    as an error
age: |-
  max by ($by) (timestamp(http_server_duration_milliseconds_count{$selector}))
queries:
  latency: |-
    sum by ($by) (rate(http_server_duration_milliseconds_sum{$selector,http_target!~"$probes"}[$window]))
    / sum by ($by) (rate(http_server_duration_milliseconds_count{$selector,http_target!~"$probes"}[$window]))
    / 1e3
  latencyQuantile: |-
    (
      sum by ($by) (rate(http_server_duration_milliseconds_sum{$selector,http_target!~"$probes"}[$window]))
      / sum by ($by) (rate(http_server_duration_milliseconds_count{$selector,http_target!~"$probes"}[$window]))
      > (histogram_quantile($quantile, sum by ($by, le) (rate(http_server_duration_milliseconds_bucket{$selector,http_target!~"$probes"}[$window]))) >= 10000)
      or histogram_quantile($quantile, sum by ($by, le) (rate(http_server_duration_milliseconds_bucket{$selector,http_target!~"$probes"}[$window])))
    ) / 1e3
  rate: |-
    sum by ($by) (rate(http_server_duration_milliseconds_count{$selector,http_target!~"$probes"}[$window]))
  errors: |-
    (
      sum by ($by) (rate(http_server_duration_milliseconds_count{$selector,http_target!~"$probes",http_status_code=~"5.."}[$window]))
      or 0 * sum by ($by) (rate(http_server_duration_milliseconds_count{$selector,http_target!~"$probes"}[$window]))
    )
    / sum by ($by) (rate(http_server_duration_milliseconds_count{$selector,http_target!~"$probes"}[$window]))
  rejections: |-
    sum by ($by) (rate(http_server_duration_milliseconds_count{$selector,http_target!~"$probes",http_status_code=~"4..",http_status_code!="429"}[$window]))
    or 0 * sum by ($by) (rate(http_server_duration_milliseconds_count{$selector,http_target!~"$probes"}[$window]))
  inFlight: |-
    sum by ($by) (rate(http_server_duration_milliseconds_sum{$selector,http_target!~"$probes"}[$window])) / 1e3
  finished: |-
    sum by ($by) (http_server_duration_milliseconds_count{$selector,http_target!~"$probes"})
  latencySum: |-
    sum by ($by) (http_server_duration_milliseconds_sum{$selector,http_target!~"$probes"}) / 1e3
