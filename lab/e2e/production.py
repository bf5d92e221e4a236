"""Check TLS, API keys, the access log, jobs, IPv6 and the image's `serve`, under a user id that no image knows."""

import json
import secrets
from collections.abc import Iterator

import requests
import yaml

from lab.cluster.certificates import Authority
from lab.e2e.cluster import CONTROLLER, GATEWAY, NAMESPACE, SERVERS, Cluster, Deployment
from lab.e2e.commands import poll, run
from lab.e2e.images import TRIMTAB_IMAGE
from lab.e2e.install import POLICY_FILE, add_jobs_to_policy
from lab.e2e.jobs import wait_until_jobs_are_accepted
from lab.e2e.load import READ_TIMEOUT_SECONDS, send_chat
from lab.e2e.paths import SOURCE, STATE
from lab.e2e.server import PORT
from lab.e2e.verdict import OK, Route, Verdict
from lab.mocks.llm.api import CHAT_PATH
from lab.mocks.llm.prompts import MODEL

USER_ID = 1000680000
"""Like those that OpenShift assigns."""
TENANT = "search-team"
LOG_TIMEOUT_SECONDS = 10.0
SERVE = Deployment("serve", 1)
KUBECTL = ("kubectl", f"--namespace={NAMESPACE}")


def check_production_features(cluster: Cluster) -> Iterator[Verdict]:
    """Turn the features on with the chart's values, and use them. They stay on, so this must be the last event."""
    key = secrets.token_hex(16)
    ip = cluster.service_ip(GATEWAY.name)
    _turn_on(cluster, ip, key)
    refused = _chat(ip, "wrong")
    served = _chat(ip, key)
    request_id = served.headers.get("x-request-id", "no id")
    poll(lambda: request_id in _read_logs(), LOG_TIMEOUT_SECONDS, interval_seconds=1)
    wait_until_jobs_are_accepted(f"https://{ip}", key, STATE / "gateway-ca.crt")
    logs = _read_logs()
    _connect_over_ipv6(GATEWAY, "picker", 9002, 9003, 9901, 10000)
    _connect_over_ipv6(CONTROLLER, "trimtab", 8080)
    checks = {
        "a wrong key is refused": refused.status_code == requests.codes.unauthorized,
        "the stream is complete": served.text.strip().endswith("[DONE]"),
        "the request is logged": any(request_id in line and TENANT in line for line in logs.splitlines()),
        "the key is not logged": key not in logs,
        "the image runs `serve`": _chat_through_serve(cluster) == OK,
    }
    failure = "; ".join(f"expected that {check}" for check, holds in checks.items() if not holds)
    yield Verdict("production", f"{sum(checks.values())} of {len(checks)} checks", failure=failure)


def _turn_on(cluster: Cluster, ip: str, key: str) -> None:
    Authority.create(STATE, "gateway-ca").issue("gateway", GATEWAY.name, hosts=(ip,))
    run(*KUBECTL, "create", "secret", "tls", "certificate", "--cert=gateway.crt", "--key=gateway.key", cwd=STATE)
    run(*KUBECTL, "create", "secret", "generic", "keys", "--from-file=keys=/dev/stdin", stdin=f"{TENANT} {key}\n")
    old_pods = {deployment: cluster.pods.of(deployment.name) for deployment in (GATEWAY, CONTROLLER)}
    spec = {"template": {"spec": {"securityContext": {"runAsUser": USER_ID}}}}
    values = {
        "gateway": {"tlsSecret": "certificate", "apiKeysSecret": "keys", "accessLog": True, "jobs": True},
        "patches": [{"kind": "Deployment", "metadata": {"name": each.name}, "spec": spec} for each in old_pods],
    }
    add_jobs_to_policy()
    flags = (f"--namespace={NAMESPACE}", "--reuse-values", "--values=-", f"--set-file=policies.llm={POLICY_FILE}")
    run("helm", "upgrade", "trimtab", SOURCE / "charts/trimtab", *flags, stdin=json.dumps(values))
    for deployment, pods in old_pods.items():
        cluster.wait_until_replaced(deployment, pods)
    cluster.kill(old_pods[GATEWAY])
    _start_serve(cluster)  # meanwhile, kube-proxy drops the old pods


def _chat(ip: str, key: str) -> requests.Response:
    messages = [{"role": "user", "content": "Hello"}]
    return requests.post(
        f"https://{ip}{CHAT_PATH}",
        json={"model": MODEL, "messages": messages, "max_tokens": 5, "stream": True, "user": Route.GATEWAY},
        headers={"Authorization": f"Bearer {key}"},
        verify=str(STATE / "gateway-ca.crt"),
        timeout=READ_TIMEOUT_SECONDS,
    )


def _read_logs() -> str:
    return run(*KUBECTL, "logs", f"--selector=app.kubernetes.io/name={GATEWAY.name}", "--all-containers", "--tail=-1")


def _connect_over_ipv6(deployment: Deployment, container: str, *ports: int) -> None:
    """Raise `E2eError` if a port refuses IPv6. The node's network has none, so this uses the pod's loopback."""
    script = f"import socket\nfor port in {ports}: socket.create_connection(('::1', port), 5)"
    run(*KUBECTL, "exec", f"deploy/{deployment.name}", f"--container={container}", "--", "python", "-c", script)


def _start_serve(cluster: Cluster) -> None:
    """Start the gateway of the Compose example as a pod, in front of the simulated servers."""
    compose = yaml.safe_load((SOURCE / "examples/compose/compose.yaml").read_text())["services"]["gateway"]
    args = [word for word in compose["command"] if "://" not in word]
    args += [f"http://{pod.ip}:{PORT}" for pod in cluster.pods.serving(SERVERS.name)]
    cluster.apply("serve.yaml", image=TRIMTAB_IMAGE, args=json.dumps(args), user=USER_ID)
    cluster.wait_until_ready(SERVE)


def _chat_through_serve(cluster: Cluster) -> str:
    (pod,) = cluster.pods.serving(SERVE.name)
    outcome = send_chat(f"{pod.ip}:10000", Route.GATEWAY, output_tokens=5)
    cluster.stop(SERVE)
    return outcome
