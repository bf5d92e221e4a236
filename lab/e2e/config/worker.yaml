# A JSON patch that adds model/worker.py to the pods of model.yaml. Trimtab's image has the client library.
- op: add
  path: /spec/template/spec/containers/-
  value:
    name: worker
    image: "$image"
    command: [python, /app/worker.py, "$policy", "$redis_url", "$path"]
    resources: { requests: { cpu: 10m, memory: 64Mi } }
    volumeMounts: [{ name: app, mountPath: /app, readOnly: true }]
- op: add
  path: /spec/template/spec/volumes
  value: [{ name: app, hostPath: { path: "$app" } }]
