# LMDeploy.
apiVersion: trimtab/v1
kind: ServerProfile
name: lmdeploy
extends: openai
llm: true
recognise:
  model: { owner: lmdeploy }
  pages:
    - path: /metrics
      matches: "^(# TYPE )?lmdeploy:num_requests_running[{ ]" # a gauge with labels has only its comments until the first request
load:
  path: /metrics
  format: prometheus
  running: lmdeploy:num_requests_running
  waiting: lmdeploy:num_requests_waiting
  kvCacheUsage: lmdeploy:gpu_cache_usage_perc
models: { aliases: none }
