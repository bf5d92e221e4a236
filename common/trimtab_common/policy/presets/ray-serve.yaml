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
    A replica counts only its exceptions. The proxies count the other 5xx responses, and each replica of the application
    gets the same share of those. Prometheus must therefore scrape the proxies' nodes too.
  - >-
    Only recent releases expose utilisation.
  - >-
    There are no CPU or memory signals, because several replicas may share one pod.
unseen_wait: >-
  requests beyond max_ongoing_requests wait in Ray's proxy, which the replicas' latency leaves out; watch
  ray_serve_deployment_queued_queries, or define signals.queue from it
cannot_show:
  latency: >-
    Ray counts each request as the midpoint of its histogram bucket, so 2.1 s reads as 3.5 s; for finer buckets, set
    RAY_SERVE_REQUEST_LATENCY_BUCKETS_MS
  inFlight: >-
    it is derived from the latency, so it has the same error
  errors: >-
    only the proxies count a 5xx that is no exception, so nothing shows which replica returned it
fragments:
  # The proxies' series have no `deployment` label. For a policy that selects one, their second counter stands in.
  returned: |-
    (
      sum by ($by, application) (rate(ray_serve_num_http_requests_total{$selector,status_code=~"5.."}[$window]))
      or sum by ($by, application) (rate(ray_serve_num_deployment_http_error_requests_total{$selector,error_code=~"5.."}[$window]))
    )
  processed: |-
    sum by ($by, application) (rate(ray_serve_deployment_processing_latency_ms_count{$selector}[$window]))
  count: |-
    sum by ($by) (rate(ray_serve_deployment_processing_latency_ms_count{$selector}[$window]))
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
    (sum by ($by) (rate(ray_serve_deployment_error_counter_total{$selector}[$window])) or 0 * $count) / $count
    + (
      max by ($by) (
        0 * $processed + ignoring (replica) group_left ()
        (
          $returned
          - sum without (replica) (sum by ($by, application) (rate(ray_serve_deployment_error_counter_total{$selector}[$window])))
          or $returned
        )
        / (sum by ($by, application) (rate(ray_serve_num_http_requests_total{$selector}[$window])) or sum without (replica) ($processed))
      ) > 0
      or 0 * $count
    )
  utilisation: |-
    max by ($by) (avg_over_time(ray_serve_replica_utilization_percent{$selector}[$window])) / 100
  inFlight: |-
    sum by ($by) (rate(ray_serve_deployment_processing_latency_ms_sum{$selector}[$window])) / 1e3 > 0
    or sum by ($by) (ray_serve_replica_processing_queries{$selector})
