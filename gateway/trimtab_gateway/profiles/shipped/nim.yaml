# NIM for LLMs 1.x. Other servers have its owner too, so only the page identifies it.
apiVersion: trimtab/v1
kind: ServerProfile
name: nim
extends: openai
llm: true
recognise:
  pages:
    - path: /v1/metrics
      matches: "^(# TYPE )?num_requests_running[{ ]" # a gauge with labels has only its comments until the first request
      ifModels: { owner: system }
load:
  path: /v1/metrics
  format: prometheus
  running: num_requests_running
  waiting: num_requests_waiting
  kvCacheUsage: gpu_cache_usage_perc
models: { aliases: none }
