"""The test control plane itself: its metrics API, HPA controller and fault injection."""

import time

import pytest
import requests
from plugins.planes import HPA_SYNC_SECONDS, start_cluster
from support.eventually import PATIENCE_SECONDS, eventually
from support.objects import Paths, deployment, hpa

from lab.cluster.api import ApiError
from lab.cluster.metrics import ROOT
from lab.cluster.processes import Processes, StartError


@pytest.fixture
def api(cluster):
    return cluster.api()


def test_an_hpa_gets_a_status_and_scales_only_while_its_controller_runs(scaling_cluster, api, namespace):
    paths = Paths(namespace)

    def replicas(name):
        return api.get(f"{paths.deployments}/{name}")["spec"]["replicas"]

    def assert_new_hpa_is_ignored(name):
        api.post(paths.deployments, deployment(name, replicas=1))
        created = api.post(paths.hpas, hpa(name, least=2))
        eventually(lambda: api.get(f"{paths.deployments}/{name}")["status"].get("readyReplicas"))
        time.sleep(4 * HPA_SYNC_SECONDS)  # no event signals the absence of a write
        assert api.get(f"{paths.hpas}/{name}") == created
        assert replicas(name) == 1

    assert_new_hpa_is_ignored("before")
    with scaling_cluster.run_hpa_controller():
        eventually(lambda: api.get(f"{paths.hpas}/before")["status"].get("conditions"))
        eventually(lambda: replicas("before") == 2)
        with pytest.raises(StartError, match="already running"), scaling_cluster.run_hpa_controller():
            pass
    assert_new_hpa_is_ignored("after")


class TestMetrics:
    @pytest.fixture(autouse=True)
    def pods(self, scaling_cluster, namespace):
        api = scaling_cluster.api()
        paths = Paths(namespace)
        for name in ("web", "other"):
            api.post(paths.deployments, deployment(name, replicas=1))

        def running():
            return [pod for pod in api.get(paths.pods)["items"] if pod["status"]["phase"] == "Running"]

        return eventually(lambda: running() if len(running()) == 2 else None)

    def listed(self, api, namespace, **params):
        items = api.get(f"{ROOT}/namespaces/{namespace}/pods", **params)["items"]
        return {item["metadata"]["name"]: item["containers"][0]["usage"] for item in items}

    def test_pod_metrics_are_the_configured_values_or_absent(self, cluster, api, namespace, pods):
        names = sorted(pod["metadata"]["name"] for pod in pods)
        assert self.listed(api, namespace) == {}
        cluster.metrics.set(namespace, names[0], 0.25, 2**20)
        assert self.listed(api, namespace) == {names[0]: {"cpu": "250000000n", "memory": "1048576"}}
        assert api.get(f"{ROOT}/namespaces/{namespace}/pods/{names[0]}")["kind"] == "PodMetrics"
        with pytest.raises(ApiError) as caught:
            api.get(f"{ROOT}/namespaces/{namespace}/pods/{names[1]}")
        assert caught.value.status == 404

    def test_pod_metrics_accept_functions_and_patterns(self, cluster, api, namespace):
        cluster.metrics.set(namespace, "*", lambda pod: None if pod.startswith("other") else 1.0)
        assert {usage["cpu"] for usage in self.listed(api, namespace).values()} == {"1000000000n"}
        assert len(self.listed(api, namespace)) == 1

    def test_pod_metrics_honour_label_selectors(self, cluster, api, namespace):
        cluster.metrics.set(namespace, "*", 1.0)
        assert [name[:4] for name in self.listed(api, namespace, labelSelector="app=web")] == ["web-"]

    def test_pod_metrics_are_served_only_to_the_front_proxy(self, cluster, api):
        port = api.get("/api/v1/namespaces/kube-system/services/metrics-server")["spec"]["ports"][0]["port"]
        with pytest.raises(requests.ConnectionError):
            requests.get(f"https://localhost:{port}{ROOT}", verify=cluster.ca_file, timeout=PATIENCE_SECONDS)


@pytest.fixture(scope="class")
def breakable_cluster(tmp_path_factory):
    """A separate control plane for tests that break it and then repair it."""
    with start_cluster(tmp_path_factory.mktemp("breakable") / "plane") as running:
        yield running


# Python's ssl leaks a socket that is reset between connecting and wrapping, which a kill may just hit.
@pytest.mark.filterwarnings("ignore:Exception ignored in. <ssl.SSLSocket:pytest.PytestUnraisableExceptionWarning")
class TestFaults:
    @pytest.fixture
    def cluster(self, breakable_cluster):
        return breakable_cluster

    def test_a_paused_api_server_hangs_and_resumes(self, cluster):
        api, hasty = cluster.api(), cluster.api(timeout_seconds=0.5)
        cluster.pause()
        try:
            with pytest.raises(requests.Timeout):
                hasty.get("/api/v1/namespaces")
        finally:
            cluster.resume()
        eventually(lambda: api.answers("/readyz"))

    def test_a_killed_api_server_refuses_and_comes_back_with_its_data(self, cluster, namespace):
        api = cluster.api()
        cluster.kill()
        try:
            with pytest.raises(requests.ConnectionError):
                api.get("/api/v1/namespaces")
        finally:
            cluster.restart()
        assert api.get(f"/api/v1/namespaces/{namespace}")["metadata"]["name"] == namespace


def test_failed_program_is_reported_with_its_last_output(tmp_path):
    processes = Processes(tmp_path)
    try:
        processes.start("etcd", ["/bin/sh", "-c", "echo cannot bind; exit 3"])
        with pytest.raises(StartError, match=r"etcd ended with 3; its last lines:\ncannot bind"):
            processes.wait("etcd", lambda: False, ["etcd"], PATIENCE_SECONDS)
    finally:
        processes.stop()
