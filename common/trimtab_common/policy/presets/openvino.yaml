summary: OpenVINO Model Server
source: 'openvinotoolkit/model_server, docs/metrics.md and docs/metrics_output.out'
port: 8000
metrics: /metrics
extends: [kubernetes]
requires:
  - ovms_requests_success
  - ovms_request_time_us_count
notes:
  - >-
    Needs `--metrics_enable` and `--rest_port`, which also serves the metrics.
  - >-
    The server exposes no latency for MediaPipe graphs, which include LLMs. Put Envoy or Istio in front and use that
    preset.
  - >-
    A pipeline counts one request for itself and one for each model. Add a `name` label to the selector to count only
    one of them.
age: |-
  max by ($by) (timestamp(ovms_requests_success{$selector}))
queries:
  latency: |-
    sum by ($by) (rate(ovms_request_time_us_sum{$selector}[$window]))
    / sum by ($by) (rate(ovms_request_time_us_count{$selector}[$window]))
    / 1e6
  latencyQuantile: |-
    histogram_quantile($quantile, sum by ($by, le) (rate(ovms_request_time_us_bucket{$selector}[$window])))
    / 1e6
  rate: |-
    sum by ($by) (rate(ovms_requests_success{$selector,method=~"ModelInfer|Predict"}[$window]))
    + sum by ($by) (rate(ovms_requests_fail{$selector,method=~"ModelInfer|Predict"}[$window]))
  errors: |-
    sum by ($by) (rate(ovms_requests_fail{$selector,method=~"ModelInfer|Predict"}[$window]))
    / (
      sum by ($by) (rate(ovms_requests_success{$selector,method=~"ModelInfer|Predict"}[$window]))
      + sum by ($by) (rate(ovms_requests_fail{$selector,method=~"ModelInfer|Predict"}[$window]))
    )
  inFlight: |-
    sum by ($by) (rate(ovms_request_time_us_sum{$selector}[$window])) / 1e6 > 0
    or sum by ($by) (ovms_current_requests{$selector})
  finished: |-
    sum by ($by) (ovms_request_time_us_count{$selector})
  latencySum: |-
    sum by ($by) (ovms_request_time_us_sum{$selector}) / 1e6
