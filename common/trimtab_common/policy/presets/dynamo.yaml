summary: 'NVIDIA Dynamo, its workers'
source: 'dynamo docs/observability/metrics.md; lib/runtime push_handler.rs'
metrics: :9090/metrics
extends: [kubernetes]
llm: true
requires:
  - dynamo_component_request_duration_seconds_count
notes:
  - >-
    In older releases the latency histogram ends at 10 s. Above that, the mean is used as the quantile if it is higher.
  - >-
    Needs `DYN_SYSTEM_PORT`, which Dynamo's operator sets to 9090.
  - >-
    Dynamo's frontend does its own load balancing across workers, so omit `routing`.
  - >-
    Errors are the requests that the engine refuses to start. Failures to deliver a response are mostly client
    cancellations, and are not counted.
cannot_show:
  errors: >-
    an exception in a Python engine counts as a success; watch the status of the frontend's requests instead
age: |-
  max by ($by) (timestamp(dynamo_component_request_duration_seconds_count{$selector,dynamo_endpoint="generate"}))
queries:
  cpu: null
  latency: |-
    sum by ($by) (rate(dynamo_component_request_duration_seconds_sum{$selector,dynamo_endpoint="generate"}[$window]))
    / sum by ($by) (rate(dynamo_component_request_duration_seconds_count{$selector,dynamo_endpoint="generate"}[$window]))
  latencyQuantile: |-
    sum by ($by) (rate(dynamo_component_request_duration_seconds_sum{$selector,dynamo_endpoint="generate"}[$window]))
    / sum by ($by) (rate(dynamo_component_request_duration_seconds_count{$selector,dynamo_endpoint="generate"}[$window]))
    > (histogram_quantile($quantile, sum by ($by, le) (rate(dynamo_component_request_duration_seconds_bucket{$selector,dynamo_endpoint="generate"}[$window]))) >= 10)
    or histogram_quantile($quantile, sum by ($by, le) (rate(dynamo_component_request_duration_seconds_bucket{$selector,dynamo_endpoint="generate"}[$window])))
  rate: |-
    sum by ($by) (rate(dynamo_component_request_duration_seconds_count{$selector,dynamo_endpoint="generate"}[$window]))
  errors: |-
    (
      sum by ($by) (rate(dynamo_component_errors_total{$selector,dynamo_endpoint="generate",error_type="generate"}[$window]))
      or 0 * sum by ($by) (rate(dynamo_component_request_duration_seconds_count{$selector,dynamo_endpoint="generate"}[$window]))
    )
    / sum by ($by) (rate(dynamo_component_request_duration_seconds_count{$selector,dynamo_endpoint="generate"}[$window]))
  inFlight: |-
    sum by ($by) (rate(dynamo_component_request_duration_seconds_sum{$selector,dynamo_endpoint="generate"}[$window])) > 0
    or sum by ($by) (dynamo_component_inflight_requests{$selector,dynamo_endpoint="generate"})
    or sum by ($by) (dynamo_component_concurrent_requests{$selector,dynamo_endpoint="generate"})
