# llama-server with one model. /metrics and /slots would wake it from --sleep-idle-seconds, so they are not read.
apiVersion: trimtab/v1
kind: ServerProfile
name: llama-cpp
extends: openai
llm: true
recognise:
  model: { owner: llamacpp }
load: { path: /props, slots: total_slots }
models: { aliases: listed, acceptsAnyName: true }
# With --parallel and without --kv-unified, each slot has a context of its own, but the server does not report that.
cache: { sharedPrefixes: false, sharedContext: true }
routes:
  - class: inference
    repeatable: true
    match:
      - POST (/v1|/v2)?/completion
    prompt: { fields: [prompt], outputLimit: n_predict }
  - class: inference
    repeatable: true
    match:
      - POST (/v1|/v2)?/infill
    prompt: { fields: [input_extra, input_prefix], outputLimit: n_predict }
  - class: cheap
    match:
      - GET /props
      - POST (/v1|/v2)?/apply-template
  - class: command
    fleet: refuse
    onAnyServer: true
    match: [/models/unload]
  - class: command
    onAnyServer: true
    match:
      - /(slots|models/load|cors-proxy)
      - POST|PUT|PATCH|DELETE /(props|lora-adapters|tools)
