"""`trimtab init --workers`, in a cluster without Prometheus."""

import json
from pathlib import Path

import pytest
import yaml
from support.fake_kube import StubKube
from support.objects import deployment
from support.pages import ROOT

from lab.manual import BLOCK, find_commands, read_section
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


def kustomization():
    return yaml.safe_load(Path("fleet/kustomization.yaml").read_text())


def patched_pod(patch):
    return yaml.safe_load(patch["patch"])["spec"]["template"]["spec"]


def controller_variables():
    (patch,) = kustomization()["patches"]
    (container,) = patched_pod(patch)["containers"]
    return {each["name"]: each["value"] for each in container["env"]}


def guides_section(heading):
    return read_section((ROOT / GUIDE).read_text(), heading)


def guides_yaml(heading):
    return yaml.safe_load(dict(BLOCK.findall(guides_section(heading)))["yaml"])


def run_guides_init(heading):
    (line,) = (each for each in find_commands(guides_section(heading)) if each.startswith("trimtab init"))
    assert cli.main(line.split()[1:]) == 0


def test_the_guides_command_writes_the_guides_policy_and_a_controller_without_a_gateway(capsys):
    run_guides_init("Install the controller")
    shown = guides_yaml("Enforce the policy")
    assert yaml.safe_load(Path("fleet/tasks.workers.yaml").read_text()) == shown
    assert controller_variables() == {"TRIMTAB_REDIS_URL": "redis://broker.tasks:6379/0"}
    output = capsys.readouterr().out
    assert output.endswith("  kubectl apply -k fleet\n  trimtab status\n  trimtab explain workers\n")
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


def test_enforced_workers_keep_their_running_replicas_as_the_minimum():
    cli.main(["init", *CELERY, "--enforce=workers"])
    assert (written_spec().mode, written_spec().scaling.minReplicas) == ("enforce", 3)


def test_the_guides_second_command_enforces_the_numbers_of_its_first():
    run_guides_init("Install the controller")
    run_guides_init("Enforce the policy")
    spec = written_spec()
    assert (spec.mode, spec.scaling.minReplicas, spec.scaling.maxReplicas) == ("enforce", 1, 20)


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
        ("--workers=workers --celery=,", 2, "invalid queue names in --celery"),
        ("--broker=rabbitmq", 2, "pass both --workers and one of --celery"),
        ("--workers=workers --queue=a", 2, "--queue needs --broker=rabbitmq"),
        ("--workers=workers --rq=a --broker=rabbitmq", 2, "--rq needs --broker=redis"),
        ("--workers=workers --celery=a --broker=amqp://a:b@c", 2, "must be redis or rabbitmq; it takes no URL\n"),
        ("-n tasks --workers=workers --rq=a --slo=ttft=1s", 2, "set how long a task may wait, as in latency=10s"),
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


@pytest.mark.parametrize(
    ("container", "warns"),
    [
        pytest.param({"command": ["celery", "worker"], "args": ["--beat"]}, True, id="an argument"),
        pytest.param({"command": ["sh", "-c", "exec celery -A shop worker -B"]}, True, id="a shell"),
        pytest.param({"command": ["python", "-B", "-m", "celery", "worker"]}, False, id="Python's own -B"),
        pytest.param({"command": ["celery", "beat"]}, False, id="beat alone"),
        pytest.param({}, False, id="the image's command"),
    ],
)
def test_init_warns_of_an_embedded_beat(kube, capsys, container, warns):
    kube.answers[f"{APPS}/deployments/workers"]["spec"]["template"]["spec"]["containers"][0] |= container
    cli.main(["init", *CELERY])
    assert ("run `celery beat` in its own Deployment" in capsys.readouterr().err) is warns


@pytest.mark.parametrize(
    ("kind", "setting"),
    [("celery", "worker_prefetch_multiplier=1"), ("dramatiq", "dramatiq_queue_prefetch"), ("queue", "basic.qos")],
)
def test_workers_on_rabbitmq_get_advice_on_prefetch(capsys, kind, setting):
    assert cli.main(["init", "-n", "tasks", "--workers=workers", f"--{kind}=a,b", "--broker=RabbitMQ"]) == 0
    backlog = written_spec().backlog
    assert (backlog.kind, backlog.names, backlog.broker) == (kind, ("a", "b"), "rabbitmq")
    assert setting in capsys.readouterr().err
    assert ("the longest task" in Path("fleet/tasks.workers.yaml").read_text()) is (kind == "celery")


def test_the_guides_secrets_are_those_that_an_installation_for_rabbitmq_needs(kube, capsys):
    kube.answers["/api/v1/services"] = {"items": []}
    run_guides_init("Use RabbitMQ")
    (patch,) = kustomization()["patches"]
    pod = patched_pod(patch)
    assert pod == patched_pod(guides_yaml("Mount a URL with a password")[0])
    assert written_spec().backlog.urlFile == f"{pod['containers'][0]['volumeMounts'][0]['mountPath']}/url"
    (component,) = kustomization()["components"]
    assert Path("fleet", component, "redis.yaml").exists()
    secrets = [each for each in find_commands(guides_section("Use RabbitMQ")) if "create secret" in each]
    steps = capsys.readouterr().out
    assert len(secrets) == 2
    assert all(each in steps and each in Path("fleet/kustomization.yaml").read_text() for each in secrets)


def test_an_existing_redis_keeps_the_state_of_workers_on_rabbitmq():
    cli.main(["init", *CELERY, "--broker=rabbitmq"])
    assert controller_variables() == {"TRIMTAB_REDIS_URL": "redis://broker.tasks:6379/0"}
    assert "components" not in kustomization()


def test_an_existing_installation_is_told_to_mount_the_url(capsys):
    cli.main(["init", *CELERY])
    assert "RabbitMQ" not in capsys.readouterr().err
    cli.main(["init", *CELERY, "--broker=rabbitmq"])
    assert "#mount-a-url-with-a-password" in capsys.readouterr().err
