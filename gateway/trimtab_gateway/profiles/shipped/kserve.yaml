# The Open Inference Protocol (KServe v2) of Triton, MLServer and KServe. Their gRPC ports cannot be recognised.
apiVersion: trimtab/v1
kind: ServerProfile
name: kserve
title: KServe protocol
recognise:
  pages: [{ path: /v2, matches: '"extensions"\s*:\s*\[' }]
ready: { path: /v2/health/ready }
models:
  listing: { route: POST /v2/repository/index, where: { state: READY } }
routes:
  - class: inference
    repeatable: true
    stateField: sequence_id
    match:
      - POST /v2/models/{model}(/versions/*)?/(infer|generate|explain)(_stream)?
      - POST /v1/models/{model}:(predict|explain)
  - class: command
    fleet: refuse
    onAnyServer: true
    match:
      - /v2/repository/models
  - class: command
    onAnyServer: true
    match:
      - /v2/*sharedmemory
      - POST|PUT|PATCH|DELETE /v2/(logging|trace|models/*/trace)
      - /inference.GRPCInferenceService/(RepositoryModel*|*SharedMemory*register|TraceSetting|LogSettings)
      - /inference.*ModelRepositoryService/RepositoryModel*
      - /tensorflow.serving.ModelService/HandleReloadConfigRequest
  - class: cheap
    usesModel: false
    match: [GET /v2, GET /v2/health/*]
  - class: cheap
    match:
      - GET /v2/models/stats
      - GET /v2/models/{model}/**
  - class: cheap
    onAnyServer: true
    match:
      - GET /v2/**
      - POST /v2/repository/index
      - POST /inference.*/(Server*|Model(Ready|Metadata|Config|Statistics)|Repository*|*SharedMemory*|*Setting*)
      - POST /tensorflow.serving.*/GetModel*
