"""`init` sets up one gateway for all services, and says how a request selects each of them."""

import json
import re
import shutil
from pathlib import Path

import pytest
import yaml

from trimtab_common.policy.files import PolicyFile
from trimtab_common.policy.load import load_paths, load_strict
from trimtab_common.policy.presets import load_preset
from trimtab_common.settings import Settings
from trimtab_controller.commands.init import command, templates
from trimtab_controller.commands.init.discovery import DiscoveredService, ModelServer
from trimtab_controller.observe.kubernetes.cluster_inventory import ClusterInventory, ServicePort

MANIFESTS = Path(__file__).parents[4] / "manifests"
CLUSTER = ClusterInventory(ports=[ServicePort(namespace="models", service="redis", port=6379)])


def service(namespace, name, preset="vllm", models=()):
    labels = {"namespace": namespace, "service": name, "pod": "p"}
    server = ModelServer(load_preset(preset), labels, 15.0, frozenset(models))
    return DiscoveredService(namespace, name, server, 1, "pod", "http://{pod_ip}:8000", 1.0, None, ())


FLEET = [
    service("models", "coder"),
    service("models", "llm", models=["Qwen/Qwen3-8B"]),
    service("vision", "rank", "mlserver", models=["resnet"]),
]


@pytest.fixture
def run_init(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "manifests").mkdir()  # the user's own

    def run(fleet=FLEET, cluster=CLUSTER, *, as_json=False, **given):
        monkeypatch.setattr(command, "discover_fleet", lambda *_arguments: (cluster, fleet, []))
        command.init(Settings(), Path("fleet"), given, only=(), image="", overwrite=False, as_json=as_json)
        printed = capsys.readouterr()
        run.errors = printed.err
        return printed.out

    return run


def picker_of(deployment):
    return yaml.safe_load(deployment)["spec"]["template"]["spec"]["initContainers"][0]


def test_the_gateway_serves_all_namespaces_with_the_controllers_redis_and_the_components_flags(run_init):
    run_init()
    kustomization = yaml.safe_load(Path("fleet/kustomization.yaml").read_text())
    assert kustomization["components"] == [
        f".trimtab/manifests/components/{name}" for name in ("gateway", "deletion-cost")
    ]
    picker = picker_of(kustomization["patches"][1]["patch"])
    shipped = picker_of((MANIFESTS / "components/gateway/deployment.yaml").read_text())
    assert picker["args"] == ["gateway", "--namespace=models", "--namespace=vision", *shipped["args"][2:]]
    assert picker["env"] == [{"name": "TRIMTAB_REDIS_URL", "value": "redis://redis.models:6379/0"}]


def test_init_prints_the_url_and_how_to_select_each_service(run_init):
    sentence, _, *rows = run_init().partition("\n\nNext steps")[0].splitlines()[-5:]
    assert "http://trimtab-gateway.models," in sentence
    assert "`mode: enforce`" in sentence
    assert [" ".join(row.split()) for row in rows] == [
        "models/coder see /v1/models x-trimtab-service: coder /services/coder",
        "models/llm Qwen/Qwen3-8B x-trimtab-service: llm /services/llm",
        "vision/rank - x-trimtab-service: rank /services/rank",
    ]


def test_a_name_in_two_namespaces_is_qualified(run_init):
    routing = json.loads(run_init([service("a", "llm"), service("b", "llm")], as_json=True))["gateway"]
    assert routing["url"] == "http://trimtab-gateway.a"
    assert [(route["header"], route["path_prefix"]) for route in routing["routes"]] == [
        ("x-trimtab-service: a/llm", None),
        ("x-trimtab-service: b/llm", None),
    ]


def test_without_kubernetes_init_prints_the_gateway_command_with_only_the_redis_flags(run_init):
    output = run_init(cluster=ClusterInventory(), kubernetes="off", redis_password_file="secret", redis_ca_file=None)
    assert "  trimtab gateway --namespace=models --namespace=vision --redis-password-file=secret &\n" in output
    assert "Once the gateway runs at http://localhost:10000," in output


def test_without_kubernetes_init_offers_serve_with_the_urls_and_names_an_envoy_file_that_exists(run_init):
    llm = service("models", "llm")._replace(urls=("http://a:8000", "http://[::1]:8000"))
    output = run_init([llm], ClusterInventory())
    assert "  trimtab serve http://a:8000 'http://[::1]:8000'\n" in output
    assert Path(re.search(r"envoy .* -c (\S+)", output)[1]).is_file()
    assert [path.name for path in Path("fleet").iterdir()] == ["models.llm.yaml"]


def test_each_service_gets_a_serve_command_with_its_own_port(run_init):
    fleet = [service("models", name)._replace(urls=(f"http://{name}:8000",)) for name in "ab"]
    commands = re.findall(r"trimtab serve (\S+) --listen=(\S+)", run_init(fleet, ClusterInventory()))
    assert commands == [("http://a:8000", "127.0.0.1:10001"), ("http://b:8000", "127.0.0.1:10002")]


def test_outside_a_clone_the_manifests_are_copied_and_not_taken_for_policies(run_init):
    assert "copied Trimtab's manifests into fleet/.trimtab" in run_init()
    copy = Path("fleet/.trimtab/manifests/components/gateway/envoy.yaml")
    assert copy.read_text() == (MANIFESTS / "components/gateway/envoy.yaml").read_text()
    loaded = load_paths([Path("fleet")])
    assert (len(loaded.policies), loaded.faults, loaded.warnings) == (len(FLEET), (), ())


def test_in_a_clone_its_manifests_are_used(run_init):
    for part in ("manifests", "policies"):
        shutil.copytree(MANIFESTS.parent / part, part, dirs_exist_ok=True)
    run_init()
    assert yaml.safe_load(Path("fleet/kustomization.yaml").read_text())["resources"][0] == "../manifests/base"
    assert not Path("fleet/.trimtab").exists()


def test_a_copy_that_differs_is_kept_and_reported_until_it_is_deleted(run_init):
    run_init()
    run_init()
    assert "differs" not in run_init.errors
    role = Path("fleet/.trimtab/manifests/base/role.yaml")
    role.write_text("mine")
    run_init()
    assert "fleet/.trimtab differs from this release's manifests" in run_init.errors
    assert role.read_text() == "mine"
    shutil.rmtree("fleet/.trimtab")
    run_init()
    assert role.read_text() == (MANIFESTS / "base/role.yaml").read_text()


def test_an_existing_kustomization_is_kept_and_no_url_is_promised(run_init):
    Path("fleet").mkdir()
    Path("fleet/kustomization.yaml").write_text("resources: []\n")
    assert json.loads(run_init(as_json=True))["gateway"]["url"] is None
    assert Path("fleet/kustomization.yaml").read_text() == "resources: []\n"
    assert "No gateway was set up." in run_init()
    assert not Path("fleet/.trimtab").exists()


def test_model_names_and_admission_are_only_suggested_in_comments():
    text = templates.render_policy(service("models", "llm", models=["a\nmode: enforce", "b"]))
    spec = yaml.safe_load(text)["spec"]
    assert spec["routing"] == {}
    assert "admission" not in spec
    (hint,) = (line.partition("instead: ")[2] for line in text.splitlines() if "instead: " in line)
    assert yaml.safe_load(hint) == {"routing": {"models": ["a\nmode: enforce", "b"]}}


@pytest.mark.parametrize(("preset", "limit"), [("vllm", ""), ("fastapi", "  concurrency: {perInstance: 8}\n")])
def test_the_policy_is_valid_with_admission_enabled_as_its_comment_says(preset, limit):
    text = templates.render_policy(service("models", "llm", preset))
    assert ("needs concurrency" in text) == bool(limit)
    enabled = text.replace("# admission: {}", "admission: {}") + limit
    assert "admission" in yaml.safe_load(enabled)["spec"]
    assert len(load_strict([PolicyFile("llm.yaml", enabled.encode())])) == 1
