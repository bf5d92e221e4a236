# SGLang. It has metrics only with --enable-metrics, and accepts some commands by GET.
apiVersion: trimtab/v1
kind: ServerProfile
name: sglang
extends: openai
llm: true
recognise:
  model: { owner: sglang }
  pages: [{ path: /metrics, matches: "^sglang:" }]
load: { path: /metrics, format: sglang }
routes:
  - class: inference
    repeatable: true
    stateField: session_params
    match: [POST /generate]
    prompt: { fields: [lora_path, text, input_ids], outputLimit: sampling_params.max_new_tokens, ignoresRank: true }
  - class: cheap
    match: [GET /model_info, GET /get_model_info]
  - class: command
    fleet: repeat
    clearsPrefixCache: true
    onAnyServer: true
    match: [/flush_cache]
  - class: command
    fleet: repeat
    match: [/clear_hicache_storage_backend]
  - class: command
    fleet: refuse
    onAnyServer: true
    match:
      - /((pause|continue)_generation|resume_memory_occupation|set_internal_state)
      - /(destroy_weight*|send_weights*|post_process_weights|unload_lora_adapter)
  - class: command
    onAnyServer: true
    match:
      - /(slow_down|freeze_gc|*hicache*|weight(s)?_checker|get_weights_by_name|get_server_info)
      - /(configure_logging|*_expert_distribution_record|load_lora_adapter*)
