summary: Hugging Face Text Embeddings Inference
source: 'text-embeddings-inference, July 2026, router/src/lib.rs and core/src/infer.rs'
port: 80
metrics: /metrics
extends: [kubernetes]
requires:
  - te_request_count
  - te_request_duration_count
notes:
  - >-
    The container image listens on port 80. Outside the image, text-embeddings-router listens on 3000.
  - >-
    Failed and rejected inferences count as errors; invalid requests and client disconnects do not. The server counts
    each text in a failed batch, so errors are capped at the number of unsuccessful requests.
  - >-
    The server's queue counts texts, so it is divided by the mean number of texts in a request.
fragments:
  requests: |-
    ($answered + $unsuccessful)
  # A prediction for a single text records its success as a second request. Its duration is recorded once.
  unsuccessful: |-
    clamp_min(sum by ($by) (rate(te_request_count{$selector}[$window]))
    + (sum by ($by) (rate(te_request_success{$selector}[$window])) or $zero) - 2 * $answered, 0)
  answered: |-
    (sum by ($by) (rate(te_request_duration_count{$selector}[$window])) or $zero)
  texts: |-
    (sum by ($by) (rate(te_embed_success{$selector}[$window]))
    or sum by ($by) (rate(te_predict_success{$selector}[$window])))
  zero: |-
    0 * sum by ($by) (rate(te_request_count{$selector}[$window]))
former_rate: |-
  sum by ($by) (rate(te_request_count{$selector}[$window]))
age: |-
  max by ($by) (timestamp(te_request_count{$selector}))
queries:
  cpu: null
  latency: |-
    sum by ($by) (rate(te_request_duration_sum{$selector}[$window]))
    / sum by ($by) (rate(te_request_duration_count{$selector}[$window]))
  latencyQuantile: |-
    histogram_quantile($quantile, sum by ($by, le) (rate(te_request_duration_bucket{$selector}[$window])))
  rate: |-
    $requests
  errors: |-
    min by ($by) (
      label_replace(sum by ($by) (rate(te_request_failure{$selector,err=~"inference|overloaded"}[$window])) or $zero, "unit", "texts", "", "")
      or $unsuccessful
    )
    / $requests
  rejections: |-
    min by ($by) (
      label_replace(sum by ($by) (rate(te_request_failure{$selector,err!~"inference|overloaded"}[$window])) or $zero, "unit", "texts", "", "")
      or $unsuccessful
    )
  inFlight: |-
    sum by ($by) (rate(te_request_duration_sum{$selector}[$window]))
  queue: |-
    sum by ($by) (te_queue_size{$selector}) / ($texts / ($answered > 0) > 1)
    or sum by ($by) (te_queue_size{$selector})
