summary: 'BentoML before 1.2, and services with runners'
source: 'docs.bentoml.com, 1.1, metrics'
port: 3000
metrics: /metrics
extends: [kubernetes]
requires:
  - bentoml_api_server_request_duration_seconds_count
  - bentoml_api_server_request_total
notes:
  - >-
    BentoML counts health checks as requests, so the preset excludes them by the label `endpoint`. Prometheus renames
    that label to `exported_endpoint` when a ServiceMonitor or PodMonitor sets `endpoint` to the port; both are handled.
age: |-
  max by ($by) (timestamp(bentoml_api_server_request_total{$selector}))
queries:
  latency: |-
    sum by ($by) (rate(bentoml_api_server_request_duration_seconds_sum{$selector,endpoint!~"/(health|live|ready)z",exported_endpoint!~"/(health|live|ready)z"}[$window]))
    / sum by ($by) (rate(bentoml_api_server_request_duration_seconds_count{$selector,endpoint!~"/(health|live|ready)z",exported_endpoint!~"/(health|live|ready)z"}[$window]))
  latencyQuantile: |-
    histogram_quantile($quantile, sum by ($by, le) (rate(bentoml_api_server_request_duration_seconds_bucket{$selector,endpoint!~"/(health|live|ready)z",exported_endpoint!~"/(health|live|ready)z"}[$window])))
  rate: |-
    sum by ($by) (rate(bentoml_api_server_request_total{$selector,endpoint!~"/(health|live|ready)z",exported_endpoint!~"/(health|live|ready)z"}[$window]))
  errors: |-
    (
      sum by ($by) (rate(bentoml_api_server_request_total{$selector,endpoint!~"/(health|live|ready)z",exported_endpoint!~"/(health|live|ready)z",http_response_code=~"5.."}[$window]))
      or 0 * sum by ($by) (rate(bentoml_api_server_request_total{$selector,endpoint!~"/(health|live|ready)z",exported_endpoint!~"/(health|live|ready)z"}[$window]))
    )
    / sum by ($by) (rate(bentoml_api_server_request_total{$selector,endpoint!~"/(health|live|ready)z",exported_endpoint!~"/(health|live|ready)z"}[$window]))
  rejections: |-
    sum by ($by) (rate(bentoml_api_server_request_total{$selector,endpoint!~"/(health|live|ready)z",exported_endpoint!~"/(health|live|ready)z",http_response_code=~"4..",http_response_code!="429"}[$window]))
    or 0 * sum by ($by) (rate(bentoml_api_server_request_total{$selector,endpoint!~"/(health|live|ready)z",exported_endpoint!~"/(health|live|ready)z"}[$window]))
  inFlight: |-
    sum by ($by) (rate(bentoml_api_server_request_duration_seconds_sum{$selector,endpoint!~"/(health|live|ready)z",exported_endpoint!~"/(health|live|ready)z"}[$window])) > 0
    or sum by ($by) (bentoml_api_server_request_in_progress{$selector,endpoint!~"/(health|live|ready)z",exported_endpoint!~"/(health|live|ready)z"})
  finished: |-
    sum by ($by) (bentoml_api_server_request_duration_seconds_count{$selector,endpoint!~"/(health|live|ready)z",exported_endpoint!~"/(health|live|ready)z"})
  latencySum: |-
    sum by ($by) (bentoml_api_server_request_duration_seconds_sum{$selector,endpoint!~"/(health|live|ready)z",exported_endpoint!~"/(health|live|ready)z"})
