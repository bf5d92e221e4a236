summary: Seldon MLServer
source: 'MLServer 1.7.1, run'
port: 8080
metrics: :8082/metrics
extends: [kubernetes]
requires:
  - rest_server_request_duration_seconds_count
notes:
  - >-
    Server and model readiness probes are excluded.
  - >-
    Only HTTP requests are counted. gRPC requests have different metric names.
  - >-
    The latency histogram ends at 10 s. Above that, the mean is used as the quantile if it is higher.
age: |-
  max by ($by) (timestamp(rest_server_request_duration_seconds_count{$selector}))
queries:
  latency: |-
    sum by ($by) (rate(rest_server_request_duration_seconds_sum{$selector,path!~"$probes"}[$window]))
    / sum by ($by) (rate(rest_server_request_duration_seconds_count{$selector,path!~"$probes"}[$window]))
  latencyQuantile: |-
    sum by ($by) (rate(rest_server_request_duration_seconds_sum{$selector,path!~"$probes"}[$window]))
    / sum by ($by) (rate(rest_server_request_duration_seconds_count{$selector,path!~"$probes"}[$window]))
    > (histogram_quantile($quantile, sum by ($by, le) (rate(rest_server_request_duration_seconds_bucket{$selector,path!~"$probes"}[$window]))) >= 10)
    or histogram_quantile($quantile, sum by ($by, le) (rate(rest_server_request_duration_seconds_bucket{$selector,path!~"$probes"}[$window])))
  rate: |-
    sum by ($by) (rate(rest_server_request_duration_seconds_count{$selector,path!~"$probes"}[$window]))
  errors: |-
    (
      sum by ($by) (rate(rest_server_request_duration_seconds_count{$selector,path!~"$probes",status_code=~"5.."}[$window]))
      or 0 * sum by ($by) (rate(rest_server_request_duration_seconds_count{$selector,path!~"$probes"}[$window]))
    )
    / sum by ($by) (rate(rest_server_request_duration_seconds_count{$selector,path!~"$probes"}[$window]))
  rejections: |-
    sum by ($by) (rate(rest_server_request_duration_seconds_count{$selector,path!~"$probes",status_code=~"4..",status_code!="429"}[$window]))
    or 0 * sum by ($by) (rate(rest_server_request_duration_seconds_count{$selector,path!~"$probes"}[$window]))
  inFlight: |-
    sum by ($by) (rate(rest_server_request_duration_seconds_sum{$selector,path!~"$probes"}[$window])) > 0
    or sum by ($by) (rest_server_requests_in_progress{$selector})
  finished: |-
    sum by ($by) (rest_server_request_duration_seconds_count{$selector,path!~"$probes"})
  latencySum: |-
    sum by ($by) (rest_server_request_duration_seconds_sum{$selector,path!~"$probes"})
