# The policy of model.yaml before any edit. Its timings are shorter than the defaults, to keep the run short.
apiVersion: trimtab/v1
kind: LoadPolicy
metadata: { name: model-service, namespace: serving }
spec:
  mode: enforce
  interval: 5s
  instances:
    selector: { namespace: serving, service: model-service }
    endpoint: "http://{pod_ip}:8000"
  signals: { preset: fastapi, window: 30s }
  slo: { latency: 1s }
  routing: {}
  concurrency: { queue: model_requests, perInstance: 2 }
  scaling:
    scaleTargetRef: { kind: Deployment, name: model-service }
    minReplicas: 2
    maxReplicas: 10
    cpu: { target: 70 }
    memory: { target: 80 }
    demand: null # until an edit turns it on, so that the HPA scales on CPU
    steps: { lowerEvery: 30s }
