"""The `scaling` section that `init` writes, commented out, for a workload without an autoscaler."""

import re

import pytest

from trimtab_common.policy.files import PolicyFile
from trimtab_common.policy.load import load_files
from trimtab_common.policy.presets import load_preset
from trimtab_controller.commands.init import templates
from trimtab_controller.commands.init.discovery import ModelServer, group_into_services
from trimtab_controller.observe.kubernetes.cluster_inventory import ClusterInventory
from trimtab_controller.observe.prometheus.response import QueryResult

DEPLOYMENT = ("Deployment", "server")


def discover(workloads, *, preset="vllm", ports=(8000,)):
    """Return the service `api`, which has one pod for each entry of `workloads`."""
    labels = {"namespace": "models", "service": "api"}
    servers = [
        ModelServer(load_preset(preset), {**labels, "pod": f"pod-{index}", "instance": f"10.0.0.{index}:{port}"}, 15.0)
        for index in range(len(workloads))
        for port in ports
    ]
    owners = {("models", f"pod-{index}"): workload for index, workload in enumerate(workloads) if workload}
    (service,), _ = group_into_services(servers, ClusterInventory(workloads=owners), lambda _: QueryResult((), ()))
    return service


def load_scaling(text):
    loaded = load_files([PolicyFile("api.yaml", text.encode())])
    assert (loaded.faults, loaded.warnings) == ((), ())
    return loaded.policies[0].policy.spec.scaling


def uncommented_scaling(service):
    before, start, section = templates.render_policy(service).partition("  # scaling:")
    return load_scaling(before + re.sub(r"(?m)^  # ", "  ", start + section))


def test_nothing_is_scaled_until_the_section_is_uncommented():
    assert load_scaling(templates.render_policy(discover([DEPLOYMENT]))) is None


@pytest.mark.parametrize("preset", ["vllm", "fastapi", "triton", "tei"])
@pytest.mark.parametrize("workload", [DEPLOYMENT, ("StatefulSet", "no"), ("Rollout", "7b")], ids=" ".join)
def test_uncommented_section_scales_the_workload_from_its_pods_to_twice_as_many(workload, preset):
    scaling = uncommented_scaling(discover([workload] * 3, preset=preset))
    assert (scaling.scaleTargetRef.kind, scaling.scaleTargetRef.name) == workload
    assert (scaling.minReplicas, scaling.maxReplicas) == (3, 6)
    assert scaling.model_fields_set == {"scaleTargetRef", "minReplicas", "maxReplicas"}


@pytest.mark.parametrize("preset", ["fastapi", "starlette-exporter", "vllm"])
def test_a_server_whose_page_waits_for_a_thread_gets_a_hint(preset):
    assert ("`async def` endpoint" in templates.render_policy(discover([DEPLOYMENT], preset=preset))) is (
        preset != "vllm"
    )


def test_several_servers_in_one_pod_count_as_one_replica():
    assert uncommented_scaling(discover([DEPLOYMENT] * 2, ports=(8000, 8001, 8002))).minReplicas == 2


def test_workload_that_was_just_scaled_to_zero_gets_valid_bounds():
    scaling = uncommented_scaling(discover([DEPLOYMENT])._replace(replicas=0))
    assert (scaling.minReplicas, scaling.maxReplicas) == (1, 2)


@pytest.mark.parametrize(
    ("workloads", "why"),
    [
        pytest.param([("DaemonSet", "server")], "DaemonSet server is not a kind", id="DaemonSet"),
        pytest.param([("Pod", "pod-0")], "Pod pod-0 is not a kind", id="bare pod"),
        pytest.param([DEPLOYMENT, ("Deployment", "canary")], "its instances do not belong to one", id="two workloads"),
        pytest.param([None], "its instances do not belong to one", id="outside the cluster"),
    ],
)
def test_no_section_is_offered_without_one_scalable_workload(workloads, why):
    text = templates.render_policy(discover(workloads))
    assert f"# no `scaling`: {why}" in text
    assert "scaleTargetRef" not in text


def test_no_section_is_offered_if_an_autoscaler_may_have_been_overlooked():
    assert "scaleTargetRef" not in templates.render_policy(discover([DEPLOYMENT]), cluster_known=False)
