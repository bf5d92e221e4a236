summary: 'KServe''s Python model server'
source: 'wheel 0.21, kserve/metrics.py'
port: 8080
metrics: /metrics
extends: [kubernetes]
requires:
  - request_predict_seconds_count
notes:
  - >-
    With `--workers` above 1, each scrape reaches a different process and all rates are wrong. Run more replicas
    instead.
  - >-
    The mean covers pre-processing, prediction and post-processing; the quantile covers prediction alone.
  - >-
    The server does not count failed requests. To get an error rate, set `errors` to a PromQL query on Knative or Istio
    metrics.
  - >-
    Requests to the OpenAI routes are not counted. If vLLM serves them, use the vllm preset.
  - >-
    Requests in flight are derived from completed requests by Little's law.
  - >-
    The latency histogram ends at 10 s. Above that, the mean is used as the quantile if it is higher.
age: |-
  max by ($by) (timestamp(request_predict_seconds_count{$selector}))
queries:
  latency: |-
    (
      sum by ($by) (rate(request_predict_seconds_sum{$selector}[$window]))
      + (sum by ($by) (rate(request_preprocess_seconds_sum{$selector}[$window])) or 0 * sum by ($by) (rate(request_predict_seconds_sum{$selector}[$window])))
      + (sum by ($by) (rate(request_postprocess_seconds_sum{$selector}[$window])) or 0 * sum by ($by) (rate(request_predict_seconds_sum{$selector}[$window])))
    )
    / sum by ($by) (rate(request_predict_seconds_count{$selector}[$window]))
  latencyQuantile: |-
    sum by ($by) (rate(request_predict_seconds_sum{$selector}[$window]))
    / sum by ($by) (rate(request_predict_seconds_count{$selector}[$window]))
    > (histogram_quantile($quantile, sum by ($by, le) (rate(request_predict_seconds_bucket{$selector}[$window]))) >= 10)
    or histogram_quantile($quantile, sum by ($by, le) (rate(request_predict_seconds_bucket{$selector}[$window])))
  rate: |-
    sum by ($by) (rate(request_predict_seconds_count{$selector}[$window]))
  inFlight: |-
    (
      sum by ($by) (rate(request_predict_seconds_sum{$selector}[$window]))
      + (sum by ($by) (rate(request_preprocess_seconds_sum{$selector}[$window])) or 0 * sum by ($by) (rate(request_predict_seconds_sum{$selector}[$window])))
      + (sum by ($by) (rate(request_postprocess_seconds_sum{$selector}[$window])) or 0 * sum by ($by) (rate(request_predict_seconds_sum{$selector}[$window])))
    )
