# Cog. It runs a prediction in the background for `Prefer: respond-async`, and answers 409 while it is busy.
apiVersion: trimtab/v1
kind: ServerProfile
name: cog
title: Cog
recognise:
  pages: [{ path: /health-check, matches: '"status"\s*:\s*"STARTING"|"setup"\s*:' }]
ready: { path: /health-check, matches: '"status"\s*:\s*"(READY|BUSY)"' }
load: { path: /health-check, busy: '"status"\s*:\s*"BUSY"' }
state:
  ids: [prediction]
routes:
  - class: inference
    issues: [id]
    outcome: { field: status, failed: [failed], cancelled: [canceled], error: error }
    match:
      - POST /(predictions|trainings)
      - PUT /(predictions|trainings)/{prediction}
  - class: cheap
    match:
      - GET /(health-check)?
      - POST /(predictions|trainings)/{prediction}/cancel
  - class: command
    onAnyServer: true
    match: [/shutdown]
