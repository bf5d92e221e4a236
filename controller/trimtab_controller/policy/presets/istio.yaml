summary: Istio or any server behind its sidecars
source: istio.io reference/config/metrics
metrics: :15020/stats/prometheus
extends: [kubernetes]
requires:
  - istio_requests_total
notes:
  - >-
    In ambient mode there are no sidecars, and waypoints count per service, not per pod: use the server's own preset.
  - >-
    Figures are those of the receiving sidecar (reporter="destination"), so its pods must be scraped with a `pod`
    label.
  - >-
    gRPC failures answer with HTTP 200: for gRPC give `errors` as PromQL with grpc_response_status!="0".
  - >-
    In flight is Little's law over finished requests.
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
  inFlight: |-
    sum by ($by) (rate(istio_request_duration_milliseconds_sum{$selector,reporter="destination"}[$window])) / 1e3
