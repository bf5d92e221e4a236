summary: TensorFlow Serving
source: 'tensorflow/serving, servables/tensorflow/util.cc and g3doc/serving_config.md'
port: 8501
metrics: /monitoring/prometheus/metrics
extends: [kubernetes]
requires:
  - ':tensorflow:serving:request_count'
  - ':tensorflow:serving:request_latency_count'
notes:
  - >-
    Needs `--rest_api_port`, and `--monitoring_config_file` with `prometheus_config { enable: true }`.
  - >-
    Only server errors are counted, not invalid requests or requests for an unknown model.
  - >-
    Requests in flight are derived from completed requests by Little's law.
age: |-
  max by ($by) (timestamp(:tensorflow:serving:request_count{$selector}))
queries:
  latency: |-
    sum by ($by) (rate(:tensorflow:serving:request_latency_sum{$selector}[$window]))
    / sum by ($by) (rate(:tensorflow:serving:request_latency_count{$selector}[$window]))
    / 1e6
  latencyQuantile: |-
    histogram_quantile($quantile, sum by ($by, le) (rate(:tensorflow:serving:request_latency_bucket{$selector}[$window])))
    / 1e6
  rate: |-
    sum by ($by) (rate(:tensorflow:serving:request_count{$selector}[$window]))
  errors: |-
    (
      sum by ($by) (rate(:tensorflow:serving:request_count{$selector,status!~"OK|CANCELLED|INVALID_ARGUMENT|NOT_FOUND|FAILED_PRECONDITION"}[$window]))
      or 0 * sum by ($by) (rate(:tensorflow:serving:request_count{$selector}[$window]))
    )
    / sum by ($by) (rate(:tensorflow:serving:request_count{$selector}[$window]))
  rejections: |-
    sum by ($by) (rate(:tensorflow:serving:request_count{$selector,status=~"INVALID_ARGUMENT|NOT_FOUND|FAILED_PRECONDITION"}[$window]))
    or 0 * sum by ($by) (rate(:tensorflow:serving:request_count{$selector}[$window]))
  inFlight: |-
    sum by ($by) (rate(:tensorflow:serving:request_latency_sum{$selector}[$window])) / 1e6
  finished: |-
    sum by ($by) (:tensorflow:serving:request_latency_count{$selector})
  latencySum: |-
    sum by ($by) (:tensorflow:serving:request_latency_sum{$selector}) / 1e6
