"""The gateway follows the pods of a real control plane, with the permissions that its manifests grant."""

import json
from contextlib import ExitStack

import grpc
import pytest
import requests
import yaml
from acceptance_world import ROOT
from envoy.service.ext_proc.v3.external_processor_pb2 import ProcessingRequest
from envoy.service.ext_proc.v3.external_processor_pb2_grpc import ExternalProcessorStub
from integration.gateway.model_fleet import Fleet, be_patient
from support.eventually import PATIENCE_SECONDS, eventually
from support.objects import Paths

from lab.gateway import Gateway
from lab.mocks.mock_server import MockServer, Reply
from lab.ports import free_port
from trimtab.contract import Endpoint, Keys, ranking_document

RBAC = ROOT / "manifests" / "components" / "gateway" / "rbac.yaml"
TASK = "0b5d1c7e-53a2-4f0e-9c41-7d2e8a6b3f10"
POOL_CRD = """
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: { name: inferencepools.inference.networking.k8s.io, annotations: { api-approved.kubernetes.io: unapproved } }
spec:
  group: inference.networking.k8s.io
  scope: Namespaced
  names: { kind: InferencePool, plural: inferencepools }
  versions:
    - name: v1
      served: true
      storage: true
      schema: { openAPIV3Schema: { type: object, x-kubernetes-preserve-unknown-fields: true } }
"""


def answer_as(pod, call):
    issued = {"task": TASK} if call.path == "/tasks" else {}
    return Reply(json.dumps({"data": [{"id": "m"}], "pod": pod, **issued}).encode())


class Site(ExitStack):
    """A Service and its policy. Each pod's server outlives it, as if another pod had taken the address."""

    def __init__(self, cluster, namespace, folder):
        super().__init__()
        self.cluster = cluster
        self.namespace = namespace
        self.folder = folder
        self.pods = Paths(namespace).pods
        self.port = free_port()
        service = {"metadata": {"name": "llm"}, "spec": {"selector": {"app": "llm"}, "ports": [{"port": self.port}]}}
        cluster.api().post(f"/api/v1/namespaces/{namespace}/services", service)
        cluster.kubectl("-n", namespace, "apply", "-f", str(RBAC))
        instances = {"selector": {"service": "llm"}, "endpoint": f"http://{{pod_ip}}:{self.port}"}
        spec = {"instances": instances, "signals": {"preset": "vllm"}, "routing": {}}
        metadata = {"name": "llm", "namespace": namespace}
        policy = {"apiVersion": "trimtab/v1", "kind": "LoadPolicy", "metadata": metadata, "spec": spec}
        (folder / "policies").mkdir()
        (folder / "policies" / "llm.yaml").write_text(json.dumps(policy))

    def add_pod(self, name, **labels):
        api = self.cluster.api()
        spec = {"containers": [{"name": "main", "image": "none"}]}
        api.post(self.pods, {"metadata": {"name": name, "labels": {"app": "llm", **labels}}, "spec": spec})
        ip = eventually(lambda: api.get(f"{self.pods}/{name}")["status"].get("podIP"))
        return self.enter_context(MockServer(lambda call: answer_as(name, call), ip, self.port)).address

    def start_gateway(self, target, redis_url=None, account="trimtab-gateway"):
        """Start a gateway, by default without any Redis."""
        kubeconfig = self.cluster.kubeconfig_for(self.namespace, account)
        flags = [f"--policies={self.folder / 'policies'}", f"--kubeconfig={kubeconfig}"]
        redis_url = redis_url or f"redis://127.0.0.1:{free_port()}"
        gateway = Gateway(self.folder / "gateway", target, redis_url, change=be_patient, flags=flags)
        self.url = self.enter_context(gateway).url
        self.picker = ExternalProcessorStub(
            self.enter_context(grpc.insecure_channel(f"127.0.0.1:{gateway.picker_port}"))
        )

    def picks(self, path):
        """Return the servers that another gateway is given for 40 requests, with the status of any that is refused."""
        headers = [{"key": ":method", "raw_value": b"POST"}, {"key": ":path", "raw_value": path.encode()}]
        request = ProcessingRequest(request_headers={"headers": {"headers": headers}, "end_of_stream": True})
        replies = [next(self.picker.Process(iter([request]), timeout=PATIENCE_SECONDS)) for _ in range(40)]
        return {
            reply.immediate_response.status.code or reply.dynamic_metadata["envoy.lb"]["x-gateway-destination-endpoint"]
            for reply in replies
        }

    def serving(self):
        """Return the pods that answer 40 requests, with None for any that fails."""
        with requests.Session() as session:
            replies = [
                session.post(f"{self.url}/v1/x", json={"model": "m"}, timeout=PATIENCE_SECONDS) for _ in range(40)
            ]
        return {reply.json()["pod"] if reply.ok else None for reply in replies}

    def log(self):
        return (self.folder / "gateway" / "picker.log").read_text()


@pytest.fixture
def site(scaling_cluster, namespace, tmp_path):
    with Site(scaling_cluster, namespace, tmp_path) as made:
        yield made


@pytest.mark.parametrize("target", ["--namespace={}", "{}/llm"], ids=["a namespace", "one policy"])
def test_a_gateway_without_controller_and_redis_follows_the_ready_pods(site, target):
    site.add_pod("first")
    site.start_gateway(target.format(site.namespace))
    eventually(lambda: site.serving() == {"first"})
    site.add_pod("second")
    eventually(lambda: site.serving() == {"first", "second"})
    site.cluster.kubelet.set_ready(site.namespace, "second", False)
    eventually(lambda: site.serving() == {"first"})
    site.cluster.api().delete(f"{site.pods}/first")
    eventually(lambda: site.serving() == {None})
    site.cluster.kubelet.set_ready(site.namespace, "second", None)
    eventually(lambda: site.serving() == {"second"})


def test_a_terminating_pod_gets_its_follow_ups_also_once_it_is_not_ready(site):
    site.add_pod("old")
    site.start_gateway(f"{site.namespace}/llm")
    eventually(lambda: site.serving() == {"old"})
    assert requests.post(f"{site.url}/tasks", json={}, timeout=PATIENCE_SECONDS).ok

    def patch(document, *flags):
        site.cluster.kubectl(
            "-n", site.namespace, "patch", "pod/old", "--type=merge", "-p", json.dumps(document), *flags
        )

    def poll():
        return requests.get(f"{site.url}/tasks/{TASK}", timeout=PATIENCE_SECONDS).json().get("pod")

    patch({"metadata": {"finalizers": ["example.com/keep"]}})
    site.cluster.api().delete(f"{site.pods}/old")
    patch({"status": {"conditions": [{"type": "Ready", "status": "False"}]}}, "--subresource=status")
    eventually(lambda: site.serving() == {None})
    assert poll() == "old"
    site.add_pod("new")
    eventually(lambda: site.serving() == {"new"})
    assert poll() == "old"
    patch({"metadata": {"finalizers": None}})
    eventually(lambda: poll() == "new")


def test_another_gateway_gets_only_its_inference_pools_pods_and_the_bundled_envoy_gets_all(site):
    api = site.cluster.api()
    api.post("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", yaml.safe_load(POOL_CRD))
    site.cluster.kubectl("wait", "--for=condition=Established", "crd/inferencepools.inference.networking.k8s.io")
    pools = f"/apis/inference.networking.k8s.io/v1/namespaces/{site.namespace}/inferencepools"
    pool = next(yaml.safe_load_all(RBAC.with_name("inferencepool.yaml").read_text()))
    pool["spec"]["selector"]["matchLabels"] = {"track": "stable"}
    api.post(pools, pool)
    of_another_picker = {"selector": {"matchLabels": {"app": "llm"}}, "endpointPickerRef": {"name": "other"}}
    api.post(pools, pool | {"metadata": {"name": "other"}, "spec": of_another_picker})
    policy = (site.folder / "policies/llm.yaml").read_text().replace('"vllm"', '"fastapi"')
    (site.folder / "policies/images.yaml").write_text(policy.replace('"llm"', '"images"'))
    stable = site.add_pod("stable", track="stable")
    canary = site.add_pod("canary", track="canary")
    site.start_gateway(f"--namespace={site.namespace}")

    eventually(lambda: site.serving() == {"stable", "canary"})
    assert site.picks("/v1/completions?model=m") == site.picks("/predict") == {stable}
    api.merge(f"{site.pods}/stable", {"metadata": {"labels": {"track": "old"}}})
    eventually(lambda: site.picks("/v1/completions?model=m") == {503})
    api.delete(f"{pools}/model-service")
    eventually(lambda: site.picks("/v1/completions?model=m") == {stable, canary})


def test_a_gateway_without_permission_uses_the_ranking_and_says_so_once(site, tmp_path):
    site.add_pod("unranked")
    site.cluster.kubectl("-n", site.namespace, "create", "serviceaccount", "powerless")
    fleet = site.enter_context(Fleet(tmp_path))
    server = fleet.server("ranked", ["m"])
    keys = Keys(f"{site.namespace}/llm")
    rows = [Endpoint(server.url, "ranked", 1, 1.0, "serving")]
    fields = {"seq": 1, "published_at": 0.0, "valid_for": 900, "limit": None, "panic": False}
    fleet.redis.set(keys.ranking, ranking_document(policy=keys.policy, endpoints=rows, **fields))
    site.start_gateway(keys.policy, fleet.redis_server.url, account="powerless")
    assert requests.post(f"{site.url}/v1/x", json={}, timeout=PATIENCE_SECONDS).json()["server"] == "ranked"
    eventually(lambda: "cannot watch the pods" in site.log())
    assert site.log().count("cannot watch the pods") == 1
    assert "gateway/rbac.yaml" in site.log()


@pytest.mark.fault
@pytest.mark.realtime
def test_a_gateway_keeps_its_pods_while_the_api_server_is_down_and_catches_up(site):
    site.add_pod("first")
    site.start_gateway(f"{site.namespace}/llm")
    eventually(lambda: site.serving() == {"first"})
    site.cluster.kill()
    try:
        eventually(lambda: "the last known ones stay in use" in site.log())
        assert site.serving() == {"first"}
    finally:
        site.cluster.restart()
    site.add_pod("second")
    site.cluster.api().delete(f"{site.pods}/first")
    eventually(lambda: site.serving() == {"second"})
