"""`init` writes one valid policy for each service, inside its folder, whatever the labels hold."""

from collections import Counter

import pytest
import yaml

from trimtab_common.policy.load import load_paths
from trimtab_common.policy.presets import load_preset
from trimtab_common.settings import Settings
from trimtab_controller.commands.init import command, templates
from trimtab_controller.commands.init.discovery import DiscoveredService, ModelServer
from trimtab_controller.observe.kubernetes.cluster_inventory import ClusterInventory


def service(namespace, name, label=None):
    labels = {"namespace": namespace, "service": name if label is None else label, "pod": "p"}
    server = ModelServer(load_preset("vllm"), labels, 15.0)
    return DiscoveredService(namespace, name, server, 1, "pod", "http://{pod_ip}:8000", 1.0, None, ())


@pytest.fixture
def run_init(tmp_path, monkeypatch, capsys):
    def run(fleet, *, overwrite=False):
        monkeypatch.setattr(command.KubeApi, "connect", lambda _settings: None)
        monkeypatch.setattr(command, "read_cluster", lambda *_arguments: ClusterInventory())
        monkeypatch.setattr(command.PrometheusServer, "reload_credentials", lambda _server: None)
        monkeypatch.setattr(command.discovery, "find_model_servers", lambda _ask: [])
        monkeypatch.setattr(command.other_jobs, "explain_other_jobs", lambda *_arguments: {})
        monkeypatch.setattr(command.discovery, "group_into_services", lambda *_arguments: (fleet, []))
        assert (
            command.init(Settings(), tmp_path / "fleet", {}, only=(), image="", overwrite=overwrite, as_json=False) == 0
        )
        return capsys.readouterr().err

    return run


@pytest.mark.parametrize(
    ("fleet", "renamed"),
    [
        pytest.param([service("2026", "1e3"), service("null", "true"), service("no", "1.10")], 0, id="YAML-special"),
        pytest.param(
            [service("../up", "a"), service("/etc", "a"), service("a/b", "a"), service(".x", "a")], 4, id="paths"
        ),
        pytest.param([service("Models", "a"), service("models", "a"), service("MODELS", "a")], 2, id="namespace case"),
        pytest.param([service("m", "llm", "LLM"), service("m", "llm"), service("m", "llm", "x/llm")], 2, id="one name"),
        pytest.param([service("a.b", "c"), service("a", "b.c")], 1, id="one file name"),
        pytest.param([service("n" * 300, "a" * 300), service("m", "a" * 250), service("m", "a" * 251)], 3, id="long"),
        pytest.param([service("\u6a21\u578b", "", "\u4e00"), service("m", "", "\u4e8c")], 2, id="no ASCII"),
        pytest.param([service("m\n", "a", 'a"\\\x7f\x85\u2028\U0001f600}#b')], 1, id="control characters"),
    ],
)
def test_every_service_gets_a_valid_policy_with_its_own_selector(run_init, tmp_path, fleet, renamed):
    assert run_init(fleet).count("is named") == renamed
    loaded = load_paths([tmp_path / "fleet"])
    assert loaded.faults == ()
    selectors = [item.policy.spec.instances.selector for item in loaded.policies]
    assert sorted(selectors, key=str) == sorted((one.target.selector for one in fleet), key=str)
    run_init(fleet[::-1])
    assert [path.parent.name for path in tmp_path.rglob("*") if path.is_file()] == ["fleet"] * len(fleet)


def test_a_file_for_another_service_is_neither_kept_nor_overwritten_silently(run_init):
    run_init([service("m", "llm", "LLM")])
    assert "no policy was written for" in run_init([service("m", "llm")])
    assert "overwritten: " in run_init([service("m", "llm")], overwrite=True)
    assert "no policy was written for" not in run_init([service("m", "llm")])


def test_a_conflict_with_an_existing_policy_is_reported(run_init, tmp_path):
    run_init([service("m", "llm")])
    (tmp_path / "fleet/m.llm.yaml").rename(tmp_path / "fleet/mine.yaml")
    assert "two policies have the same name" in run_init([service("m", "llm")])


def test_a_dangling_link_is_not_followed_out_of_the_folder(run_init, tmp_path):
    (tmp_path / "fleet").mkdir()
    (tmp_path / "fleet/m.llm.yaml").symlink_to(tmp_path / "outside.yaml")
    assert "kept as they are" in run_init([service("m", "llm")])
    assert not (tmp_path / "outside.yaml").exists()


def test_kustomizations_keep_yaml_special_namespaces_as_text():
    files = templates.render_installation(["2026.a.yaml"], "../manifests", Counter({"2026": 2, "no": 1}), {}, "")
    root = yaml.safe_load(files["kustomization.yaml"])
    assert root["resources"] == ["../manifests/base", "no"]
    assert yaml.safe_load(root["transformers"][0])["metadata"]["namespace"] == "2026"
    assert yaml.safe_load(files["no/kustomization.yaml"])["namespace"] == "no"
