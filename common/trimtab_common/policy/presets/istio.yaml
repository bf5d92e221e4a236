summary: Istio or any server behind its sidecars
source: istio.io reference/config/metrics
metrics: :15020/stats/prometheus
is_sidecar: true
extends: [kubernetes]
requires:
  - istio_requests_total
notes:
  - >-
    Ambient mode has no sidecars, and waypoints report per service rather than per pod. Use the server's own preset
    instead.
  - >-
    Metrics come from the receiving sidecar (reporter="destination"), so its pods must be scraped with a `pod` label.
  - >-
    gRPC failures have HTTP status 200. For gRPC, set `errors` to a PromQL query with grpc_response_status!="0".
  - >-
    Requests in flight are derived from completed requests by Little's law.
age: |-
  max by ($by) (timestamp(istio_requests_total{$selector,reporter="destination"}))
queries:
  latency: |-
    sum by ($by) (rate(istio_request_duration_milliseconds_sum{$selector,reporter="destination"}[$window]))
    / sum by ($by) (rate(istio_request_duration_milliseconds_count{$selector,reporter="destination"}[$window]))
    / 1e3
  latencyQuantile: |-
    histogram_quantile($quantile, sum by ($by, le) (rate(istio_request_duration_milliseconds_bucket{$selector,reporter="destination"}[$window])))
    / 1e3
  rate: |-
    sum by ($by) (rate(istio_requests_total{$selector,reporter="destination"}[$window]))
  errors: |-
    (
      sum by ($by) (rate(istio_requests_total{$selector,reporter="destination",response_code=~"5.."}[$window]))
      or 0 * sum by ($by) (rate(istio_requests_total{$selector,reporter="destination"}[$window]))
    )
    / sum by ($by) (rate(istio_requests_total{$selector,reporter="destination"}[$window]))
  rejections: |-
    sum by ($by) (rate(istio_requests_total{$selector,reporter="destination",response_code=~"4..",response_code!="429"}[$window]))
    or 0 * sum by ($by) (rate(istio_requests_total{$selector,reporter="destination"}[$window]))
  inFlight: |-
    sum by ($by) (rate(istio_request_duration_milliseconds_sum{$selector,reporter="destination"}[$window])) / 1e3
  finished: |-
    sum by ($by) (istio_request_duration_milliseconds_count{$selector,reporter="destination"})
  latencySum: |-
    sum by ($by) (istio_request_duration_milliseconds_sum{$selector,reporter="destination"}) / 1e3
