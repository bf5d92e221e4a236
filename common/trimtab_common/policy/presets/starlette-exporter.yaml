summary: FastAPI or Starlette with starlette_exporter
source: 'starlette_exporter 0.24.0, run'
port: 8000
metrics: /metrics
extends: [kubernetes]
requires:
  - starlette_request_duration_seconds_count
notes:
  - >-
    Call `handle_metrics` from an `async def` endpoint. As a route of its own, it waits for a thread once 40 requests
    are open, so scrapes time out in an overload.
  - >-
    With several workers in one pod (`uvicorn --workers`, gunicorn), set `PROMETHEUS_MULTIPROC_DIR` to an empty
    directory. Otherwise each scrape reaches a different worker, and all rates are wrong.
  - >-
    /metrics and common probes such as /health* and /ping are
    excluded, and the scrape itself does not count as a request in flight.
  - >-
    The latency histogram ends at 10 s. Above that, the mean is used as the quantile if it is higher.
async_page: |-
  replace the route of `handle_metrics` with:

  async def metrics(request):
      return handle_metrics(request)

  app.add_route("/metrics", metrics)
cannot_show:
  latency: >-
    a stream that breaks counts as an error, but is timed only until its last chunk
  inFlight: >-
    a stream that breaks is in flight only until its last chunk
age: |-
  max by ($by) (timestamp(starlette_request_duration_seconds_count{$selector}))
queries:
  latency: |-
    sum by ($by) (rate(starlette_request_duration_seconds_sum{$selector,path!~"$probes"}[$window]))
    / sum by ($by) (rate(starlette_request_duration_seconds_count{$selector,path!~"$probes"}[$window]))
  latencyQuantile: |-
    sum by ($by) (rate(starlette_request_duration_seconds_sum{$selector,path!~"$probes"}[$window]))
    / sum by ($by) (rate(starlette_request_duration_seconds_count{$selector,path!~"$probes"}[$window]))
    > (histogram_quantile($quantile, sum by ($by, le) (rate(starlette_request_duration_seconds_bucket{$selector,path!~"$probes"}[$window]))) >= 10)
    or histogram_quantile($quantile, sum by ($by, le) (rate(starlette_request_duration_seconds_bucket{$selector,path!~"$probes"}[$window])))
  rate: |-
    sum by ($by) (rate(starlette_request_duration_seconds_count{$selector,path!~"$probes"}[$window]))
  errors: |-
    (
      sum by ($by) (rate(starlette_request_duration_seconds_count{$selector,path!~"$probes",status_code=~"5.."}[$window]))
      or 0 * sum by ($by) (rate(starlette_request_duration_seconds_count{$selector,path!~"$probes"}[$window]))
    )
    / sum by ($by) (rate(starlette_request_duration_seconds_count{$selector,path!~"$probes"}[$window]))
  rejections: |-
    sum by ($by) (rate(starlette_request_duration_seconds_count{$selector,path!~"$probes",status_code=~"4..",status_code!="429"}[$window]))
    or 0 * sum by ($by) (rate(starlette_request_duration_seconds_count{$selector,path!~"$probes"}[$window]))
  inFlight: |-
    sum by ($by) (rate(starlette_request_duration_seconds_sum{$selector,path!~"$probes"}[$window])) > 0
    or clamp_min(sum by ($by) (starlette_requests_in_progress{$selector}) - 1, 0)
  finished: |-
    sum by ($by) (starlette_request_duration_seconds_count{$selector,path!~"$probes"})
  latencySum: |-
    sum by ($by) (starlette_request_duration_seconds_sum{$selector,path!~"$probes"})
