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
combine: # these apply on any server, after its own
  - match: [POST /v1/embeddings] # OpenAI
    input: input
    text: true
    output: data
    index: index
    usage: [usage]
  - match: [POST /api/embed] # Ollama
    input: input
    text: true
    output: embeddings
    usage: [prompt_eval_count]
    shared: [model, total_duration, load_duration]
  - match: ["POST /v1/models/*:predict"] # KServe v1
    input: instances
    output: predictions
  - &mlflow { match: [POST /invocations], input: instances, output: predictions }
  - { <<: *mlflow, input: inputs }
  - { <<: *mlflow, input: dataframe_records }
  - { <<: *mlflow, input: dataframe_split.data, rowNumbers: dataframe_split.index }
