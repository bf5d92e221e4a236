# Durations are shorter than the defaults, because the example runs for only a minute.
# `compare.py` adjusts the SLO to your machine.
apiVersion: trimtab/v1
kind: LoadPolicy
metadata: {name: vllm, namespace: example}
spec:
  mode: enforce
  interval: 1s
  instances:
    selector: {job: vllm}
    key: instance
    endpoint: "http://{instance}"
  signals: {preset: vllm, window: 5s, freshFor: 10s}
  slo: {latency: 100ms}
  routing: {}
