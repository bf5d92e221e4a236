# Any server that no other profile recognises.
apiVersion: trimtab/v1
kind: ServerProfile
name: http
routes:
  - class: cheap
    onAnyServer: true
    match:
      - GET /**/(health|healthz|livez|readyz|live|ready|ping|metrics|version|info|docs|openapi.json)
      - GET /v1/models/**
      - POST /**/(tokenize|detokenize|count_tokens|input_tokens|load_lora_adapter|unload_lora_adapter)
      - POST|PUT /**/cancel
      - POST /grpc.(health|reflection).*/*
