summary: 'llama.cpp''s server'
source: 'llama.cpp tools/server/README.md, 2026'
port: 8080
metrics: /metrics
extends: [kubernetes]
llm: true
requires:
  - llamacpp:requests_processing
notes:
  - >-
    A server that routes to several models exposes metrics for only one per scrape. Add `params: {model: [NAME]}` to the
    scrape configuration.
  - >-
    Needs `--metrics`. The server exposes neither request counts nor latency, so weights stay equal. If your servers
    differ, put Envoy or Istio in front of them and use that preset.
cannot_show:
  rate: >-
    the server does not count requests; for all signals, put Envoy or Istio in front and use that preset
  latency: >-
    the server does not time requests
  latencyQuantile: >-
    the server does not time requests
  errors: >-
    the server does not count failures, so one that fails every request looks healthy
age: |-
  max by ($by) (timestamp(llamacpp:requests_processing{$selector}))
queries:
  cpu: null
  inFlight: |-
    sum by ($by) (avg_over_time(llamacpp:requests_processing{$selector}[$window]))
    + sum by ($by) (avg_over_time(llamacpp:requests_deferred{$selector}[$window]))
  queue: |-
    sum by ($by) (llamacpp:requests_deferred{$selector})
