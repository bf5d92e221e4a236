summary: FastAPI or Starlette with starlette_exporter
source: 'starlette_exporter 0.24.0, run'
port: 8000
metrics: /metrics
extends: [kubernetes]
requires:
  - starlette_request_duration_seconds_count
notes:
  - >-
    With several workers in one pod (`uvicorn --workers`, gunicorn) set `PROMETHEUS_MULTIPROC_DIR` to an empty folder.
    Without it each scrape reads another worker, and all rates are wrong.
  - >-
    Handlers /metrics and /health* are not counted, nor is the scrape itself among the requests in flight.
  - >-
    The server's histogram ends at 10 s. Where the quantile is above that, the mean is read instead if it is higher.
age: |-
  max by ($by) (timestamp(starlette_request_duration_seconds_count{$selector}))
queries:
  latency: |-
    sum by ($by) (rate(starlette_request_duration_seconds_sum{$selector,path!~"/metrics|/health.*"}[$window]))
    / sum by ($by) (rate(starlette_request_duration_seconds_count{$selector,path!~"/metrics|/health.*"}[$window]))
  latencyQuantile: |-
    sum by ($by) (rate(starlette_request_duration_seconds_sum{$selector,path!~"/metrics|/health.*"}[$window]))
    / sum by ($by) (rate(starlette_request_duration_seconds_count{$selector,path!~"/metrics|/health.*"}[$window]))
    > (histogram_quantile($quantile, sum by ($by, le) (rate(starlette_request_duration_seconds_bucket{$selector,path!~"/metrics|/health.*"}[$window]))) >= 10)
    or histogram_quantile($quantile, sum by ($by, le) (rate(starlette_request_duration_seconds_bucket{$selector,path!~"/metrics|/health.*"}[$window])))
  rate: |-
    sum by ($by) (rate(starlette_request_duration_seconds_count{$selector,path!~"/metrics|/health.*"}[$window]))
  errors: |-
    (
      sum by ($by) (rate(starlette_request_duration_seconds_count{$selector,path!~"/metrics|/health.*",status_code=~"5.."}[$window]))
      or 0 * sum by ($by) (rate(starlette_request_duration_seconds_count{$selector,path!~"/metrics|/health.*"}[$window]))
    )
    / sum by ($by) (rate(starlette_request_duration_seconds_count{$selector,path!~"/metrics|/health.*"}[$window]))
  inFlight: |-
    sum by ($by) (rate(starlette_request_duration_seconds_sum{$selector,path!~"/metrics|/health.*"}[$window])) > 0
    or clamp_min(sum by ($by) (starlette_requests_in_progress{$selector}) - 1, 0)
