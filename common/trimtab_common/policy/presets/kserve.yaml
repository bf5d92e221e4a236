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
    Requests to the OpenAI routes are not counted. If vLLM serves them, use the vllm preset.
  - >-
    Requests in flight are derived from completed requests by Little's law.
  - >-
    The latency histogram ends at 10 s. Above that, the mean is used as the quantile if it is higher.
cannot_show:
  errors: >-
    there are no statuses, so any exception in predict counts as an error, even for bad input, and none in preprocess
    or postprocess does; for the statuses, set signals.errors to a query on Knative or Istio metrics
fragments:
  predictions: |-
    sum by ($by) (rate(request_predict_seconds_count{$selector}[$window]))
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
  # A prediction that raises is timed like any other, but no post-processing follows it.
  errors: |-
    clamp_min(
      1 - (
        sum by ($by) (rate(request_postprocess_seconds_count{$selector}[$window]))
        or 0 * sum by ($by) (rate(request_preprocess_seconds_count{$selector}[$window]))
      ) / ($predictions + (sum by ($by) (rate(request_explain_seconds_count{$selector}[$window])) or 0 * $predictions)),
      0
    )
  inFlight: |-
    (
      sum by ($by) (rate(request_predict_seconds_sum{$selector}[$window]))
      + (sum by ($by) (rate(request_preprocess_seconds_sum{$selector}[$window])) or 0 * sum by ($by) (rate(request_predict_seconds_sum{$selector}[$window])))
      + (sum by ($by) (rate(request_postprocess_seconds_sum{$selector}[$window])) or 0 * sum by ($by) (rate(request_predict_seconds_sum{$selector}[$window])))
    )
  finished: |-
    sum by ($by) (request_predict_seconds_count{$selector})
  latencySum: |-
    sum by ($by) (request_predict_seconds_sum{$selector})
    + (sum by ($by) (request_preprocess_seconds_sum{$selector}) or 0 * sum by ($by) (request_predict_seconds_sum{$selector}))
    + (sum by ($by) (request_postprocess_seconds_sum{$selector}) or 0 * sum by ($by) (request_predict_seconds_sum{$selector}))
