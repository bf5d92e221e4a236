summary: SGLang
source: 'wheel 1.0.1, srt/observability/metrics_collector.py and http_request_metrics.py'
port: 30000
metrics: /metrics
extends: [kubernetes]
llm: true
requires:
  - sglang:num_running_reqs
  - sglang:e2e_request_latency_seconds_count
notes:
  - >-
    Needs `--enable-metrics`.
  - >-
    POST requests with a 5xx response count as errors. sglang:num_aborted_requests_total counts client cancellations,
    and is not used.
  - >-
    Gauges count each data-parallel rank once, however many schedulers report it. Keep labels such as tp_rank out of the
    selector, because the counters do not have them.
  - >-
    With prefill and decode disaggregated, requests that wait for KV cache, its transfer or the bootstrap handshake
    count as queued.
  - >-
    `cacheTokens` is the KV cache pool on the GPU. State a hierarchical cache in `routing.offloadedCacheTokens`.
  - >-
    `engines` does not count the ranks of `--enable-dp-attention`, because the metrics omit those on other nodes. Set
    `routing.dataParallelSize` to `--dp-size` for them.
cannot_show:
  errors: >-
    a stream that is refused, as with --max-queued-requests, gets status 200 and does not count as an error
  rate: >-
    refused streams are left out
age: |-
  max by ($by) (timestamp(sglang:num_running_reqs{$selector}))
queries:
  cpu: null
  latency: |-
    sum by ($by) (rate(sglang:e2e_request_latency_seconds_sum{$selector}[$window]))
    / sum by ($by) (rate(sglang:e2e_request_latency_seconds_count{$selector}[$window]))
  latencyQuantile: |-
    histogram_quantile($quantile, sum by ($by, le) (rate(sglang:e2e_request_latency_seconds_bucket{$selector}[$window])))
  ttft: |-
    histogram_quantile($quantile, sum by ($by, le) (rate(sglang:time_to_first_token_seconds_bucket{$selector}[$window])))
  itl: |-
    histogram_quantile($quantile, sum by ($by, le) (rate(sglang:inter_token_latency_seconds_bucket{$selector}[$window])))
    or histogram_quantile($quantile, sum by ($by, le) (rate(sglang:time_per_output_token_seconds_bucket{$selector}[$window])))
  rate: |-
    sum by ($by) (rate(sglang:e2e_request_latency_seconds_count{$selector}[$window]))
    + (sum by ($by) (rate(sglang:http_responses_total{$selector,method="POST",status_code=~"5.."}[$window])) or 0 * sum by ($by) (rate(sglang:e2e_request_latency_seconds_count{$selector}[$window])))
    or sum by ($by) (rate(sglang:http_responses_total{$selector,method="POST",status_code=~"5.."}[$window]))
  errors: |-
    (
      sum by ($by) (rate(sglang:http_responses_total{$selector,method="POST",status_code=~"5.."}[$window]))
      or 0 * sum by ($by) (rate(sglang:http_responses_total{$selector,method="POST"}[$window]))
    )
    / sum by ($by) (rate(sglang:http_responses_total{$selector,method="POST"}[$window]))
  rejections: |-
    sum by ($by) (rate(sglang:http_responses_total{$selector,method="POST",status_code=~"4..",status_code!="429"}[$window]))
    or 0 * sum by ($by) (rate(sglang:http_responses_total{$selector,method="POST"}[$window]))
  responses: |-
    sum by ($by) (rate(sglang:http_responses_total{$selector,method="POST"}[$window]))
  inFlight: |-
    sum by ($by) (rate(sglang:e2e_request_latency_seconds_sum{$selector}[$window])) > 0
    or sum by ($by) (max by ($by, dp_rank) (sglang:num_running_reqs{$selector,priority=""}))
    + sum by ($by) (
      max by ($by, dp_rank) (sglang:num_queue_reqs{$selector,priority=""})
      or label_replace(max by ($by, dp_rank) (sglang:num_decode_prealloc_queue_reqs{$selector,priority=""}), "stage", "decode_prealloc", "", "")
      or label_replace(max by ($by, dp_rank) (sglang:num_decode_transfer_queue_reqs{$selector,priority=""}), "stage", "decode_transfer", "", "")
      or label_replace(max by ($by, dp_rank) (sglang:num_prefill_bootstrap_queue_reqs{$selector,priority=""}), "stage", "prefill_bootstrap", "", "")
      or label_replace(max by ($by, dp_rank) (sglang:num_prefill_prealloc_queue_reqs{$selector,priority=""}), "stage", "prefill_prealloc", "", "")
    )
  queue: |-
    sum by ($by) (
      max by ($by, dp_rank) (sglang:num_queue_reqs{$selector,priority=""})
      or label_replace(max by ($by, dp_rank) (sglang:num_decode_prealloc_queue_reqs{$selector,priority=""}), "stage", "decode_prealloc", "", "")
      or label_replace(max by ($by, dp_rank) (sglang:num_decode_transfer_queue_reqs{$selector,priority=""}), "stage", "decode_transfer", "", "")
      or label_replace(max by ($by, dp_rank) (sglang:num_prefill_bootstrap_queue_reqs{$selector,priority=""}), "stage", "prefill_bootstrap", "", "")
      or label_replace(max by ($by, dp_rank) (sglang:num_prefill_prealloc_queue_reqs{$selector,priority=""}), "stage", "prefill_prealloc", "", "")
    )
  arrived: |-
    sum by ($by) (sglang:e2e_request_latency_seconds_count{$selector})
    + sum by ($by) (max by ($by, dp_rank) (sglang:num_running_reqs{$selector,priority=""}))
    + sum by ($by) (
      max by ($by, dp_rank) (sglang:num_queue_reqs{$selector,priority=""})
      or label_replace(max by ($by, dp_rank) (sglang:num_decode_prealloc_queue_reqs{$selector,priority=""}), "stage", "decode_prealloc", "", "")
      or label_replace(max by ($by, dp_rank) (sglang:num_decode_transfer_queue_reqs{$selector,priority=""}), "stage", "decode_transfer", "", "")
      or label_replace(max by ($by, dp_rank) (sglang:num_prefill_bootstrap_queue_reqs{$selector,priority=""}), "stage", "prefill_bootstrap", "", "")
      or label_replace(max by ($by, dp_rank) (sglang:num_prefill_prealloc_queue_reqs{$selector,priority=""}), "stage", "prefill_prealloc", "", "")
    )
  # The ITL histogram is only for older versions, because it misses the first 50 tokens of a non-streamed answer.
  tokens: |-
    sum by ($by) (max by ($by, dp_rank) (rate(sglang:realtime_tokens_total{$selector,mode="decode"}[$window])))
    or sum by ($by) (rate(sglang:inter_token_latency_seconds_count{$selector}[$window]))
    or sum by ($by) (rate(sglang:time_per_output_token_seconds_count{$selector}[$window]))
  itlMean: |-
    sum by ($by) (rate(sglang:inter_token_latency_seconds_sum{$selector}[$window])) / sum by ($by) (rate(sglang:inter_token_latency_seconds_count{$selector}[$window]))
    or sum by ($by) (rate(sglang:time_per_output_token_seconds_sum{$selector}[$window])) / sum by ($by) (rate(sglang:time_per_output_token_seconds_count{$selector}[$window]))
  prefillTokens: |-
    sum by ($by) (rate(sglang:prompt_tokens_total{$selector}[$window])) - sum by ($by) (rate(sglang:cached_tokens_total{$selector}[$window]))
    or sum by ($by) (rate(sglang:prompt_tokens_total{$selector}[$window]))
  cacheTokens: |-
    sum by ($by) (max by ($by, dp_rank) (sglang:max_total_num_tokens{$selector}))
  # With DP attention, only the first rank has a tp_rank of 0. Series that have ended are left out.
  engines: |-
    min by ($by) (count by ($by, instance, model_name) (
      max by ($by, instance, model_name, dp_rank) (timestamp(sglang:max_total_num_tokens{$selector,tp_rank=~"0|"}))
      > on ($by, instance, model_name) group_left ()
      (max by ($by, instance, model_name) (timestamp(sglang:max_total_num_tokens{$selector})) - 5)
    ))
  cacheHitRate: |-
    sum by ($by) (rate(sglang:cached_tokens_total{$selector}[$window])) / sum by ($by) (rate(sglang:prompt_tokens_total{$selector}[$window]))
