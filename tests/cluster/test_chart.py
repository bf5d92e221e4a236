"""The Helm chart renders the same objects as kustomize, and a real API server accepts them."""

import os
import re
import shlex
import shutil
import subprocess

import pytest
import yaml
from acceptance_world import ROOT
from support.eventually import eventually
from support.pages import shown

CHART = ROOT / "charts" / "trimtab"
COMPONENTS = sorted(folder.name for folder in (ROOT / "manifests" / "components").iterdir())
PROFILE = "apiVersion: trimtab/v1\nkind: ServerProfile\nname: http\nroutes: [{class: command, match: /admin}]\n"
FEATURES = {
    "gateway-tls": {"tlsSecret": "trimtab-tls"},
    "gateway-api-keys": {"apiKeysSecret": "trimtab-api-keys"},
    "gateway-server-urls": {"serverUrls": True},
    "gateway-server-ca": {"serverCaSecret": "trimtab-server-ca"},
    "gateway-server-keys": {"serverKeysSecret": "trimtab-server-keys"},
    "gateway-access-log": {"accessLog": True},
    "gateway-tracing": {"otlpEndpoint": "http://otel-collector.monitoring:4318"},
    "gateway-fleet-commands": {"forwardFleetCommands": True},
    "gateway-jobs": {"jobs": True},
    "gateway-jobs-webhooks": {"jobsWebhookSecret": "trimtab-jobs-webhooks"},
}
"""The components that need the gateway, and the chart's values for the same."""
POLICIES = {path.stem: path.read_text() for path in (ROOT / "policies").glob("*.yaml") if path.stem != "kustomization"}
PICKER_FLAGS = ["--listen=0.0.0.0:9002", "--metrics-listen=0.0.0.0:9003", "--tls"]
DEPLOYMENT = {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "trimtab"}}


def in_pod(spec):
    """A patch for the pods' spec."""
    return {**DEPLOYMENT, "spec": {"template": {"spec": spec}}}


def in_container(**fields):
    return in_pod({"containers": [{"name": "trimtab", **fields}]})


RENDERED = {
    "base": ({}, {}),
    **{
        name: ({"components": [f"../components/{name}"]}, {"components": [name]})
        for name in COMPONENTS
        if name not in {*FEATURES, "gateway-profiles"}
    },
    **{
        name: (
            {"components": ["../components/gateway", f"../components/{name}"]},
            {"components": ["gateway"], "gateway": values},
        )
        for name, values in FEATURES.items()
    },
    "gateway-profiles": (
        {
            "components": ["../components/gateway", "../components/gateway-profiles"],
            "configMapGenerator": [{"name": "trimtab-profiles", "literals": [f"mine.yaml={PROFILE}"]}],
        },
        {"components": ["gateway"], "gateway": {"profiles": {"mine": PROFILE}}},
    ),
    "a Redis for the gateway": (
        {"components": ["../components/gateway", "../components/redis"]},
        {"components": ["gateway"], "redis": {"enabled": True}},
    ),
    "all components": ({"components": [f"../components/{name}" for name in COMPONENTS]}, {"components": COMPONENTS}),
    "a setting": (
        {"patches": [in_container(env=[{"name": "TRIMTAB_REDIS_URL", "value": "redis://other:1/0"}])]},
        {"env": {"TRIMTAB_REDIS_URL": "redis://other:1/0"}},
    ),
    "an image": (
        {
            "components": ["../components/gateway"],
            "images": [{"name": "trimtab", "newName": "registry.example/trimtab", "newTag": "2"}],
        },
        {"components": ["gateway"], "image": "registry.example/trimtab:2"},
    ),
    "labels": ({"labels": [{"pairs": {"team": "a"}, "includeTemplates": True}]}, {"labels": {"team": "a"}}),
    "patches": (
        {
            "patches": (
                patches := [in_pod({"nodeSelector": {"pool": "a"}}), in_container(resources={"limits": {"cpu": "1"}})]
            )
        },
        {"patches": patches},
    ),
}
"""What a kustomization says, and the chart's values for the same."""


@pytest.fixture
def helm(helm_program, cluster, namespace, tmp_path):
    """Runs helm on the test's namespace; what it prints, or its error when it should fail."""

    def run(*arguments, fails=False, **values):
        (tmp_path / "values.yaml").write_text(yaml.safe_dump(values))
        told = ("--values", tmp_path / "values.yaml") if values else ()
        environ = {**os.environ, "KUBECONFIG": str(cluster.kubeconfig), "HELM_CACHE_HOME": str(tmp_path / "cache")}
        done = subprocess.run(
            [helm_program, "--namespace", namespace, *arguments, *told],
            cwd=tmp_path, env=environ, capture_output=True, text=True, timeout=300, check=False,
        )  # fmt: skip
        assert (done.returncode != 0) == fails, done.stderr
        return done.stderr if fails else done.stdout

    return run


@pytest.fixture
def kustomize(cluster, tmp_path):
    """Renders a kustomization that has manifests/base as its resource."""

    def render(**kustomization):
        for part in ("manifests", "policies"):
            shutil.copytree(ROOT / part, tmp_path / part)
        folder = tmp_path / "manifests" / "here"
        folder.mkdir()
        given = kustomization.pop("patches", [])
        patches = [patch if "target" in patch else {"patch": yaml.safe_dump(patch)} for patch in given]
        text = yaml.safe_dump({"resources": ["../base"], "patches": patches, **kustomization})
        (folder / "kustomization.yaml").write_text(text)
        return cluster.kubectl("kustomize", str(folder))

    return render


def ordered(value):
    """With lists of things that have a name in the order of the names: Kubernetes gives that order no meaning."""
    if isinstance(value, dict):
        return {key: ordered(inner) for key, inner in value.items()}
    if isinstance(value, list):
        named = all(isinstance(item, dict) and "name" in item for item in value)
        return [ordered(item) for item in (sorted(value, key=lambda item: item["name"]) if named else value)]
    return value


def objects(text):
    """By kind, namespace and name."""
    found = [ordered(thing) for thing in yaml.load_all(text, yaml.CSafeLoader) if thing]
    named = {(o["kind"], o["metadata"].get("namespace"), o["metadata"]["name"]): o for o in found}
    assert len(named) == len(found)
    return named


@pytest.mark.parametrize(("kustomization", "values"), RENDERED.values(), ids=RENDERED)
def test_the_chart_and_kustomize_give_the_same_objects(helm, kustomize, kustomization, values):
    chart = objects(helm("template", "trimtab", CHART, policies=POLICIES, **values))
    assert len(chart) >= 6
    assert chart == objects(kustomize(**kustomization))


def test_a_changed_envoy_configuration_changes_the_gateways_pods(helm, cluster, tmp_path):
    for part in ("manifests", "policies", "charts"):
        shutil.copytree(ROOT / part, tmp_path / part, symlinks=True)
    (tmp_path / "overlay").mkdir()
    overlay = {"resources": ["../manifests/base"], "components": ["../manifests/components/gateway"]}
    (tmp_path / "overlay/kustomization.yaml").write_text(yaml.safe_dump(overlay))

    def pod_of(text):
        return objects(text)["Deployment", None, "trimtab-gateway"]["spec"]["template"]

    def chart_pod(**values):
        return pod_of(helm("template", "trimtab", tmp_path / "charts/trimtab", components=["gateway"], **values))

    before = chart_pod()
    patch = {"kind": "ConfigMap", "metadata": {"name": "trimtab-gateway"}, "data": {"envoy.yaml": "mine"}}
    assert chart_pod(patches=[patch]) != before
    with (tmp_path / "manifests/components/gateway/envoy.yaml").open("a") as config:
        config.write("# changed: <&> \u00e9\n")
    assert before != chart_pod() == pod_of(cluster.kubectl("kustomize", str(tmp_path / "overlay")))


def test_an_autoscaled_gateway_leaves_its_replicas_to_the_hpa(helm):
    gateway = {"enabled": True, "replicas": 3, "maxReplicas": 7}
    chart = objects(helm("template", "trimtab", CHART, gateway=gateway))
    bounds = chart["HorizontalPodAutoscaler", None, "trimtab-gateway"]["spec"]
    assert (bounds["minReplicas"], bounds["maxReplicas"]) == (3, 7)
    assert "replicas" not in chart["Deployment", None, "trimtab-gateway"]["spec"]
    assert "at least" in helm("template", "trimtab", CHART, gateway=gateway | {"maxReplicas": 2}, fails=True)


def test_gateway_uses_the_controllers_redis(helm):
    url = "redis://controller@redis.models:6379/0"
    values = {"components": ["redis-password", "gateway"], "env": {"TRIMTAB_REDIS_URL": url}}
    chart = objects(helm("template", "trimtab", CHART, **values))
    pods = [chart["Deployment", None, name]["spec"]["template"]["spec"] for name in ("trimtab", "trimtab-gateway")]
    for pod, (container,) in zip(pods, (pods[0]["containers"], pods[1]["initContainers"]), strict=True):
        env = {each["name"]: each.get("value") for each in container["env"]}
        assert env["TRIMTAB_REDIS_URL"] == url
        folder = env["TRIMTAB_REDIS_PASSWORD_FILE"].rpartition("/")[0]
        (volume,) = [mount["name"] for mount in container["volumeMounts"] if mount["mountPath"] == folder]
        assert {"name": volume, "secret": {"secretName": "trimtab-redis"}} in pod["volumes"]


def test_the_values_replace_the_components_secret_names_and_collector(helm):
    gateway = {"enabled": True, "tlsSecret": "mine", "otlpEndpoint": "http://mine:1", "env": {"OTEL_SERVICE_NAME": 1}}
    chart = objects(helm("template", "trimtab", CHART, gateway=gateway))
    volumes = chart["Deployment", None, "trimtab-gateway"]["spec"]["template"]["spec"]["volumes"]
    assert {"name": "tls", "secret": {"secretName": "mine"}} in volumes
    env = {each["name"]: each.get("value") for each in picker_of(chart)["env"]}
    assert (env["OTEL_EXPORTER_OTLP_ENDPOINT"], env["OTEL_SERVICE_NAME"]) == ("http://mine:1", "1")


def test_the_picker_reads_its_profiles_from_a_config_map_whose_name_follows_them(helm):
    def config_map_for(profile):
        chart = objects(helm("template", "trimtab", CHART, gateway={"enabled": True, "profiles": {"mine": profile}}))
        picker = picker_of(chart)
        (folder,) = (each["value"] for each in picker["env"] if each["name"] == "TRIMTAB_PROFILES")
        (mount,) = (each["name"] for each in picker["volumeMounts"] if each["mountPath"] == folder)
        volumes = chart["Deployment", None, "trimtab-gateway"]["spec"]["template"]["spec"]["volumes"]
        (name,) = (each["configMap"]["name"] for each in volumes if each["name"] == mount)
        assert chart["ConfigMap", None, name]["data"] == {"mine.yaml": profile}
        return name

    assert config_map_for(PROFILE) != config_map_for(PROFILE.replace("/admin", "/reload"))


def test_keys_listed_before_the_gateway_are_an_error_and_not_an_open_gateway(kustomize):
    with pytest.raises(Exception, match="trimtab-gateway"):
        kustomize(components=["../components/gateway-api-keys", "../components/gateway"])


def picker_of(chart):
    (picker,) = chart["Deployment", None, "trimtab-gateway"]["spec"]["template"]["spec"]["initContainers"]
    return picker


@pytest.mark.parametrize(
    ("values", "served"),
    [
        pytest.param({"gateway": {"enabled": True}}, ["--namespace=ops"], id="the release's namespace"),
        pytest.param(
            {"gateway": {"enabled": True}, "namespaces": ["vision"], "components": ["gateway"]},
            ["--namespace=ops", "--namespace=vision"],
            id="all managed namespaces",
        ),
        pytest.param(
            {"gateway": {"enabled": True, "namespaces": ["a", "b"]}}, ["--namespace=a", "--namespace=b"], id="listed"
        ),
        pytest.param({"gateway": {"enabled": True, "policies": ["a/x", "b/y"]}}, ["a/x", "b/y"], id="policies"),
        pytest.param({"components": ["gateway"]}, ["models/model-service"], id="only the component"),
        pytest.param({"components": ["gateway"], "gateway": None}, ["models/model-service"], id="reused values"),
    ],
)
def test_gateway_values_choose_what_the_gateway_serves(helm, values, served):
    chart = objects(helm("template", "trimtab", CHART, "--namespace=ops", **values))
    assert picker_of(chart)["args"] == ["gateway", *served, *PICKER_FLAGS]


def test_gateway_values_set_replicas_and_append_flags(helm):
    gateway = {"enabled": True, "replicas": 3, "extraArgs": ["--wait-requests=200"]}
    chart = objects(helm("template", "trimtab", CHART, gateway=gateway))
    assert chart["Deployment", None, "trimtab-gateway"]["spec"]["replicas"] == 3
    assert picker_of(chart)["args"][2:] == [*PICKER_FLAGS, "--wait-requests=200"]


def test_a_patch_still_replaces_the_pickers_arguments(helm):
    picker = {"name": "picker", "args": ["gateway", "models/llm", "--listen=0.0.0.0:9002"]}
    patch = in_pod({"initContainers": [picker]}) | {"metadata": {"name": "trimtab-gateway"}}
    chart = objects(helm("template", "trimtab", CHART, components=["gateway"], patches=[patch]))
    assert picker_of(chart)["args"] == picker["args"]


def test_the_documented_kustomize_patch_gives_the_same_gateway_as_the_chart(helm, kustomize):
    overlay = (ROOT / "manifests/overlays/single-namespace/kustomization.yaml").read_text()
    patches = yaml.safe_load(re.search(r"^#(  - \{target:.*)", overlay, re.MULTILINE)[1])
    gateway = {"enabled": True, "namespaces": ["models"]}
    chart = objects(helm("template", "trimtab", CHART, policies=POLICIES, gateway=gateway))
    assert chart == objects(kustomize(components=["../components/gateway"], patches=patches))


def render_pods(helm, **values):
    """Return the pod spec of each workload, by its name."""
    chart = objects(helm("template", "trimtab", CHART, components=["gateway", "gateway-jobs", "redis"], **values))
    workloads = [each for each in chart.values() if each["kind"] in ("Deployment", "StatefulSet")]
    return {each["metadata"]["name"]: each["spec"]["template"]["spec"] for each in workloads}


def test_pod_values_reach_every_workload_and_change_nothing_else(helm):
    term = {"matchExpressions": [{"key": "gpu", "operator": "DoesNotExist"}]}
    values = {
        "imagePullSecrets": [{"name": "registry-login"}],
        "nodeSelector": {"pool": "system"},
        "tolerations": [{"key": "system", "operator": "Exists"}],
        "affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}}},
    }
    assert render_pods(helm, **values) == {name: pod | values for name, pod in render_pods(helm).items()}


def test_a_patch_overrides_the_pod_values_of_only_its_workload(helm):
    pods = render_pods(helm, nodeSelector={"pool": "a"}, patches=[in_pod({"nodeSelector": {"pool": "b"}})])
    pools = {name: pod["nodeSelector"]["pool"] for name, pod in pods.items()}
    assert pools == {"trimtab": "b", "trimtab-gateway": "a", "trimtab-redis": "a"}


def test_pod_values_override_each_containers_limit_and_keep_its_requests(helm):
    memory = {"trimtab": "3Gi", "picker": "4Gi", "envoy": "5Gi", "redis": "6Gi"}
    resources = {name: {"limits": {"memory": size}} for name, size in memory.items()}
    expected = render_pods(helm)
    for pod in expected.values():
        for container in pod["containers"] + pod.get("initContainers", []):
            container["resources"] |= resources[container["name"]]
    assert expected == render_pods(
        helm,
        resources=resources["trimtab"],
        gateway={"resources": {"picker": resources["picker"], "envoy": resources["envoy"]}},
        redis={"resources": resources["redis"]},
    )


def test_pod_values_may_be_absent_as_after_an_upgrade_with_reused_values(helm):
    names = ("resources", "imagePullSecrets", "nodeSelector", "tolerations", "affinity", "gateway", "redis")
    assert render_pods(helm, **dict.fromkeys(names)) == render_pods(helm)


@pytest.mark.parametrize(
    ("values", "field"),
    [
        ({"resources": {"memory": "1Gi"}}, "memory"),
        ({"gateway": {"resources": {"limits": {"memory": "1Gi"}}}}, "limits"),
        ({"imagePullSecrets": ["registry-login"]}, "imagePullSecrets"),
    ],
)
def test_malformed_pod_values_are_refused(helm, values, field):
    assert field in helm("template", "trimtab", CHART, fails=True, **values)


def test_the_pod_monitor_scrapes_the_picker_and_envoy(helm):
    chart = objects(helm("template", "trimtab", CHART, components=["monitoring"], gateway={"enabled": True}))
    monitor = chart["PodMonitor", None, "trimtab-gateway"]["spec"]
    labels = chart["Deployment", None, "trimtab-gateway"]["spec"]["template"]["metadata"]["labels"]
    assert monitor["selector"]["matchLabels"].items() <= labels.items()
    endpoint, envoy_endpoint = monitor["podMetricsEndpoints"]
    (envoy,) = chart["Deployment", None, "trimtab-gateway"]["spec"]["template"]["spec"]["containers"]
    assert {"name": envoy_endpoint["port"], "containerPort": 9901} in envoy["ports"]
    ports = {port["name"]: port["containerPort"] for port in picker_of(chart)["ports"]}
    assert f"--metrics-listen=0.0.0.0:{ports[endpoint['port']]}" in picker_of(chart)["args"]


def test_only_the_deletion_cost_component_lets_the_controller_patch_pods_in_other_namespaces(helm):
    name = "trimtab-deletion-cost"
    assert name not in helm("template", "trimtab", CHART, namespaces=["models"])
    chart = objects(helm("template", "trimtab", CHART, namespaces=["models"], components=["deletion-cost"]))
    rules = [{"apiGroups": [""], "resources": ["pods"], "verbs": ["patch"]}]
    assert chart["Role", "models", name]["rules"] == chart["Role", None, name]["rules"] == rules
    assert chart["RoleBinding", "models", name]["subjects"] == chart["RoleBinding", "models", "trimtab"]["subjects"]


def test_other_namespaces_get_a_role_bound_to_the_controllers_service_account(helm, namespace):
    chart = objects(helm("template", "trimtab", CHART, namespaces=["models"]))
    role = yaml.safe_load((ROOT / "manifests" / "managed-namespace" / "role.yaml").read_text().partition("---")[0])
    assert chart["Role", "models", "trimtab"]["rules"] == role["rules"]
    (subject,) = chart["RoleBinding", "models", "trimtab"]["subjects"]
    assert subject == {"kind": "ServiceAccount", "name": "trimtab", "namespace": namespace}


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"redisUrl": "redis://redis"}, "redisUrl"),
        ({"env": {"REDIS_URL": "redis://redis"}}, "REDIS_URL"),
        ({"components": ["grafana"]}, "there is no manifests/components/grafana"),
        ({"patches": [{"kind": "Deployment", "metadata": {"name": "trim"}}]}, "there is no Deployment trim to patch"),
        ({"gateway": {"namespace": "models"}}, "namespace"),
        ({"gateway": {"enabled": True, "policies": ["llm"]}}, "policies"),
        ({"gateway": {"enabled": True, "policies": ["a/llm"], "namespaces": ["b"]}}, "not both"),
    ],
    ids=[
        "unknown value",
        "unknown setting",
        "unknown component",
        "patch for no object",
        "unknown gateway value",
        "policy without a namespace",
        "policies and namespaces",
    ],
)
def test_a_value_without_effect_is_an_error(helm, values, message):
    assert message in helm("template", "trimtab", CHART, fails=True, **values)


def test_the_quick_start_installs_a_gateway_for_its_namespace(helm, namespace, tmp_path):
    (install,) = shown("docs/install.md", "Install with Helm")
    (tmp_path / "charts").symlink_to(ROOT / "charts")
    (tmp_path / "fleet").mkdir()
    (tmp_path / "fleet" / "models.llm.yaml").write_text(POLICIES["vllm"])
    command = shlex.split(install.removeprefix("helm -n models install "))
    chart = objects(helm("template", *command))
    assert chart["ConfigMap", None, "trimtab-policies"]["data"] == {"llm.yaml": POLICIES["vllm"]}
    (daemon,) = chart["Deployment", None, "trimtab"]["spec"]["template"]["spec"]["containers"]
    (picker,) = chart["Deployment", None, "trimtab-gateway"]["spec"]["template"]["spec"]["initContainers"]
    assert picker["args"] == ["gateway", f"--namespace={namespace}", *PICKER_FLAGS]
    assert picker["image"] == daemon["image"] == re.search(r"image=(\S+)", install)[1]
    assert {"name": "TRIMTAB_REDIS_URL", "value": "redis://redis.models:6379/0"} in picker["env"]


def test_chart_installs_under_restricted_pod_security_and_uninstalls_cleanly(scaling_cluster, namespace, helm):
    def everything():
        kinds = "deploy,pods,svc,sa,cm,role,rolebinding,pdb,networkpolicy,secret"
        return set(scaling_cluster.kubectl("-n", namespace, "get", kinds, "-o", "name").split())

    scaling_cluster.kubectl("label", "namespace", namespace, "pod-security.kubernetes.io/enforce=restricted")
    before = everything()
    used = [name for name in COMPONENTS if name != "monitoring"]  # for which the cluster has no kinds
    told = helm("install", "trimtab", CHART, "--wait", "--timeout=2m", policies=POLICIES, components=used)
    assert "STATUS: deployed" in told
    assert {"deployment.apps/trimtab", "configmap/trimtab-policies", "configmap/trimtab-dashboard"} < everything()
    helm("uninstall", "trimtab", "--cascade=foreground")  # Helm 4's --wait races with the deletion (helm/helm#31766)
    eventually(lambda: everything() == before, describe=lambda: everything() ^ before)


def test_a_release_names_its_image_and_its_runbook(helm_program, helm, tmp_path):
    workflow = yaml.safe_load((ROOT / ".github" / "workflows" / "release.yaml").read_text())
    (step,) = (s for s in workflow["jobs"]["build"]["steps"] if s.get("name") == "Chart")
    for part in ("manifests", "charts"):
        shutil.copytree(ROOT / part, tmp_path / part, symlinks=True)
    environ = {
        "PATH": f"{os.path.dirname(helm_program)}:{os.environ['PATH']}",  # noqa: PTH120
        "HOME": str(tmp_path),
        "REGISTRY": "registry.example/team",
        "GITHUB_SERVER_URL": "https://git.example",
        "GITHUB_REPOSITORY": "team/trimtab",
        "GITHUB_REF_NAME": "v0.14.0",
    }
    subprocess.run(["bash", "-euc", step["run"]], cwd=tmp_path, env=environ, capture_output=True, check=True)
    (package,) = tmp_path.glob("out/trimtab-*.tgz")
    chart = objects(helm("template", "trimtab", package, components=["monitoring"]))
    (container,) = chart["Deployment", None, "trimtab"]["spec"]["template"]["spec"]["containers"]
    assert container["image"] == "registry.example/team/trimtab:0.14.0"
    (group,) = chart["PrometheusRule", None, "trimtab"]["spec"]["groups"]
    page = "https://git.example/team/trimtab/blob/v0.14.0/docs/alerts.md#trimtab"
    assert all(rule["annotations"]["runbook_url"].startswith(page) for rule in group["rules"])
