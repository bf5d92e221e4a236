"""Fixtures with a Kubernetes API behind them: `cluster` (real, one a run), `namespace`, `emulator` (one a test)."""

import uuid

import pytest
from support.eventually import eventually

from lab.cluster.api import ApiError
from lab.cluster.binaries import find_binaries
from lab.cluster.control_plane import Cluster
from lab.cluster.emulator.emulator import Emulator
from lab.cluster.keda.installation import check_requirements, find_assets
from lab.cluster.keda.real import ensure_installed
from lab.cluster.processes import StartError

HPA_SYNC_SECONDS = 0.25
"""How often the HPA controller reconciles. Shorter saves waiting, and costs CPU for each HPA."""
HPA_STABILIZATION_SECONDS = 2.0
"""How long the HPA controller waits before it scales in. Every scale-in of a test takes this long."""
KUBELET_PERIOD_SECONDS = 0.1
"""How often the stand-in kubelet asks its hooks. Shorter makes pods ready sooner, and costs CPU all the time."""

ACTIVE_COLLECTIONS = (
    "/apis/autoscaling/v2/namespaces/{}/horizontalpodautoscalers",
    "/apis/keda.sh/v1alpha1/namespaces/{}/scaledobjects",
    "/apis/autoscaling.aibrix.ai/v1alpha1/namespaces/{}/podautoscalers",
    "/apis/apps/v1/namespaces/{}/deployments",
    "/apis/apps/v1/namespaces/{}/statefulsets",
    "/apis/apps/v1/namespaces/{}/replicasets",
    "/api/v1/namespaces/{}/pods",
    "/api/v1/namespaces/{}/services",
)
"""What keeps a controller busy, or is listed across namespaces by Trimtab. Owners come before what they own."""


def pytest_configure(config):
    config.addinivalue_line("markers", "keda: runs beside the KEDA stand-in, or beside real KEDA with KEDA_ASSETS")
    config.addinivalue_line("markers", "keda_stand_in: holds only for the stand-in, so KEDA_ASSETS deselects it")
    if assets := find_assets():
        try:
            check_requirements(assets)
        except StartError as error:
            raise pytest.UsageError(str(error)) from error


def pytest_collection_modifyitems(config, items):
    """In a parallel run a file's tests stay together, and those with a control plane begin first: they take longest."""
    if find_assets():
        config.hook.pytest_deselected(items=[item for item in items if item.get_closest_marker("keda_stand_in")])
        items[:] = [item for item in items if not item.get_closest_marker("keda_stand_in")]
    for item in items:
        if {"cluster", "scaling_cluster"} & set(getattr(item, "fixturenames", ())):
            item.add_marker(pytest.mark.cluster)
        item.add_marker(pytest.mark.xdist_group(str(item.path)))
    items.sort(key=lambda item: item.get_closest_marker("cluster") is None)


def start_cluster(folder):
    """Start a control plane without the HPA controller; skip the test if its programs are not installed."""
    found = find_binaries()
    if isinstance(found, str):
        pytest.skip(found)
    running = Cluster.start(
        folder,
        binaries=found,
        hpa_sync_seconds=HPA_SYNC_SECONDS,
        hpa_downscale_stabilization_seconds=HPA_STABILIZATION_SECONDS,
        with_hpa_controller=False,
    )
    running.kubelet.period_seconds = KUBELET_PERIOD_SECONDS
    return running


@pytest.fixture(scope="session")
def cluster(tmp_path_factory):
    """A real control plane, shared by the tests of one worker. A test that breaks one calls `start_cluster` instead."""
    with start_cluster(tmp_path_factory.mktemp("cluster") / "plane") as running:
        if find_assets():
            ensure_installed(running)  # before any test, so that all of them meet the same CRDs and webhook
        yield running


@pytest.fixture
def scaling_cluster(cluster):
    """The same, if its controllers are there: Deployments make pods. HPAs act only with `hpa_controller`."""
    if not cluster.has_controllers:
        pytest.skip(find_binaries().note)
    return cluster


@pytest.fixture
def hpa_controller(scaling_cluster):
    """Run the HPA controller during this test.

    Its status updates race with other writes to an HPA. Request it only if the test needs an HPA's scaling or status,
    or asserts that an HPA did not scale.
    """
    with scaling_cluster.run_hpa_controller():
        yield


@pytest.fixture
def namespace(cluster):
    """A namespace of this test's own on the real control plane."""
    with fresh_namespace(cluster) as name:
        yield name


@pytest.fixture
def emulator(tmp_path):
    """An emulator of this test's own, with a quick HPA."""
    with Emulator.start(
        tmp_path / "emulator", hpa_sync_seconds=0.2, hpa_downscale_stabilization_seconds=1.0
    ) as running:
        yield running


class fresh_namespace:  # noqa: N801 - used like a function
    """Create a temporary namespace on a Cluster or an Emulator, with a default ServiceAccount if supported."""

    def __init__(self, plane):
        self.plane = plane
        self.name = f"t-{uuid.uuid4().hex[:8]}"

    def __enter__(self):
        api = self.plane.api()
        api.post("/api/v1/namespaces", {"metadata": {"name": self.name}})
        if isinstance(self.plane, Cluster) and self.plane.has_controllers:
            eventually(lambda: api.answers(f"/api/v1/namespaces/{self.name}/serviceaccounts/default"))
        return self.name

    def __exit__(self, *_):
        self.plane.metrics.clear(self.name)
        if not isinstance(self.plane, Cluster):
            self.plane.delete_namespace(self.name)
            return
        # Deleting the namespace instead would leave its objects visible to the next test for seconds.
        for collection in ACTIVE_COLLECTIONS:
            try:
                self.plane.api().delete(collection.format(self.name), {"gracePeriodSeconds": 0})
            except ApiError as error:
                if error.status != 404:  # a custom resource that no test has defined yet
                    raise
