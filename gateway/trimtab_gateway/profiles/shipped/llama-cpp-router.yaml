# llama-server in router mode.
apiVersion: trimtab/v1
kind: ServerProfile
name: llama-cpp-router
extends: llama-cpp
recognise:
  model: { owner: llamacpp, has: status }
load: { path: /v1/models, format: llama-cpp-router }
models: { acceptsAnyName: false, swaps: true }
