"""The manifests pass strict validation and "restricted" Pod Security on a real API server."""

import functools
from pathlib import Path
from urllib.parse import urlsplit

import pytest
import yaml
from acceptance_world import ROOT, overlay_for
from support.eventually import eventually
from support.objects import Paths

from lab.cluster.api import ApiError
from trimtab_common.policy.store import PolicyStore
from trimtab_common.settings import Settings

ELECTION = "components: [../../components/leader-election]"
GUARDS = ("leader-election", "known-names", "network-policy", "redis-password")
GUARDED = f"components: [{', '.join(f'../../components/{name}' for name in GUARDS)}]"


@pytest.fixture
def kubectl(cluster, namespace):
    return lambda *args, **options: cluster.kubectl("-n", namespace, *args, **options)


@pytest.fixture(scope="module")
def rendered(cluster, tmp_path_factory):
    """The objects of the single-namespace overlay, by kind and name."""

    @functools.cache
    def kustomize(more):
        return cluster.kubectl("kustomize", str(overlay_for(tmp_path_factory.mktemp("tree"), "default", more)))

    def render(more=""):
        objects = yaml.load_all(kustomize(more), yaml.CSafeLoader)
        return {(o["kind"], o["metadata"]["name"]): o for o in objects}

    return render


DRY_RUN = ("apply", "--dry-run=server", "--validate=strict")


@pytest.mark.parametrize("folder", ["base", "managed-namespace"])
def test_folders_without_a_namespace_apply_to_the_one_given_to_kubectl(kubectl, folder):
    told = kubectl(*DRY_RUN, "-k", str(ROOT / "manifests" / folder))
    assert "rolebinding.rbac.authorization.k8s.io/trimtab created (server dry run)" in told


@pytest.mark.parametrize("more", ["", ELECTION, GUARDED], ids=["overlay", "with leader election", "with all guards"])
def test_overlay_applies_with_its_components(kubectl, namespace, tmp_path, more):
    told = kubectl(*DRY_RUN, "-k", str(overlay_for(tmp_path, namespace, more)))
    assert "deployment.apps/trimtab created (server dry run)" in told
    assert ("rolebinding.rbac.authorization.k8s.io/trimtab-leader-election created" in told) == bool(more)


def test_unknown_manifest_field_is_rejected(cluster, rendered):
    deployment = rendered()["Deployment", "trimtab"]
    deployment["spec"]["template"]["spec"]["containers"][0]["readynessProbe"] = {}
    told = cluster.kubectl(*DRY_RUN, "-f", "-", stdin=yaml.safe_dump(deployment), check=False)
    assert 'unknown field "spec.template.spec.containers[0].readynessProbe"' in told


def test_deployment_has_labels_probes_and_a_single_writer(rendered):
    objects = rendered()
    deployment, service = objects["Deployment", "trimtab"], objects["Service", "trimtab"]
    pod = deployment["spec"]["template"]
    (container,) = pod["spec"]["containers"]
    assert service["spec"]["selector"].items() <= pod["metadata"]["labels"].items()
    assert {probe: container[probe]["httpGet"]["path"] for probe in container if probe.endswith("Probe")} == {
        "startupProbe": "/healthz",
        "livenessProbe": "/healthz",
        "readinessProbe": "/readyz",
    }
    assert deployment["spec"]["replicas"] == 1
    assert deployment["spec"]["strategy"] == {"type": "Recreate"}
    assert objects["ServiceAccount", "trimtab"]["automountServiceAccountToken"] is False
    assert not [kind for kind, _ in objects if kind.startswith("Cluster")]


def test_leader_election_component_runs_two_replicas(rendered):
    deployment = rendered(ELECTION)["Deployment", "trimtab"]
    assert deployment["spec"]["replicas"] == 2
    assert deployment["spec"]["strategy"]["type"] == "RollingUpdate"
    env = {e["name"]: e.get("value") for e in deployment["spec"]["template"]["spec"]["containers"][0]["env"]}
    assert env["TRIMTAB_LEADER_ELECTION"] == "true"


def test_sharding_component_runs_three_active_replicas(rendered):
    deployment = rendered("components: [../../components/leader-election, ../../components/shares]")[
        "Deployment", "trimtab"
    ]
    environ = {e["name"]: e.get("value", "") for e in deployment["spec"]["template"]["spec"]["containers"][0]["env"]}
    assert deployment["spec"]["replicas"] == 3
    assert Settings.load({}, environ).shares


def test_two_replicas_are_spread_and_not_evicted_together(rendered):
    objects = rendered(ELECTION)
    pod, budget = (
        objects["Deployment", "trimtab"]["spec"]["template"],
        objects["PodDisruptionBudget", "trimtab"]["spec"],
    )
    (spread,) = pod["spec"]["topologySpreadConstraints"]
    assert (spread["topologyKey"], budget["maxUnavailable"]) == ("kubernetes.io/hostname", 1)
    for selector in (spread["labelSelector"], budget["selector"]):
        assert selector["matchLabels"].items() <= pod["metadata"]["labels"].items()


def test_network_policy_allows_the_configured_destinations(rendered):
    objects = rendered(GUARDED)
    policy, pod = objects["NetworkPolicy", "trimtab"]["spec"], objects["Deployment", "trimtab"]["spec"]["template"]
    assert policy["podSelector"]["matchLabels"].items() <= pod["metadata"]["labels"].items()
    (container,) = pod["spec"]["containers"]
    assert {port["port"] for port in policy["ingress"][0]["ports"]} == {port["name"] for port in container["ports"]}
    sources = [source["namespaceSelector"]["matchLabels"] for source in policy["ingress"][0]["from"]]
    assert {labels["kubernetes.io/metadata.name"] for labels in sources} == {"monitoring", "keda"}
    urls = [entry["value"] for entry in container["env"] if entry["name"].endswith("_URL")]
    assert len(urls) == 2
    assert {urlsplit(url).port for url in urls} <= {port["port"] for port in policy["egress"][0]["ports"]}


def test_every_setting_of_the_deployment_exists(rendered):
    (container,) = rendered(GUARDED)["Deployment", "trimtab"]["spec"]["template"]["spec"]["containers"]
    environ = {entry["name"]: entry.get("value", "from-the-field") for entry in container["env"]}
    settings = Settings.load({}, environ)
    assert settings.leader_election
    mounts = [mount["mountPath"] for mount in container["volumeMounts"]]
    assert settings.policies in mounts
    assert str(Path(settings.redis_password_file).parent) in mounts


def test_configmap_matches_the_policy_folder_and_loads_when_mounted(rendered, tmp_path):
    data = rendered()["ConfigMap", "trimtab-policies"]["data"]
    files = {path.name: path.read_text() for path in (ROOT / "policies").glob("*.yaml") if path.stem != "kustomization"}
    assert data == files
    mount = tmp_path / "mount"
    version = mount / "..2026_01_01_00_00_00.1"
    version.mkdir(parents=True)
    for name, text in data.items():
        (version / name).write_text(text)
        (mount / name).symlink_to(f"..data/{name}")
    (mount / "..data").symlink_to(version.name)
    keys = {policy.key for policy in PolicyStore(mount).load().policies}
    assert keys == {"models/model-service", "models/my-server", "models/vision", "models/llm"}


def test_the_gateway_is_two_restricted_pods_that_serve_its_url(scaling_cluster, namespace, tmp_path):
    api, paths = scaling_cluster.api(), Paths(namespace)
    restricted = {"pod-security.kubernetes.io/enforce": "restricted"}
    api.merge(f"/api/v1/namespaces/{namespace}", {"metadata": {"labels": restricted}})
    overlay = overlay_for(tmp_path, namespace, "components: [../../components/gateway]")
    assert "Warning" not in scaling_cluster.kubectl("apply", "--validate=strict", "-k", str(overlay))
    name = "trimtab-gateway"
    eventually(lambda: api.get(f"{paths.deployments}/{name}")["status"].get("readyReplicas") == 2)
    labels = api.get(f"{paths.deployments}/{name}")["spec"]["template"]["metadata"]["labels"]
    service = api.get(f"/api/v1/namespaces/{namespace}/services/{name}")
    budget = api.get(f"/apis/policy/v1/namespaces/{namespace}/poddisruptionbudgets/{name}")
    for selector in (service["spec"]["selector"], budget["spec"]["selector"]["matchLabels"]):
        assert selector.items() <= labels.items()


@pytest.mark.parametrize("more", ["", ELECTION], ids=["one replica", "leader election"])
def test_pod_security_restricted_admits_the_pods(scaling_cluster, namespace, tmp_path, more):
    api, paths = scaling_cluster.api(), Paths(namespace)
    api.merge(
        f"/api/v1/namespaces/{namespace}",
        {"metadata": {"labels": {"pod-security.kubernetes.io/enforce": "restricted"}}},
    )
    plain = {"metadata": {"name": "plain"}, "spec": {"containers": [{"name": "main", "image": "none"}]}}
    with pytest.raises(ApiError, match='violates PodSecurity "restricted'):
        api.post(paths.pods, plain)
    told = scaling_cluster.kubectl("apply", "--validate=strict", "-k", str(overlay_for(tmp_path, namespace, more)))
    assert "Warning" not in told
    replicas = 2 if more else 1
    status = eventually(
        lambda: s if (s := api.get(f"{paths.deployments}/trimtab")["status"]).get("readyReplicas") == replicas else None
    )
    assert {c["type"]: c["status"] for c in status["conditions"]}["Available"] == "True"
    pods = api.get(paths.pods)["items"]
    assert len(pods) == replicas
    for pod in pods:
        assert pod["spec"]["serviceAccountName"] == "trimtab"
        assert any("serviceAccountToken" in str(volume) for volume in pod["spec"]["volumes"])
