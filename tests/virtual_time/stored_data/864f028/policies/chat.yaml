apiVersion: trimtab/v1
kind: LoadPolicy
metadata: {name: chat, namespace: models}
spec:
  instances:
    selector: {namespace: models, service: chat}
    endpoint: "http://{pod_ip}:8000"
  signals: {preset: fastapi}
  slo: {latency: 500ms}
  routing: {}
  concurrency: {queue: chat}
  scaling:
    scaleTargetRef: {name: chat}
    minReplicas: {from: 3, to: 6}
    maxReplicas: {from: 6, to: 12}
