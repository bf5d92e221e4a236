summary: Modular MAX
source: 'modular, max/serve/telemetry/metrics.py and its tests of /metrics'
port: 8000
metrics: :8001/metrics
extends: [kubernetes]
llm: true
requires:
  - maxserve_request_time_milliseconds_count
notes:
  - >-
    `max serve` exposes metrics on port 8001, or on `MAX_SERVE_METRICS_ENDPOINT_PORT`.
  - >-
    5xx responses count as errors. Client disconnects during a stream do not.
  - >-
    The queue is exported since MAX 26.4. With an older release, an overload shows only in the latency.
age: |-
  max by ($by) (timestamp(maxserve_request_time_milliseconds_count{$selector}))
queries:
  cpu: null
  latency: |-
    sum by ($by) (rate(maxserve_request_time_milliseconds_sum{$selector,path=~"/v1/.*",path!="/v1/models"}[$window]))
    / sum by ($by) (rate(maxserve_request_time_milliseconds_count{$selector,path=~"/v1/.*",path!="/v1/models"}[$window]))
    / 1e3
  latencyQuantile: |-
    histogram_quantile($quantile, sum by ($by, le) (rate(maxserve_request_time_milliseconds_bucket{$selector,path=~"/v1/.*",path!="/v1/models"}[$window])))
    / 1e3
  ttft: |-
    histogram_quantile($quantile, sum by ($by, le) (rate(maxserve_time_to_first_token_milliseconds_bucket{$selector}[$window]))) / 1e3
  itl: |-
    histogram_quantile($quantile, sum by ($by, le) (rate(maxserve_itl_milliseconds_bucket{$selector}[$window]))) / 1e3
  rate: |-
    sum by ($by) (rate(maxserve_request_time_milliseconds_count{$selector,path=~"/v1/.*",path!="/v1/models"}[$window]))
  errors: |-
    (
      sum by ($by) (rate(maxserve_request_count_total{$selector,path=~"/v1/.*",path!="/v1/models",code=~"5.."}[$window]))
      or 0 * sum by ($by) (rate(maxserve_request_count_total{$selector,path=~"/v1/.*",path!="/v1/models"}[$window]))
    )
    / sum by ($by) (rate(maxserve_request_count_total{$selector,path=~"/v1/.*",path!="/v1/models"}[$window]))
  rejections: |-
    sum by ($by) (rate(maxserve_request_count_total{$selector,path=~"/v1/.*",path!="/v1/models",code=~"4..",code!="429"}[$window]))
    or 0 * sum by ($by) (rate(maxserve_request_count_total{$selector,path=~"/v1/.*",path!="/v1/models"}[$window]))
  inFlight: |-
    sum by ($by) (rate(maxserve_request_time_milliseconds_sum{$selector,path=~"/v1/.*",path!="/v1/models"}[$window])) / 1e3 > 0
    or sum by ($by) (maxserve_num_requests_running{$selector})
  queue: |-
    sum by ($by) (maxserve_num_requests_queued{$selector})
