summary: 'Ray Serve, one instance per replica'
source: 'ray doc serve/monitoring.md, serve_dashboard_panels'
metrics: :8080/metrics
requires:
  - ray_serve_deployment_processing_latency_ms_count
notes:
  - >-
    Set `instances.key: replica`, the label that names a Ray Serve replica. Clients reach replicas through Ray's own
    proxy only, so leave `routing` out.
  - >-
    Where Ray asks for a token, Prometheus must send it; else its targets are down with 401.
  - >-
    The queue is on the side of the handles, not of the replicas, so there is no queue signal. Utilisation exists
    in new releases only.
  - >-
    Several replicas may share one pod, so CPU and memory per instance are not known.
age: |-
  max by ($by) (timestamp(ray_serve_deployment_processing_latency_ms_count{$selector}))
queries:
  latency: |-
    sum by ($by) (rate(ray_serve_deployment_processing_latency_ms_sum{$selector}[$window]))
    / sum by ($by) (rate(ray_serve_deployment_processing_latency_ms_count{$selector}[$window]))
    / 1e3
  latencyQuantile: |-
    histogram_quantile($quantile, sum by ($by, le) (rate(ray_serve_deployment_processing_latency_ms_bucket{$selector}[$window])))
    / 1e3
  rate: |-
    sum by ($by) (rate(ray_serve_deployment_processing_latency_ms_count{$selector}[$window]))
  errors: |-
    (
      sum by ($by) (rate(ray_serve_deployment_error_counter_total{$selector}[$window]))
      or 0 * sum by ($by) (rate(ray_serve_deployment_processing_latency_ms_count{$selector}[$window]))
    )
    / sum by ($by) (rate(ray_serve_deployment_processing_latency_ms_count{$selector}[$window]))
  utilisation: |-
    max by ($by) (avg_over_time(ray_serve_replica_utilization_percent{$selector}[$window])) / 100
  inFlight: |-
    sum by ($by) (rate(ray_serve_deployment_processing_latency_ms_sum{$selector}[$window])) / 1e3 > 0
    or sum by ($by) (ray_serve_replica_processing_queries{$selector})
