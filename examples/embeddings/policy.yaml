# The periods are shorter than the defaults, so that the tutorial takes only a minute.
apiVersion: trimtab/v1
kind: LoadPolicy
metadata: {name: embeddings, namespace: example}
spec:
  mode: enforce
  interval: 1s
  instances:
    selector: {namespace: example, service: embeddings}
    endpoint: "http://{instance}"
  signals: {preset: fastapi, window: 5s, cpu: null, memory: null}
  slo: {latency: 1s}
  routing: {slowStart: 1s}
  concurrency: {perInstance: 1}
  jobs: {}
