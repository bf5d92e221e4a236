summary: 'Envoy, one instance per upstream cluster'
source: 'Envoy 1.40, run'
metrics: /stats/prometheus
requires:
  - envoy_cluster_upstream_rq_time_count
notes:
  - >-
    Envoy exposes metrics per cluster, not per host. Set `instances.key: envoy_cluster_name`, and define one cluster for
    each model server or group of identical servers.
  - >-
    Metrics from several Envoys in front of one cluster are summed. They are served on Envoy's admin port.
cannot_show:
  rate: >-
    health checks that Envoy forwards count as requests; answer them in Envoy, or route them to another cluster
  latency: >-
    forwarded health checks lower it, and requests that time out or lose their connection are not timed
  latencyQuantile: >-
    forwarded health checks lower it, and requests that time out or lose their connection are not timed
  inFlight: >-
    requests that time out or lose their connection are left out
age: |-
  max by ($by) (timestamp(envoy_cluster_upstream_rq_time_count{$selector}))
# A collector may append `_total` to the counters. The required histogram cannot show that, so both names are read.
fragments:
  responses: |-
    sum by ($by) (rate(envoy_cluster_upstream_rq_xx{$selector}[$window]) or rate(envoy_cluster_upstream_rq_xx_total{$selector}[$window]))
  serverErrors: |-
    sum by ($by) (rate(envoy_cluster_upstream_rq_xx{$selector,envoy_response_code_class="5"}[$window]) or rate(envoy_cluster_upstream_rq_xx_total{$selector,envoy_response_code_class="5"}[$window]))
  clientErrors: |-
    sum by ($by) (rate(envoy_cluster_upstream_rq_xx{$selector,envoy_response_code_class="4"}[$window]) or rate(envoy_cluster_upstream_rq_xx_total{$selector,envoy_response_code_class="4"}[$window]))
  throttled: |-
    sum by ($by) (rate(envoy_cluster_upstream_rq{$selector,envoy_response_code="429"}[$window]) or rate(envoy_cluster_upstream_rq_total{$selector,envoy_response_code="429"}[$window]))
queries:
  latency: |-
    sum by ($by) (rate(envoy_cluster_upstream_rq_time_sum{$selector}[$window]))
    / sum by ($by) (rate(envoy_cluster_upstream_rq_time_count{$selector}[$window]))
    / 1e3
  latencyQuantile: |-
    histogram_quantile($quantile, sum by ($by, le) (rate(envoy_cluster_upstream_rq_time_bucket{$selector}[$window])))
    / 1e3
  # The histogram omits timeouts and resets, so its count falls when the servers are overloaded.
  rate: |-
    $responses
    or sum by ($by) (rate(envoy_cluster_upstream_rq_time_count{$selector}[$window]))
  errors: |-
    (
      $serverErrors
      or 0 * $responses
    )
    / $responses
  rejections: |-
    clamp_min($clientErrors - $throttled, 0)
    or $clientErrors
    or 0 * $responses
  inFlight: |-
    sum by ($by) (rate(envoy_cluster_upstream_rq_time_sum{$selector}[$window])) / 1e3 > 0
    or sum by ($by) (envoy_cluster_upstream_rq_active{$selector}) + sum by ($by) (envoy_cluster_upstream_rq_pending_active{$selector})
  queue: |-
    sum by ($by) (envoy_cluster_upstream_rq_pending_active{$selector})
  finished: |-
    sum by ($by) (envoy_cluster_upstream_rq_time_count{$selector})
  latencySum: |-
    sum by ($by) (envoy_cluster_upstream_rq_time_sum{$selector}) / 1e3
