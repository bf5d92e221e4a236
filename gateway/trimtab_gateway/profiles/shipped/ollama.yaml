# Ollama. It reports which models are in memory, but neither its load nor its slots.
apiVersion: trimtab/v1
kind: ServerProfile
name: ollama
extends: openai
llm: true
batches: false # it embeds one request at a time
recognise:
  model: { owner: library } # the default namespace
  pages:
    - path: /api/ps
      matches: '\A\{"models":\s*\[\s*(\]|\{"name":)'
      ifModels: { nameContains: ":" }
load: { path: /api/ps, format: ollama }
models:
  aliases: tag
  swaps: true
  listing: { route: GET /api/tags, field: models }
cache: { sharedPrefixes: false, onlyInSlots: true }
routes:
  - class: inference
    repeatable: true
    match: [POST /api/chat]
    prompt: { fields: [messages], outputLimit: options.num_predict, streamsByDefault: true }
  - class: inference
    repeatable: true
    match: [POST /api/generate]
    prompt: { fields: [system, context, prompt], outputLimit: options.num_predict, streamsByDefault: true }
  - class: inference
    repeatable: true
    match: [POST /api/(embed|embeddings)]
  - class: cheap
    usesModel: false
    match: [GET /, GET /api/version] # its command line first checks the root
  - class: cheap
    match: [GET /api/(tags|ps), POST /api/show]
  - class: command
    fleet: refuse
    onAnyServer: true
    match: [/api/(pull|create|copy|delete)]
  - class: command
    onAnyServer: true
    match: [/api/(push|blobs|me|signout|user|experimental)]
