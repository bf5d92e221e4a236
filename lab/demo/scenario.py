"""The demo's scenario: its phases, SLO, policy and Deployment."""

from lab.clients.load import Phase

TRIMTAB = "Trimtab"
ENVOY = "Envoy"
SIDES = (TRIMTAB, ENVOY)

NAMESPACE = "models"
SERVICE = "llm"
POLICY = f"{NAMESPACE}/{SERVICE}"
PORT = 8000
SEED = 7

REPLICAS = 4
MAX_REPLICAS = 12
POD_STARTUP_SECONDS = 8.0
"""How long an added pod takes to become ready. Real ones take minutes, which would not fit into the demo."""
FAILING_INDEX = 0
"""The server that fails in each fleet."""

TTFT_SLO_SECONDS = 2.0
ITL_SLO_SECONDS = 0.1
"""Both SLOs are those of `policies/vllm.yaml`."""

WARM_UP = "warm-up"
STEADY = "steady"
FAILURE = "server fails"
SURGE = "surge"
SCALED_OUT = "scaled out"
BASE_RPS = 6.0
SURGE_RPS = 18.0
PHASES = (
    Phase(WARM_UP, 10.0, BASE_RPS),
    Phase(STEADY, 20.0, BASE_RPS),
    Phase(FAILURE, 20.0, BASE_RPS),
    Phase(SURGE, 25.0, SURGE_RPS),
    Phase(SCALED_OUT, 15.0, SURGE_RPS),
)
"""Rates are in requests/s per load balancer."""
BASE_LOAD_PHASES = (STEADY, FAILURE)
SURGE_PHASES = (SURGE, SCALED_OUT)
MEASURED_PHASES = (*BASE_LOAD_PHASES, *SURGE_PHASES)
DESCRIPTIONS = {
    WARM_UP: "the caches fill; not measured",
    STEADY: "all servers are healthy",
    FAILURE: "one server answers every new request with 503, and stays ready",
    SURGE: "the server recovers, and the load rises beyond the fleet's capacity",
    SCALED_OUT: "the same load, with the replicas that were added",
}
KEEP_RUNNING_PHASES = (Phase("kept", 24 * 3600.0, BASE_RPS),)
"""The load that continues after the demo with --keep."""


def policy_text(port: int) -> str:
    """Return the policy's YAML for model servers that listen on `port`. Its periods are shortened for the demo."""
    return f"""\
apiVersion: trimtab/v1
kind: LoadPolicy
metadata: {{name: {SERVICE}, namespace: {NAMESPACE}}}
spec:
  interval: 2s
  instances:
    selector: {{namespace: {NAMESPACE}, service: {SERVICE}}}
    endpoint: "http://{{pod_ip}}:{port}"
  signals: {{preset: vllm, window: 10s}}
  slo: {{ttft: {TTFT_SLO_SECONDS:g}s, itl: {1000 * ITL_SLO_SECONDS:g}ms}}
  routing: {{slowStart: 5s}}
  concurrency: {{perInstance: 64, max: 512}}
  admission: {{}}
  scaling:
    scaleTargetRef: {{name: {SERVICE}}}
    minReplicas: {REPLICAS}
    maxReplicas: {{from: {REPLICAS}, to: {MAX_REPLICAS}}}
    cpu: {{target: 1000}}   # an HPA needs a metric, but CPU usage does not reflect an LLM server's load
    memory: null
    demand: null          # it needs an hour of history; the gateway's overload drives the scaling instead
    warmUp: {POD_STARTUP_SECONDS:g}s
    steps: {{replicas: 4, every: 4s}}
"""


def deployment() -> dict[str, object]:
    """Return the model servers' Deployment."""
    labels = {"app": SERVICE}
    container = {"name": "model", "image": "simulated-vllm", "resources": {"requests": {"cpu": "1"}}}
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
