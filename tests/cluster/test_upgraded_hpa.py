"""With the previous release's Role, HPAs with outdated targets are corrected, and an adopted HPA keeps its metrics."""

import pytest
from acceptance_world import IDLE, holds
from support.eventually import eventually
from support.objects import CORES_PLACEHOLDER, deployment, hpa
from support.releases import unpack_previous_release

from trimtab_controller.commands.plan import plan

pytestmark = pytest.mark.usefixtures("hpa_controller")


@pytest.fixture
def kubeconfig(world):
    world.kubectl("create", "serviceaccount", "trimtab")
    world.kubectl("apply", "-f", str(unpack_previous_release() / "manifests/base/role.yaml"))
    account = world.cluster.api_for(world.namespace, "trimtab")
    eventually(lambda: account.answers(world.paths.pods))
    return str(world.cluster.kubeconfig_for(world.namespace, "trimtab"))


@pytest.mark.parametrize("has_pod_metrics", [True, False])
@pytest.mark.parametrize(("cpu", "memory"), [(70, 80), (1000, None), (100_000_000, None)])
def test_an_earlier_hpa_is_corrected_and_pods_without_requests_return_to_the_minimum(
    world, kubeconfig, cpu, memory, has_pod_metrics
):
    if not has_pod_metrics:
        world.cluster.metrics.clear(world.namespace)
    workload = deployment(replicas=5)
    del workload["spec"]["template"]["spec"]["containers"][0]["resources"]
    world.api.post(world.paths.deployments, workload)
    earlier = hpa(least=1, cpu=cpu, memory=memory)
    earlier["metadata"]["labels"] = {"app.kubernetes.io/managed-by": "trimtab"}
    earlier["metadata"]["annotations"] = {"trimtab/policy": world.key()}
    world.kubectl("apply", "--server-side", "--field-manager=trimtab", body=earlier)
    failure = "missing request" if has_pod_metrics else "no metrics returned"
    eventually(lambda: failure in str(world.hpa()["status"]))
    world.policy(least=(1, 6), demand={})
    world.exporter.set(IDLE)
    with world.daemon(kubeconfig=kubeconfig) as daemon:
        daemon.tick_until(lambda _: world.hpa()["spec"]["metrics"] == [CORES_PLACEHOLDER])
        assert (world.bounds(), world.replicas()) == ((5, 10), 5)
        report = daemon.tick_until(lambda _: world.replicas() == 1)
    assert not report.snapshot.problems
    assert any("replicas 5 -> 3" in note for _, note in world.events()) != has_pod_metrics


def test_an_adopted_hpa_keeps_all_metrics_and_the_one_that_holds_replicas_is_named(world, kubeconfig):
    world.cluster.metrics.set(world.namespace, "*", 0.01, 0.75 * 2**30)
    world.deploy(replicas=5)
    world.kubectl("apply", body=hpa(least=1))
    world.policy(least=(1, 6), demand={})
    world.exporter.set(IDLE)
    edit = "remove memory from the metrics of HPA web"
    message = f"memory (75 %, target 80 %) keeps 4 more replicas than the 1 needed; to end that, {edit}"
    with world.daemon(kubeconfig=kubeconfig) as daemon:
        daemon.tick_until(lambda report: message in holds(report))
        labels = {"policy": world.key(), "metric": "memory", "edit": edit}
        assert daemon.app.metrics.registry.get_sample_value("trimtab_surplus_replicas", labels) == 4
        assert message in " ".join(world.output_of(plan).split())
    assert any(message in note for _, note in world.events())
    assert (world.hpa()["spec"]["metrics"], world.replicas()) == (hpa()["spec"]["metrics"], 5)
