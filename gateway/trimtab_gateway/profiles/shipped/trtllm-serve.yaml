# TensorRT-LLM's server.
apiVersion: trimtab/v1
kind: ServerProfile
name: trtllm-serve
extends: openai
llm: true
recognise:
  model: { owner: tensorrt_llm }
  pages:
    - path: /prometheus/metrics
      matches: "^(# TYPE )?trtllm_num_requests_running[{ ]" # a gauge with labels has only its comments until the first request
      ifModels: { owner: tensorrt_llm }
load:
  path: /prometheus/metrics
  format: prometheus
  running: trtllm_num_requests_running
  waiting: trtllm_num_requests_waiting
  kvCacheUsage: trtllm_kv_cache_utilization
models: { aliases: none }
