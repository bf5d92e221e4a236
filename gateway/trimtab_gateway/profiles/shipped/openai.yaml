# Any server that lists its models at /v1/models. The routes are OpenAI's, and the usual additions to them.
apiVersion: trimtab/v1
kind: ServerProfile
name: openai
title: OpenAI-compatible
models: { aliases: adapter }
state:
  ids: [id, previous_response_id]
  mayBeShared: true
routes:
  - class: inference
    repeatable: true
    match:
      - POST (/v1|/v2)?/(chat/completions(/batch)?|completions|messages|moderations)
      - POST (/v1|/v2)?/(embedding(s)?|embed|rerank(ing)?|score|classify|pooling|generative_scoring|encode)
      - POST (/v1|/v2)?/audio/(transcriptions|translations)
  - class: inference
    match:
      - POST (/v1|/v2)?/audio/(generate|speech/batch)
      - GET|POST (/v1|/v2)?/(generate|realtime|tts|audio/speech(/stream)?)
      - POST /v1/(videos/sync|video/generations)
  - class: inference
    issues: [id]
    refusesBeforeWork: true # OpenAI's SDKs resend these requests after a 503 too
    match:
      - GET|POST (/v1|/v2)?/responses
      - POST (/v1|/v2)?/images/(generations|edits|variations)
  - class: inference
    refusesBeforeWork: true
    match: ["POST (/v1|/v2)?/responses/compact"]
    prompt: { fields: [instructions, input] }
  - class: inference
    issues: [id]
    startsTask: true
    outcome: &task
      path: /v1/videos/{id}
      field: status
      succeeded: [completed, succeeded]
      failed: [failed, expired]
      cancelled: [cancelled, canceled, deleted]
      error: error
    match:
      - POST /v1/videos(/{id}/remix)?
  - class: inference
    issues: [id]
    startsTask: true
    outcome: { <<: *task, path: "/v1/meshes/{id}" }
    match:
      - POST /v1/meshes
  - class: inference
    issues: [id]
    startsTask: true
    match:
      - POST (/v2)?/(videos|meshes)
  - class: cheap
    usesModel: false
    match:
      - GET /
      - GET /((v1/)?health|ping|ready|version)
  - class: cheap
    match:
      - POST (/v1|/v2)?/(tokenize|detokenize|messages/count_tokens|responses/input_tokens)
      - GET /(models|metrics|v1/audio/voices)
      - GET /v1/models/**
      - GET|POST|DELETE /v1/responses/{id}(/cancel|/input_items)?
      - GET|DELETE /v1/(videos|meshes)/{id}
      - GET /v1/(videos|meshes|images)/{id}/content
  - class: listing
    match:
      - GET (/v1|/v2)?/(videos|meshes)
