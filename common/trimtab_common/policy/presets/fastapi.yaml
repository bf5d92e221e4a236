summary: FastAPI or Starlette with prometheus-fastapi-instrumentator
source: 'wheel 8.1.0, metrics.py and instrumentation.py'
port: 8000
metrics: /metrics
extends: [kubernetes]
requires:
  - http_request_duration_seconds_count
notes:
  - >-
    Serve /metrics from an `async def` endpoint. That of the instrumentator's `expose()` waits for a thread once 40
    requests are open, so scrapes time out in an overload.
  - >-
    With several workers in one pod (`uvicorn --workers`, gunicorn), set `PROMETHEUS_MULTIPROC_DIR` to an empty
    directory. Otherwise each scrape reaches a different worker, and all rates are wrong.
  - >-
    Set `should_instrument_requests_inprogress=True` so that a server that completes nothing still reports its requests
    in flight.
  - >-
    The quantile combines two histograms. One has a label for the path, but ends at 1 s. The other ends at 60 s, but
    includes probes, so its fastest requests are taken to be the probes and left out.
  - >-
    Probes cannot be subtracted from native histograms. There, the mean is used if it exceeds 20 times the quantile.
  - >-
    /metrics, common probes such as /health* and /ping, unmatched paths and the pods' HTTP probes are excluded.
  - >-
    If the server sheds load with 429, set `should_group_status_codes=False`. Otherwise a 429 looks like any other 4xx,
    and counts among the `rejections`.
async_page: |-
  remove the instrumentator's `.expose(app)`, and add:

  import os
  from fastapi.responses import Response
  from prometheus_client import CONTENT_TYPE_LATEST, REGISTRY, generate_latest, multiprocess

  @app.get("/metrics", include_in_schema=False)
  async def metrics() -> Response:
      has_workers = "PROMETHEUS_MULTIPROC_DIR" in os.environ
      source = multiprocess.MultiProcessCollector(None) if has_workers else REGISTRY
      return Response(generate_latest(source), media_type=CONTENT_TYPE_LATEST)
cannot_show:
  errors: >-
    a stream that breaks after its headers counts as a success; the opentelemetry preset counts it as an error
fragments:
  count: |-
    sum by ($by) (rate(http_request_duration_seconds_count{$selector,handler!~"$probes|none"}[$window]))
  total: |-
    sum by ($by) (rate(http_request_duration_highr_seconds_count{$selector}[$window]))
  buckets: |-
    sum by ($by, le) (rate(http_request_duration_highr_seconds_bucket{$selector}[$window]))
age: |-
  max by ($by) (timestamp(http_request_duration_seconds_count{$selector}))
queries:
  latency: |-
    sum by ($by) (rate(http_request_duration_seconds_sum{$selector,handler!~"$probes|none"}[$window]))
    / sum by ($by) (rate(http_request_duration_seconds_count{$selector,handler!~"$probes|none"}[$window]))
  latencyQuantile: |-
    histogram_quantile(
      $quantile,
      sum by ($by, le) (rate(http_request_duration_seconds_bucket{$selector,handler!~"$probes|none",le!=""}[$window]))
      + on ($by) group_left () 0 * $total
      or clamp_min($buckets - on ($by) group_left () clamp_min($total - $count, 0), 0)
    )
    or sum by ($by) (rate(http_request_duration_seconds_sum{$selector,handler!~"$probes|none"}[$window])) / $count
    > 20 * histogram_quantile($quantile, $buckets)
    or histogram_quantile($quantile, $buckets)
  rate: |-
    sum by ($by) (rate(http_request_duration_seconds_count{$selector,handler!~"$probes|none"}[$window]))
  errors: |-
    (
      sum by ($by) (rate(http_requests_total{$selector,handler!~"$probes|none",status=~"5.."}[$window]))
      or 0 * sum by ($by) (rate(http_requests_total{$selector,handler!~"$probes|none"}[$window]))
    )
    / sum by ($by) (rate(http_requests_total{$selector,handler!~"$probes|none"}[$window]))
  rejections: |-
    sum by ($by) (rate(http_requests_total{$selector,handler!~"$probes|none",status=~"4..",status!="429"}[$window]))
    or 0 * sum by ($by) (rate(http_requests_total{$selector,handler!~"$probes|none"}[$window]))
  inFlight: |-
    sum by ($by) (rate(http_request_duration_seconds_sum{$selector,handler!~"$probes|none"}[$window])) > 0
    or sum by ($by) (http_requests_inprogress{$selector})
    or sum by ($by) (rate(http_request_duration_seconds_sum{$selector,handler!~"$probes|none"}[$window]))
  arrived: |-
    sum by ($by) (http_request_duration_seconds_count{$selector,handler!~"$probes|none"})
  finished: |-
    sum by ($by) (http_request_duration_seconds_count{$selector,handler!~"$probes|none"})
  latencySum: |-
    sum by ($by) (http_request_duration_seconds_sum{$selector,handler!~"$probes|none"})
