"""`trimtab init` for servers without metrics, and in a cluster without Prometheus or Redis."""

from pathlib import Path

import pytest
import yaml
from support.fake_kube import StubKube

from trimtab_common.errors import DependencyError
from trimtab_common.policy.load import load_paths
from trimtab_common.policy.presets import load_preset
from trimtab_common.settings import Settings
from trimtab_common.signals import Signal
from trimtab_controller.commands.init import command
from trimtab_controller.commands.init.discovery import DiscoveredService, ModelServer
from trimtab_controller.commands.init.slo import suggest_slo


def pod(name="draw", kind="StatefulSet", resource="nvidia.com/gpu", labels=()):
    owners = [{"kind": kind, "name": name, "controller": True}]
    labels = {"app": name, **dict(labels)}
    return {
        "metadata": {"name": f"{name}-0", "namespace": "models", "labels": labels, "ownerReferences": owners},
        "spec": {"containers": [{"resources": {"limits": {resource: "1"}}}]},
        "status": {"podIP": "10.0.0.1"},
    }


def service(name="draw", port_name="http"):
    spec = {"selector": {"app": name}, "ports": [{"name": port_name, "port": 80, "targetPort": 7860}]}
    return {"metadata": {"namespace": "models", "name": name}, "spec": spec}


@pytest.fixture
def run_init(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)

    def run(pods, services, scraped=None, settings=None, **options):
        def find_model_servers(_ask):
            if scraped is None:
                raise DependencyError("Prometheus", "refused")
            return scraped

        lists = {"/api/v1/services": services, "/api/v1/pods": pods, "/api/v1/namespaces/models/pods": pods}
        kube = StubKube({path: {"items": items} for path, items in lists.items()})
        monkeypatch.setattr(command.KubeApi, "connect", lambda _settings: kube)
        monkeypatch.setattr(command.operators, "check_replicas", lambda _kube, found, *_: found)
        monkeypatch.setattr(command.discovery, "find_model_servers", find_model_servers)
        monkeypatch.setattr(command.other_jobs, "explain_other_jobs", lambda *_arguments: {})
        monkeypatch.setattr(command.discovery, "group_into_services", lambda targets, *_: ([], ["seen"] * len(targets)))
        options |= {"only": (), "image": "", "overwrite": False, "as_json": False}
        return command.init(settings or Settings(), Path("fleet"), {}, **options), "".join(capsys.readouterr())

    return run


@pytest.mark.parametrize("scraped", [None, []], ids=["no Prometheus", "not scraped"])
def test_a_gpu_workload_gets_a_policy_and_an_installation_that_needs_nothing_else(run_init, scraped):
    code, errors = run_init([pod(), pod("web", resource="cpu")], [service(), service("web")], scraped)
    loaded = load_paths([Path("fleet")])
    assert (code, loaded.faults, loaded.warnings) == (0, (), ())
    (spec,) = (each.policy.spec for each in loaded.policies)
    assert (spec.has_signals, spec.slo.sets("latency")) == (False, False)
    assert (spec.instances.selector, spec.instances.endpoint) == ({"service": "draw"}, "http://{pod_ip}:7860")
    text = Path("fleet/kustomization.yaml").read_text()
    components = [Path("fleet", each) for each in yaml.safe_load(text)["components"]]
    assert [each.name for each in components if each.is_dir()] == ["gateway", "deletion-cost", "redis"]
    assert "env:" not in text
    assert "kubectl create secret generic trimtab-redis -n models" in errors


@pytest.mark.parametrize(
    ("pods", "services", "why"),
    [
        pytest.param([pod(kind="Job")], [service()], "only a Deployment", id="training"),
        pytest.param([pod()], [], "no Service of its own", id="no Service"),
        pytest.param([pod(), pod("b", labels={"app": "draw"})], [service()], "no Service of its own", id="shared"),
        pytest.param([pod()], [service(port_name="metrics")], "no port for HTTP", id="no port"),
        pytest.param([pod(labels={"ray.io/cluster": "a"})], [service()], "part of RayCluster a", id="multi-node"),
    ],
)
def test_init_says_why_it_leaves_out_a_gpu_workload(run_init, pods, services, why):
    code, errors = run_init(pods, services)
    assert code == 1
    assert why in errors.partition(" has GPUs but no known metrics, and is left out")[2]
    assert "models/draw" in errors


@pytest.mark.parametrize("labels", [{"namespace": "models", "pod": "draw-0"}, {"instance": "10.0.0.1:80"}], ids=str)
def test_a_scraped_workload_gets_no_second_policy(run_init, labels):
    assert run_init([pod()], [service()], [ModelServer(load_preset("vllm"), labels, 15)]) == (1, "trimtab: seen\n")


@pytest.mark.parametrize(
    ("others", "settings"),
    [([service("prometheus")], None), ([], Settings(prometheus_url="http://prometheus.invalid"))],
    ids=["in the cluster", "given"],
)
def test_an_unreachable_prometheus_is_skipped_only_on_request(run_init, others, settings):
    with pytest.raises(DependencyError, match="--no-prometheus"):
        run_init([pod()], [service(), *others], settings=settings)
    assert run_init([pod()], [service(), *others], settings=settings, with_prometheus=False)[0] == 0


@pytest.mark.parametrize(
    ("p95", "mean", "target"),
    [(1.0, 20.0, 60.0), (1.0, 300.0, 600.0), (60.0, 900.0, 2700.0), (1000.0, 900.0, 2700.0), (2.0, 1.0, 3.0)],
    ids=["probes dominate", "five minutes", "clipped", "beyond ten minutes", "a true quantile"],
)
def test_the_suggested_target_is_above_the_mean_duration(p95, mean, target):
    server = ModelServer(load_preset("fastapi"), {}, 15)
    found = DiscoveredService("models", "draw", server, 1, "pod", "", p95, None, (), mean_seconds=mean)
    assert suggest_slo(found).targets == {Signal.LATENCY: target}
