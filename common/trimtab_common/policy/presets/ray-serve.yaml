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
    Beyond `max_ongoing_requests` (default 5) on each replica, requests wait in Ray's proxy or in a deployment handle.
    That wait is unseen: the replicas' latency leaves it out, and there is no queue signal. Ray counts those requests in
    `ray_serve_deployment_queued_queries`, which has no `replica` label.
  - >-
    Only recent releases expose utilisation.
  - >-
    There are no CPU or memory signals, because several replicas may share one pod.
unseen_wait: >-
  requests beyond max_ongoing_requests wait in Ray's proxy, which the replicas' latency leaves out; watch
  ray_serve_deployment_queued_queries, or define signals.queue from it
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
