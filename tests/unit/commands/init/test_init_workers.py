"""`trimtab init --workers`, in a cluster without Prometheus."""

import json
from pathlib import Path

import pytest
import yaml
from support.fake_kube import StubKube
from support.objects import deployment
from support.pages import ROOT

from lab.manual import BLOCK, find_commands
from trimtab_common.policy.load import load_paths
from trimtab_controller import cli
from trimtab_controller.commands.init import command

GUIDE = "docs/scale-workers.md"
APPS = "/apis/apps/v1/namespaces/tasks"
HPAS = "/apis/autoscaling/v2/namespaces/tasks/horizontalpodautoscalers"
BROKER = {"metadata": {"namespace": "tasks", "name": "broker"}, "spec": {"ports": [{"port": 6379}]}}
CELERY = ("-n", "tasks", "--workers=workers", "--celery=celery")


@pytest.fixture(autouse=True)
def kube(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    workers = deployment("workers", 3)
    stub = StubKube(
        {
            "/api/v1/services": {"items": [BROKER]},
            f"{APPS}/deployments": {"items": [workers]},
            f"{APPS}/deployments/workers": workers,
            f"{APPS}/deployments/workers/scale": {"metadata": {"name": "workers"}, "spec": {"replicas": 3}},
        }
    )
    monkeypatch.setattr(command.KubeApi, "connect", lambda _settings: stub)
    return stub


def add_hpa(kube, **metadata):
    target = {"apiVersion": "apps/v1", "kind": "Deployment", "name": "workers"}
    spec = {"scaleTargetRef": target, "minReplicas": 2, "maxReplicas": 9}
    metadata |= {"name": "mine", "namespace": "tasks", "resourceVersion": "1"}
    kube.answers[HPAS] = {"items": [{"metadata": metadata, "spec": spec}]}


def written_spec():
    loaded = load_paths([Path("fleet")])
    assert loaded.faults == ()
    (spec,) = (each.policy.spec for each in loaded.policies)
    return spec


def controller_variables():
    (patch,) = yaml.safe_load(Path("fleet/kustomization.yaml").read_text())["patches"]
    (container,) = yaml.safe_load(patch["patch"])["spec"]["template"]["spec"]["containers"]
    return {each["name"]: each["value"] for each in container["env"]}


def test_the_guides_command_writes_the_guides_policy_and_a_controller_without_a_gateway(capsys):
    (line,) = (each for each in find_commands((ROOT / GUIDE).read_text()) if each.startswith("trimtab init"))
    assert cli.main(line.split()[1:]) == 0
    shown = yaml.safe_load(dict(BLOCK.findall((ROOT / GUIDE).read_text()))["yaml"])
    shown["spec"]["scaling"]["maxReplicas"] = 6
    assert yaml.safe_load(Path("fleet/tasks.workers.yaml").read_text()) == shown
    assert controller_variables() == {"TRIMTAB_REDIS_URL": "redis://broker.tasks:6379/0"}
    output = capsys.readouterr().out
    assert "kubectl -n tasks exec deploy/trimtab -- trimtab plan" in output
    assert "gateway" not in output + Path("fleet/kustomization.yaml").read_text()


@pytest.mark.parametrize("kind", ["celery", "rq", "dramatiq", "list"])
def test_each_kind_of_queue_takes_several_names(kind):
    assert cli.main(["init", "-n", "tasks", "--workers=workers", f"--{kind}=a:b, no"]) == 0
    backlog = written_spec().backlog
    assert (backlog.kind, backlog.names) == (kind, ("a:b", "no"))


def test_the_broker_defaults_to_the_redis_in_the_workers_namespace():
    cli.main(["init", *CELERY])
    assert controller_variables() == {"TRIMTAB_REDIS_URL": "redis://broker.tasks:6379/0"}


def test_a_broker_that_is_not_found_is_asked_for_instead_of_installing_an_empty_redis(kube, capsys):
    kube.answers["/api/v1/services"] = {"items": []}
    cli.main(["init", *CELERY])
    assert "no Service of Redis was found" in capsys.readouterr().err
    assert "components" not in yaml.safe_load(Path("fleet/kustomization.yaml").read_text())


def test_the_offered_component_for_a_password_exists():
    cli.main(["init", *CELERY])
    last_line = Path("fleet/kustomization.yaml").read_text().splitlines()[-1]
    (component,) = yaml.safe_load(last_line.removeprefix("# "))["components"]
    assert "TRIMTAB_REDIS_PASSWORD_FILE" in Path("fleet", component, "kustomization.yaml").read_text()


@pytest.mark.parametrize("minimum", [0, 2])
def test_workers_under_keda_get_a_policy_for_their_scaled_object(kube, minimum):
    triggers = [{"type": "redis", "metadata": {"listName": "celery", "listLength": "5"}}]
    spec = {"scaleTargetRef": {"name": "workers"}, "minReplicaCount": minimum, "triggers": triggers}
    metadata = {"name": "mine", "namespace": "tasks", "resourceVersion": "1"}
    scaled_object = {"kind": "ScaledObject", "metadata": metadata, "spec": spec}
    kube.answers["/apis/keda.sh/v1alpha1/namespaces/tasks/scaledobjects"] = {"items": [scaled_object]}
    assert cli.main(["init", *CELERY]) == 0
    target = written_spec().scaling.scaleTargetRef
    assert (target.kind, target.name) == ("ScaledObject", "mine")


def test_an_existing_hpa_keeps_its_minimum(kube):
    add_hpa(kube)
    cli.main(["init", *CELERY])
    assert written_spec().scaling.minReplicas == 2


def test_workers_whose_hpa_has_another_owner_get_no_policy(kube, capsys):
    add_hpa(kube, ownerReferences=[{"kind": "Operator", "name": "other", "controller": True}])
    assert cli.main(["init", *CELERY]) == 1
    assert "HPA mine belongs to" in capsys.readouterr().err
    assert not Path("fleet").exists()


@pytest.mark.parametrize(("pod_spec", "warns"), [({}, True), ({"terminationGracePeriodSeconds": 600}, False)])
def test_init_warns_of_the_default_grace_period(kube, capsys, pod_spec, warns):
    kube.answers[f"{APPS}/deployments/workers"]["spec"]["template"]["spec"] |= pod_spec
    cli.main(["init", *CELERY])
    assert ("raise terminationGracePeriodSeconds in Deployment workers" in capsys.readouterr().err) is warns


def test_the_json_output_has_no_gateway(capsys):
    cli.main(["init", *CELERY, "--output=json"])
    assert json.loads(capsys.readouterr().out)["gateway"] == {"url": None, "routes": []}


def test_a_search_that_finds_nothing_names_the_flag_for_workers(capsys):
    assert cli.main(["init", "--no-prometheus"]) == 1
    assert "pass --workers" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("flags", "code", "message"),
    [
        ("-n tasks --workers=worker --rq=default", 1, "no Deployment named worker; it has workers"),
        ("--workers=workers --rq=default", 1, "namespace default has no Deployment named workers; see --namespace"),
        ("--workers=workers", 2, "pass both --workers and one of --celery"),
        ("--celery=celery", 2, "pass both --workers and one of --celery"),
        ("--workers=workers --celery=a --rq=b", 2, "pass both --workers and one of --celery"),
        ("--workers=workers --celery=a,", 2, "invalid queue names in --celery"),
        ("-n a -n b --workers=workers --celery=a", 2, "only its --namespace"),
        ("--workers=workers --celery=a --scaled-object", 2, "does not apply to --workers"),
    ],
)
def test_a_mistake_is_explained_and_nothing_is_written(capsys, flags, code, message):
    assert cli.main(["init", *flags.split()]) == code
    assert message in capsys.readouterr().err
    assert not Path("fleet").exists()


def test_a_password_in_the_brokers_url_is_neither_written_nor_printed(capsys):
    assert cli.main(["init", *CELERY, "--redis-url=redis://:hunter2@broker.tasks:6379/1"]) == 0
    assert controller_variables() == {"TRIMTAB_REDIS_URL": "redis://broker.tasks:6379/1"}
    assert "hunter2" not in "".join(capsys.readouterr())
