"""`trimtab init` on workloads as common charts install them, with a real Prometheus and an emulated API server."""

import json
import re
from pathlib import Path

import pytest
import yaml
from support.exporters import VLLM, Exporters
from support.remote_write import write
from support.virtual_controller import run_commands_on

from lab.clock import VirtualClock
from lab.cluster.emulator.emulator import Emulator
from lab.prometheus import PrometheusServer
from trimtab_controller.hpa_documents.triggers import movable_target
from trimtab_controller.model.snapshot import ResourceTarget

pytestmark = pytest.mark.integration
ROUTER = 'vllm:num_requests_running{server="http://10.0.0.1:8000"} 3\n'
DYNAMO = VLLM + "dynamo_component_request_duration_seconds_count 4\n"
KSERVE = 'request_predict_seconds_count{model_name="iris"} 4\nrequest_predict_seconds_sum{model_name="iris"} 1\n'
RAY = (
    'ray_serve_deployment_processing_latency_ms_count{replica="r"} 4\n'
    'ray_vllm_e2e_request_latency_seconds_count{WorkerId="w"} 4\n'
)
THANOS = 'http_request_duration_seconds_count{handler="query"} 4\n'
NOW = 1_750_000_000.0
"""When the commands run. In the past, because Prometheus refuses samples from the future."""
SCRAPES = [NOW - 31, NOW - 16, NOW - 1]
REMOTE_WRITE = ["--web.enable-remote-write-receiver"]


@pytest.fixture(autouse=True)
def _commands_run_at_now(monkeypatch):
    run_commands_on(VirtualClock(NOW), monkeypatch)


def pod(api, namespace, name, owner, *, ports=(), sidecars=(), **labels):
    """A pod with its owner's kind and name; ports as (name, number)."""

    def container(name, ports, **more):
        declared = [{"name": port, "containerPort": number} for port, number in ports]
        return {"name": name, "image": "none", "ports": declared, **more}

    labels = {"app": owner[1], **labels}
    owners = [{"apiVersion": "apps/v1", "kind": owner[0], "name": owner[1], "uid": "0", "controller": True}]
    spec = {"containers": [container("server", ports)]}
    if sidecars:
        spec["initContainers"] = [container("proxy", sidecars, restartPolicy="Always")]
    metadata = {"name": name, "labels": labels, "ownerReferences": owners}
    api.post(f"/api/v1/namespaces/{namespace}/pods", {"metadata": metadata, "spec": spec})


def service(api, namespace, name, app, port):
    spec = {"selector": {"app": app}, "ports": [{"port": 80, "targetPort": port}]}
    api.post(f"/api/v1/namespaces/{namespace}/services", {"metadata": {"name": name}, "spec": spec})


def hpa(api, namespace, kind, name, **metadata):
    spec = {"scaleTargetRef": {"apiVersion": "apps/v1", "kind": kind, "name": name}, "minReplicas": 2, "maxReplicas": 6}
    path = f"/apis/autoscaling/v2/namespaces/{namespace}/horizontalpodautoscalers"
    api.post(path, {"metadata": {"name": name, **metadata}, "spec": spec})


def production_stack(api, exporters):
    """vLLM production-stack: a router before one Deployment for each model, by a Service of its own."""
    pod(api, "stack", "llama-0", ("StatefulSet", "llama"), ports=[("container-port", 8000)])
    pod(api, "stack", "router-0", ("StatefulSet", "router"), ports=[("router", 8000)])
    service(api, "stack", "llama-engine-service", "llama", "container-port")
    hpa(api, "stack", "StatefulSet", "llama")
    yield exporters.target("vllm", "llama-0", service="llama-engine-service", namespace="stack")
    yield exporters.target("router", "router-0", service="router-service", namespace="stack", ip="10.0.0.2")


def llm_d(api, exporters):
    """llm-d: a routing sidecar answers before the decode server, which sends to prefill servers itself."""
    for role, port in (("decode", 8200), ("prefill", 8000)):
        sidecars = [("", 8000)] if role == "decode" else []
        owner = "StatefulSet", f"ms-{role}"
        label = {"llm-d.ai/role": role}
        pod(api, "llm-d", f"ms-{role}-0", owner, ports=[("metrics", port)], sidecars=sidecars, **label)
        job = f"llm-d/ms-{role}-podmonitor"
        yield exporters.target("vllm", f"ms-{role}-0", port=port, job=job, container="vllm", namespace="llm-d")


def dynamo(api, exporters):
    """NVIDIA Dynamo: workers show vLLM's metrics on a status port, and take requests from its frontend only."""
    pod(api, "dynamo", "worker-0", ("StatefulSet", "worker"), ports=[("system", 9090)])
    yield exporters.target("dynamo", "worker-0", port=9090, job="dynamo/worker", namespace="dynamo")


def kserve(api, exporters):
    """KServe in its standard mode: its controller owns the HPA."""
    pod(api, "kserve", "iris-0", ("StatefulSet", "iris-predictor"), ports=[("user-port", 8080)])
    service(api, "kserve", "iris-predictor", "iris-predictor", 8080)
    owner = {"apiVersion": "serving.kserve.io/v1beta1", "kind": "InferenceService", "name": "iris", "uid": "1"}
    hpa(api, "kserve", "StatefulSet", "iris-predictor", ownerReferences=[{**owner, "controller": True}])
    yield exporters.target("kserve", "iris-0", port=9088, service="iris-predictor", namespace="kserve")


def plain(api, exporters):
    """A FastAPI service of one's own, beside Thanos, which counts its requests under the same name."""
    pod(api, "web", "api-0", ("StatefulSet", "api"), ports=[("http", 8080)])
    service(api, "web", "api", "api", "http")
    yield exporters.target("fastapi", "api-0", port=8080, service="api", namespace="web")
    yield exporters.target("thanos", "thanos-0", port=10902, service="thanos-query", namespace="web", ip="10.0.0.9")


def kuberay(api, exporters):
    """KubeRay: each pod of a RayService shows what its replicas and engines did, on a port of Ray's own."""
    for name, container in (("head", "ray-head"), ("worker", "ray-worker")):
        owner = "RayCluster", "llm-raycluster"
        pod(api, "ray", name, owner, ports=[("metrics", 8080), ("serve", 8000)], **{"ray.io/cluster": owner[1]})
        yield exporters.target(
            "ray", name, port=8080, job=f"ray/{container}s-monitor", container=container, namespace="ray"
        )


def odd(api, exporters):
    """Cover an extra headless Service, a metrics port, a Service without a selector, a canary and a batch job."""
    ports = [("http", 8080), ("http-metrics", 9100)]
    for name, owner in (("api-0", "api"), ("canary-0", "canary")):
        pod(api, "odd", name, ("StatefulSet", owner), ports=ports, app="api")
        yield exporters.target("fastapi", name, port=9100, service="api", namespace="odd", ip=f"10.0.0.{len(owner)}")
        yield exporters.target(
            "fastapi", name, port=9100, service="api-headless", namespace="odd", ip=f"10.0.0.{len(owner)}"
        )
    service(api, "odd", "api", "api", "http")
    api.post(
        "/api/v1/namespaces/odd/services", {"metadata": {"name": "elsewhere"}, "spec": {"ports": [{"port": 8000}]}}
    )
    hpa(api, "odd", "StatefulSet", "api")
    pod(api, "odd", "batch-0", ("Job", "batch"), ports=[("http", 8000)])
    yield exporters.target("vllm", "batch-0", job="odd/batch", namespace="odd", ip="10.0.0.9")


CLUSTERS = {
    "stack": production_stack,
    "llm-d": llm_d,
    "dynamo": dynamo,
    "kserve": kserve,
    "ray": kuberay,
    "web": plain,
    "odd": odd,
}


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    texts = {"router": ROUTER, "dynamo": DYNAMO, "kserve": KSERVE, "ray": RAY, "thanos": THANOS}
    folder = tmp_path_factory.mktemp("clusters")
    with Exporters(**texts) as exporters, Emulator.start(folder / "kube") as kube:
        api = kube.api()
        targets = []
        for namespace, build in CLUSTERS.items():
            api.post("/api/v1/namespaces", {"metadata": {"name": namespace}})
            targets += build(api, exporters)
        with PrometheusServer.start(folder, flags=REMOTE_WRITE) as prometheus:
            write(prometheus.url, [series for target in targets for series in exporters.scraped(target, SCRAPES)])
            yield prometheus, kube


@pytest.fixture
def found(world, command, tmp_path, monkeypatch):
    """What `init` says of one namespace, and the policies that it writes."""
    monkeypatch.chdir(tmp_path)
    prometheus, kube = world
    flags = (f"--prometheus-url={prometheus.url}", "--kubernetes=kubeconfig", f"--kubeconfig={kube.kubeconfig}")
    assert len(json.loads(command("init", "-o", "json", *flags, "all").stdout)["services"]) == 6

    def run(namespace, *more):
        told = json.loads(command("init", "-o", "json", "-n", namespace, *flags, *more).stdout)
        written = {str(path.relative_to("fleet")): path.read_text() for path in Path("fleet").rglob("*.yaml")}
        return {row["service"]: row["scaled_by"] for row in told["services"]}, written, "; ".join(told["problems"])

    return run


def test_init_finds_exactly_the_services_endpoints_and_autoscalers_of_each_cluster(found):
    services, written, _ = found("stack")
    assert services == {"stack/llama-engine-service": "HPA llama, 2 to 6"}
    assert 'endpoint: "http://{pod_ip}:8000"' in written["stack.llama-engine-service.yaml"]
    assert "scaleTargetRef: {kind: StatefulSet, name: llama}" in written["stack.llama-engine-service.yaml"]

    services, written, problems = found("llm-d")
    assert services == {"llm-d/ms-decode": None, "llm-d/ms-prefill": None}
    assert 'endpoint: "http://{pod_ip}:8000"' in written["llm-d.ms-decode.yaml"], "the sidecar's port"
    assert "routing: {prefill: ms-prefill, prefillSidecar: true}" in written["llm-d.ms-decode.yaml"]
    assert "itl" not in yaml.safe_load(written["llm-d.ms-prefill.yaml"])["spec"]["slo"]

    services, _, problems = found("dynamo")
    assert services == {}
    assert "Dynamo's frontend" in problems

    services, written, _ = found("kserve")
    assert services == {"kserve/iris-predictor": "HPA iris-predictor, 2 to 6"}
    assert 'endpoint: "http://{pod_ip}:8080"' in written["kserve.iris-predictor.yaml"]
    assert "belongs to InferenceService iris" in written["kserve.iris-predictor.yaml"]

    services, written, _ = found("web")
    assert services == {"web/api": None}
    assert 'endpoint: "http://{pod_ip}:8080"' in written["web.api.yaml"]

    services, _, problems = found("ray")
    assert services == {}
    assert problems.count("Ray's own proxy") == 1, "the head and the workers are one"

    services, written, problems = found("odd")
    assert services == {"odd/api": "HPA api, 2 to 6"}
    assert 'endpoint: "http://{pod_ip}:8080"' in written["odd.api.yaml"]
    assert "it is a batch Job" in problems


@pytest.mark.parametrize("applies", [True, False])
def test_init_reports_an_operator_that_holds_the_replicas(world, found, applies):
    api, path = world[1].api(), "/apis/apps/v1/namespaces/llm-d/statefulsets"
    owner = {"apiVersion": "example.com/v1", "kind": "ModelService", "name": "ms", "uid": "0", "controller": True}
    metadata = {"name": "ms-decode", "ownerReferences": [owner]}
    body = {"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": metadata, "spec": {"replicas": 1}}
    if applies:
        api.apply(f"{path}/ms-decode", body, "model-operator")
    else:
        api.post(path, body, fieldManager="model-operator")
    try:
        _, written, problems = found("llm-d", "--scaled-object")
    finally:
        api.delete(f"{path}/ms-decode")
    assert "configure ModelService ms to leave the replicas alone" in problems
    assert ("scaled-objects/llm-d.ms-decode.yaml" in written) is not applies
    assert ("scaling" in yaml.safe_load(written["llm-d.ms-decode.yaml"])["spec"]) is not applies


def test_uncommented_scaling_section_starts_from_the_workloads_replicas(world, found, command):
    api, path = world[1].api(), "/apis/apps/v1/namespaces/web/statefulsets"
    body = {"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "api"}, "spec": {"replicas": 3}}
    api.post(path, body)  # only one of its pods is scraped
    try:
        _, written, _ = found("web")
    finally:
        api.delete(f"{path}/api")
    before, start, section = written["web.api.yaml"].partition("  # scaling:")
    text = before + re.sub(r"(?m)^  # ", "  ", start + section)
    Path("fleet/web.api.yaml").write_text(text)
    assert command("validate", "fleet").returncode == 0
    target = {"kind": "StatefulSet", "name": "api"}
    assert yaml.safe_load(text)["spec"]["scaling"] == {"scaleTargetRef": target, "minReplicas": 3, "maxReplicas": 6}


def test_plan_warns_about_prefill_pods_once_their_policy_is_gone(world, found, command, tmp_path):
    prometheus, kube = world
    found("llm-d")
    flags = ("--policies=fleet", f"--prometheus-url={prometheus.url}", f"--redis-url=unix://{tmp_path}/none")
    flags += ("--kubernetes=kubeconfig", f"--kubeconfig={kube.kubeconfig}")
    assert "prefill pods" not in command("plan", *flags).stderr
    Path("fleet/llm-d.ms-prefill.yaml").unlink()
    assert "no policy selects the prefill pods of StatefulSet/ms-prefill" in command("plan", *flags).stderr


def test_init_generates_a_scaled_object_for_a_workload_without_an_autoscaler(found, command):
    _, written, _ = found("llm-d", "--scaled-object")
    made = yaml.safe_load(written["scaled-objects/llm-d.ms-decode.yaml"])
    assert made["spec"]["scaleTargetRef"] == {"apiVersion": "apps/v1", "kind": "StatefulSet", "name": "ms-decode"}
    (trigger,) = made["spec"]["triggers"]
    assert trigger["metadata"]["query"].startswith("sum(vllm:num_requests_running{")
    assert movable_target(trigger) == ResourceTarget("requests", 16)
    assert trigger["metadata"]["ignoreNullValues"] == "false", "otherwise KEDA reads missing series as 0"
    policy = yaml.safe_load(written["llm-d.ms-decode.yaml"])["spec"]["scaling"]
    assert policy["scaleTargetRef"] == {"kind": "ScaledObject", "name": "ms-decode"}
    assert policy["requests"]["between"][0] < 16 < policy["requests"]["between"][1]
    assert command("validate", "fleet").returncode == 0
    assert "HPA llama scales it" in found("stack", "--scaled-object")[2]
