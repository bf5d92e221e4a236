# The task API of the service `video`, as its user would describe it.
apiVersion: trimtab/v1
kind: ServerProfile
name: renderer
recognise:
  pages: [{ path: /openapi.json, matches: Renderer }]
state:
  ids: [render_id]
routes:
  - class: inference
    match: [POST /renders]
    issues: [render_id]
    startsTask: true
    outcome: { path: "/renders/{render_id}", field: state, succeeded: [done], failed: [error] }
  - class: cheap
    match:
      - GET /renders/{render_id}
