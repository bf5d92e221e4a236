# vLLM and vLLM-Omni. Their metrics need no API key.
apiVersion: trimtab/v1
kind: ServerProfile
name: vllm
extends: openai
llm: true
keepsConnections: true
recognise:
  model: { owner: vllm }
  pages: [{ path: /metrics, matches: "^vllm:" }]
load: { path: /metrics, format: vllm }
models: { aliases: none }
routes:
  - class: inference
    repeatable: true
    match:
      - POST /(inference/v1/generate|cohere/v2/chat)
  - class: inference
    match: [POST /v1/systemone]
  - class: cheap
    match: [GET /tokenizer_info]
  - class: command
    fleet: repeat
    clearsPrefixCache: true
    match: [/reset_prefix_cache]
  - class: command
    fleet: repeat
    match: [/reset_(mm|encoder)_cache]
  - class: command
    fleet: refuse
    onAnyServer: true
    match:
      - /(sleep|wake_up|pause|resume|abort_request(s)?|collective_rpc|scale_elastic_ep|(start|stop)_profile)
      - /(update_*weight*|init_weight*|*_weight_update|*_weight_transfer_engine|release_*memory*)
      - /v1/omni/(sleep|wakeup|wake_up)
      - /v1/unload_lora_adapter
  - class: command
    fleet: refuse
    match: [/(init|start|finish|shutdown|destroy|send|post_process)_(draft_)?weight*]
  - class: command
    onAnyServer: true
    match:
      - /(reset_*cache|inference/v1/abort_requests|fault_tolerance|adapters|server_info)
      - /v1/load_lora_adapter
