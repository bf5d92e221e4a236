# Durations are shorter than the defaults, because the example runs for only a minute.
# `compare.py` adjusts the SLO to your machine.
apiVersion: trimtab/v1
kind: LoadPolicy
metadata: {name: embeddings, namespace: example}
spec:
  mode: enforce
  interval: 1s
  instances:
    selector: {job: embeddings}
    key: instance
    endpoint: "http://{instance}"
  signals: {preset: fastapi, window: 5s, freshFor: 10s, cpu: null, memory: null}
  slo: {latency: 100ms}
  routing: {}
