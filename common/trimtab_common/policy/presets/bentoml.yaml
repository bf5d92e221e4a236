summary: BentoML from 1.2 on
source: BentoML 1.4.40, run
port: 3000
metrics: /metrics
extends: [kubernetes]
requires:
  - bentoml_service_request_duration_seconds_count
  - bentoml_service_request_total
notes:
  - >-
    BentoML counts health checks as requests, so the preset excludes them by the label `endpoint`. Prometheus renames
    that label to `exported_endpoint` when a ServiceMonitor or PodMonitor sets `endpoint` to the port; both are handled.
  - >-
    With `bentoml.depends`, one page has the metrics of several services. The preset reads only the entry service,
    which is the one that is probed at /livez or /healthz. Without such probes, it is the one with the slowest route.
cannot_show:
  rate: >-
    no label marks the entry service of `bentoml.depends`; probe /livez, or the service with the slowest route is read
fragments:
  entry: |-
    and on ($by, runner_name) topk by ($by) (
      1,
      +Inf * group by ($by, runner_name) (
        rate(bentoml_service_request_total{$selector,endpoint=~"/(health|live)z"}[10m]) > 0
        or rate(bentoml_service_request_total{$selector,exported_endpoint=~"/(health|live)z"}[10m]) > 0
      )
      or max by ($by, runner_name) (
        rate(bentoml_service_request_duration_seconds_sum{$selector,$requests}[10m])
        / (rate(bentoml_service_request_duration_seconds_count{$selector,$requests}[10m]) > 0)
      )
      or 0 * group by ($by, runner_name) (rate(bentoml_service_request_total{$selector}[$window]))
    )
  requests: |-
    endpoint!~"/(health|live|ready)z",exported_endpoint!~"/(health|live|ready)z"
age: |-
  max by ($by) (timestamp(bentoml_service_request_total{$selector}))
former_rate: |-
  sum by ($by) (rate(bentoml_service_request_total{$selector,$requests}[$window]))
queries:
  latency: |-
    sum by ($by) (
      sum by ($by, runner_name) (rate(bentoml_service_request_duration_seconds_sum{$selector,$requests}[$window]))
      / sum by ($by, runner_name) (rate(bentoml_service_request_duration_seconds_count{$selector,$requests}[$window]))
      $entry
    )
  latencyQuantile: |-
    histogram_quantile($quantile, sum by ($by, le) (rate(bentoml_service_request_duration_seconds_bucket{$selector,$requests}[$window]) $entry))
  rate: |-
    sum by ($by) (rate(bentoml_service_request_total{$selector,$requests}[$window]) $entry)
  errors: |-
    sum by ($by) (
      (
        sum by ($by, runner_name) (rate(bentoml_service_request_total{$selector,$requests,http_response_code=~"5.."}[$window]))
        or 0 * sum by ($by, runner_name) (rate(bentoml_service_request_total{$selector,$requests}[$window]))
      )
      / sum by ($by, runner_name) (rate(bentoml_service_request_total{$selector,$requests}[$window]))
      $entry
    )
  rejections: |-
    sum by ($by) (
      (
        sum by ($by, runner_name) (rate(bentoml_service_request_total{$selector,$requests,http_response_code=~"4..",http_response_code!="429"}[$window]))
        or 0 * sum by ($by, runner_name) (rate(bentoml_service_request_total{$selector,$requests}[$window]))
      )
      $entry
    )
  inFlight: |-
    sum by ($by) (rate(bentoml_service_request_duration_seconds_sum{$selector,$requests}[$window]) $entry) > 0
    or sum by ($by) (bentoml_service_request_in_progress{$selector,$requests} $entry)
  finished: |-
    sum by ($by) (bentoml_service_request_duration_seconds_count{$selector,$requests} $entry)
  latencySum: |-
    sum by ($by) (bentoml_service_request_duration_seconds_sum{$selector,$requests} $entry)
