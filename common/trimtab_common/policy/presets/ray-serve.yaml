summary: 'Ray Serve, one instance per replica'
source: 'ray doc serve/monitoring.md, serve_dashboard_panels'
metrics: :8080/metrics
requires:
  - ray_serve_deployment_processing_latency_ms_count
notes:
  - >-
    Set `instances.key: replica`, which identifies a Ray Serve replica. Replicas are reachable only through Ray's proxy,
    so omit `routing`.
  - >-
    If Ray requires a token, Prometheus must send it, or its scrapes fail with 401.
  - >-
    There is no queue signal, because requests queue in the deployment handles rather than in the replicas. Only recent
    releases expose utilisation.
  - >-
    There are no CPU or memory signals, because several replicas may share one pod.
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
