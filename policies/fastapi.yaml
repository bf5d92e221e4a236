# yaml-language-server: $schema=./policy.schema.json
# A model behind FastAPI, with prometheus-fastapi-instrumentator. Most values are the defaults, spelled
# out because they are the ones that you are most likely to change. docs/policy-reference.md lists every field.
apiVersion: trimtab/v1
kind: LoadPolicy
metadata: {name: model-service, namespace: models}
spec:
  interval: 15s
  mode: observe                       # report only; change to `enforce` to apply decisions
  instances:
    selector: {namespace: models, service: model-service}   # Prometheus labels of this service's series
    key: pod                          # the label that identifies a server
    endpoint: "http://{pod_ip}:8000"  # the address published to clients
  signals:
    preset: fastapi                   # serve /metrics from an `async def` endpoint: docs/signals.md#metrics-under-load
  slo: {latency: 500ms, quantile: 0.95, errors: 1%}
  routing: {}                         # publish load balancing weights; remove the section to disable them
  concurrency: {queue: model_requests, perInstance: 5, min: 1, max: 200}   # Trimtab's own queue
  # backlog: {list: model_requests}   # scale for a plain Redis list that your own workers read
  # admission: {maxWait: 300ms}       # the gateway holds requests above the limit, and answers 429 after this long; {} derives that from the SLO
  scaling:
    scaleTargetRef: {kind: Deployment, name: model-service}   # Trimtab manages its HPA, or creates one
    minReplicas: 2                    # raised under load, up to maxReplicas; a range such as {from: 2, to: 6} caps it
    maxReplicas: {from: 10, to: 40}   # starts at 10 and may be raised to 40; a plain number is fixed
    cpu: {target: 70, between: [50, 85]}   # percent of the request; `between` lets Trimtab tune it
    # The HPA follows its highest target, whatever the load needs. Weights that fill the memory request, or a polling
    # core, take an idle fleet to maxReplicas; without a request or metrics-server, it never shrinks.
    # So remove `cpu` for a GPU model, and keep `memory` only if it falls as replicas are added (docs/hpa.md#targets).
    memory: {target: 80}              # remove both targets unless every container requests CPU and memory
    # demand: null                    # raise minReplicas only when the SLO is missed; by default, it follows the forecast load
    steps: {replicas: 4, percent: 50, every: 15s, lowerEvery: 1m}   # scale up and down as fast as an HPA
