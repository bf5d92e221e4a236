summary: 'llama.cpp''s server'
source: 'llama.cpp tools/server/README.md, 2026'
port: 8080
metrics: /metrics
extends: [kubernetes]
requires:
  - llamacpp:requests_processing
notes:
  - >-
    A server that routes to several models answers /metrics for one of them only: add `params: {model: [NAME]}` to the scrape.
  - >-
    Needs `--metrics`. It counts neither requests nor response times, so endpoint weights stay equal: put Envoy or Istio in
    front and use their preset where instances differ.
age: |-
  max by ($by) (timestamp(llamacpp:requests_processing{$selector}))
queries:
  cpu: null
  inFlight: |-
    sum by ($by) (avg_over_time(llamacpp:requests_processing{$selector}[$window]))
    + sum by ($by) (avg_over_time(llamacpp:requests_deferred{$selector}[$window]))
  queue: |-
    sum by ($by) (llamacpp:requests_deferred{$selector})
