"""The demo's scenario: its fleet, load phases, slowdown and policy."""

from __future__ import annotations

from lab.fleet import ServerSpec
from lab.load import GATEWAY, LEAST_REQUEST, ROUND_ROBIN, Phase

NAMESPACE = "models"
SERVICE = "model-service"
POLICY = f"{NAMESPACE}/{SERVICE}"
HPA = SERVICE
REPLICAS = 4
PORT = 8000
SEED = 7

SIDES = (ROUND_ROBIN, LEAST_REQUEST, GATEWAY)
"""Round robin in the client, and two Envoys: alone, and with Trimtab's picker."""

SLOTS = 4
SERVICE_SECONDS = 0.12
SPEEDS = (1.0, 0.9, 0.6, 0.4, 1.0)
"""Relative speed of each server, in start order. Servers added by scaling are as fast as the first."""
SERVER_SPECS = tuple(ServerSpec(SLOTS, SERVICE_SECONDS, speed) for speed in SPEEDS)

SLOWED_INDEX = 0
"""Index of the server that slows down: the fastest, which receives the most traffic."""
SLOWDOWN = 4.0

WARM_UP, STEADY, SLOW, DOUBLE = "warm-up", "steady", "one slow", "double load"
PHASES = (Phase(WARM_UP, 6.0, 40.0), Phase(STEADY, 12.0, 40.0), Phase(SLOW, 14.0, 40.0), Phase(DOUBLE, 22.0, 80.0))
"""Rates are in requests/s per load balancer. The warm-up is excluded from the results."""
MEASURED_PHASES = (STEADY, SLOW, DOUBLE)
KEEP_RUNNING_PHASES = (Phase("kept", 24 * 3600.0, 40.0),)
"""The load that continues after the demo with --keep."""

POLICY_TEXT = f"""\
apiVersion: trimtab/v1
kind: LoadPolicy
metadata: {{name: {SERVICE}, namespace: {NAMESPACE}}}
spec:
  interval: 1s                      # the demo lasts a minute: all times here are shorter than the defaults
  instances:
    selector: {{namespace: {NAMESPACE}, service: {SERVICE}}}
    key: pod
    endpoint: "http://{{pod_ip}}:PORT"
  signals:
    preset: fastapi
    window: 4s
    freshFor: 10s
    utilisation:
      query: >-
        sum by ($by) (rate(model_slot_busy_seconds_total{{$selector}}[$window]))
        / sum by ($by) (model_slots{{$selector}})
    cpu:                            # a busy slot stands for a busy core
      query: >-
        sum by ($by) (rate(container_cpu_usage_seconds_total{{$selector}}[$window]))
        / sum by ($by) (model_slots{{$selector}})
    memory: {{query: "sum by ($by) (container_memory_working_set_bytes{{$selector}}) / 4e9"}}
    inFlight: {{query: "sum by ($by) (http_requests_inprogress{{$selector}})"}}
  slo: {{latency: 600ms, quantile: 0.95, errors: 1%}}
  routing: {{slowAbove: 1s, ejectAfter: 2s, slowStart: 5s, validFor: 30s}}
  concurrency: {{queue: model_requests, perInstance: 8, min: 24, max: 64}}
  scaling:
    scaleTargetRef: {{kind: Deployment, name: {SERVICE}}}
    minReplicas: {{from: 4, to: 6}}
    maxReplicas: {{from: 4, to: 7}}   # no room until demand asks for it
    cpu: {{target: 70}}
    memory: {{target: 80}}
    steps: {{replicas: 2, every: 6s, lowerEvery: 5m}}
"""


def policy_text(port: int) -> str:
    """Return the policy's YAML for model servers that listen on `port`."""
    return POLICY_TEXT.replace("PORT", str(port))


def deployment() -> dict[str, object]:
    """Return the model servers' Deployment, which requests one core per slot."""
    labels = {"app": SERVICE}
    resources = {"requests": {"cpu": str(SLOTS), "memory": "4Gi"}, "limits": {"cpu": str(SLOTS), "memory": "4Gi"}}
    container = {"name": "model", "image": "model-server", "resources": resources}
    return {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": SERVICE, "namespace": NAMESPACE},
        "spec": {
            "replicas": REPLICAS,
            "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": {"containers": [container]}},
        },
    }
