summary: 'KServe''s Python model server'
source: 'wheel 0.21, kserve/metrics.py'
port: 8080
metrics: /metrics
extends: [kubernetes]
requires:
  - request_predict_seconds_count
notes:
  - >-
    With `--workers` above 1 each scrape reads another process, and all rates are wrong: run more replicas instead.
  - >-
    The mean covers pre-processing, prediction and post-processing; the quantile covers prediction alone.
  - >-
    The server counts no failed requests: take errors from knative or istio by giving `errors` as PromQL.
  - >-
    Requests to its OpenAI routes are not counted: where vLLM answers them, use the preset vllm.
  - >-
    In flight is Little's law over finished requests.
  - >-
    The server's histogram ends at 10 s. Where the quantile is above that, the mean is read instead if it is higher.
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
