summary: TorchServe
source: 'pytorch/serve ts/configs/metrics.yaml, docs/metrics.md, RestJob.java'
port: 8080
metrics: :8082/metrics
extends: [kubernetes]
requires:
  - ts_inference_requests_total
  - ts_inference_latency_microseconds
notes:
  - >-
    Before 0.8, failures and GPU metrics are only logged, so those signals are unavailable.
  - >-
    Metrics are served on localhost only, unless `metrics_address=http://0.0.0.0:8082` is set.
  - >-
    Needs `metrics_mode=prometheus` in config.properties; the default writes metrics to a log.
  - >-
    The inference latency includes time in TorchServe's queue. Requests in flight and queued are derived from completed
    requests by Little's law.
  - >-
    GPU utilisation is sampled every 60 s, so it lags behind the other signals; without a GPU it has no series.
cannot_show:
  latencyQuantile: >-
    there is no histogram, only a mean
  inFlight: >-
    the time of failed requests is left out
fragments:
  # Requests2XX also counts health checks and scrapes, so it is not used for any total.
  failures: |-
    (sum by ($by) (rate(Requests5XX{$selector}[$window])) or 0 * $requests)
  requests: |-
    sum by ($by) (rate(ts_inference_requests_total{$selector}[$window]))
age: |-
  max by ($by) (timestamp(ts_inference_requests_total{$selector}))
queries:
  # Only successful requests are timed.
  latency: |-
    sum by ($by) (rate(ts_inference_latency_microseconds{$selector}[$window]))
    / ($requests - $failures > 0)
    / 1e6
  rate: |-
    $requests
  errors: |-
    clamp_max($failures / $requests, 1)
    and (sum by ($by) (Requests2XX{$selector}) or sum by ($by) (Requests4XX{$selector}) or sum by ($by) (Requests5XX{$selector}))
  rejections: |-
    sum by ($by) (rate(Requests4XX{$selector}[$window]))
    or 0 * sum by ($by) (rate(Requests2XX{$selector}[$window]))
  # A request for a missing model gets a 404, but does not count as an inference request.
  responses: |-
    $requests > sum by ($by) (rate(Requests4XX{$selector}[$window]))
    or sum by ($by) (rate(Requests4XX{$selector}[$window]))
    or $requests
  utilisation: |-
    avg by ($by) (avg_over_time(GPUUtilization{$selector}[$window])) / 100
  inFlight: |-
    sum by ($by) (rate(ts_inference_latency_microseconds{$selector}[$window])) / 1e6
  queue: |-
    sum by ($by) (rate(ts_queue_latency_microseconds{$selector}[$window])) / 1e6
