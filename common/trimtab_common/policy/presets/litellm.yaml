summary: 'LiteLLM proxy, one instance per deployment'
source: 'wheel, types/integrations/prometheus.py'
metrics: :4000/metrics
requires:
  - litellm_deployment_total_requests_total
notes:
  - >-
    Set `instances.key: model_id`, which identifies a deployment in all of the proxy's metrics, and `instances.endpoint:
    "{api_base}"`. List the hosts in `instances.allow`.
  - >-
    The proxy needs `callbacks: [prometheus]`, and `require_auth_for_metrics_endpoint: false` unless Prometheus sends
    its key.
  - >-
    Timeouts, rate limits, authentication failures, missing models and 5xx responses count as errors. Other 4xx
    responses are client errors.
  - >-
    Older proxies report latency per model, without `model_id`. Only a deployment's request rate and errors are then
    available.
  - >-
    There are no CPU or memory signals, because the deployments run on other hosts.
  - >-
    The latency buckets are wide (2, 5, 10, 30 and 60 s), so the quantile may read up to three times too high.
cannot_show:
  inFlight: >-
    the time of failed requests is left out
age: |-
  max by ($by) (timestamp(litellm_deployment_total_requests_total{$selector}))
queries:
  latency: |-
    sum by ($by) (rate(litellm_llm_api_latency_metric_sum{$selector}[$window]))
    / sum by ($by) (rate(litellm_llm_api_latency_metric_count{$selector}[$window]))
  latencyQuantile: |-
    histogram_quantile($quantile, sum by ($by, le) (rate(litellm_llm_api_latency_metric_bucket{$selector}[$window])))
  ttft: |-
    histogram_quantile($quantile, sum by ($by, le) (rate(litellm_llm_api_time_to_first_token_metric_bucket{$selector}[$window])))
  rate: |-
    sum by ($by) (rate(litellm_deployment_total_requests_total{$selector}[$window]))
  errors: |-
    (
      sum by ($by) (rate(litellm_deployment_failure_responses_total{$selector,exception_status=~"|None|401|403|404|408|429|5.."}[$window]))
      or 0 * sum by ($by) (rate(litellm_deployment_total_requests_total{$selector}[$window]))
    )
    / sum by ($by) (rate(litellm_deployment_total_requests_total{$selector}[$window]))
  rejections: |-
    sum by ($by) (rate(litellm_deployment_failure_responses_total{$selector,exception_status=~"4..",exception_status!~"401|403|404|408|429"}[$window]))
    or 0 * sum by ($by) (rate(litellm_deployment_total_requests_total{$selector}[$window]))
  inFlight: |-
    sum by ($by) (rate(litellm_llm_api_latency_metric_sum{$selector}[$window]))
  finished: |-
    sum by ($by) (litellm_llm_api_latency_metric_count{$selector})
  latencySum: |-
    sum by ($by) (litellm_llm_api_latency_metric_sum{$selector})
