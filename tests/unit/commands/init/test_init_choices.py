"""`trimtab init` writes the choices of `--enforce`, `--slo` and `--replicas` into new and existing policies."""

import json
from pathlib import Path

import pytest
import yaml

from trimtab_common.policy.presets import load_preset
from trimtab_common.scaler_kinds import HPA, SCALED_OBJECT
from trimtab_controller import cli
from trimtab_controller.commands.init import command, manifest_copy
from trimtab_controller.commands.init.choice_flags import parse_choice_flags
from trimtab_controller.commands.init.discovery import DiscoveredService, ModelServer
from trimtab_controller.commands.init.gpu_workloads import NO_METRICS
from trimtab_controller.commands.init.repeated_warnings import merge_repeated
from trimtab_controller.observe.kubernetes.cluster_inventory import AutoscalerInfo, ClusterInventory, ServicePort

CHAT_FILE = Path("fleet/models.chat.yaml")


def service(key, preset="vllm", scaler=None, **fields):
    namespace, name = key.split("/")
    labels = {"namespace": namespace, "service": name, "pod": "p"}
    server = ModelServer(load_preset(preset) if preset else NO_METRICS, labels, 15.0)
    scalers = (scaler,) if scaler else ()
    found = DiscoveredService(namespace, name, server, 4, "pod", "http://{pod_ip}:80", None, None, scalers, replicas=4)
    return found._replace(**{"workload": ("Deployment", name), **fields})


CHAT = service("models/chat", scaler=AutoscalerInfo(HPA, "chat", 3, 9))
FLEET = [CHAT, service("models/embed", "fastapi"), service("models/my-coder")]


@pytest.fixture
def run_init(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(manifest_copy, "read_manifests", dict)

    def run(flags, fleet=FLEET, problems=(), code=0):
        cluster = ClusterInventory(ports=[ServicePort("models", "chat", 80)])
        monkeypatch.setattr(command, "discover_fleet", lambda *_arguments: (cluster, fleet, [*problems]))
        assert cli.main(["init", "--prometheus-url=http://prometheus.monitoring.svc:9090", *flags.split()]) == code
        return capsys.readouterr()

    return run


def written(name):
    """Return a policy's mode, SLO, minimum and maximum."""
    spec = yaml.safe_load(Path(f"fleet/models.{name}.yaml").read_text())["spec"]
    scaling = spec.get("scaling", {})
    return spec["mode"], spec.get("slo"), scaling.get("minReplicas"), scaling.get("maxReplicas")


SUGGESTED = {"ttft": "2s", "itl": "100ms"}
CHOICES = {
    "no flags": ("", ("observe", SUGGESTED, 3, None), ("observe", None, None, None)),
    "enforcing keeps the minimum": (
        "--enforce=chat,embed",
        ("enforce", SUGGESTED, 3, None),
        ("enforce", None, None, None),
    ),
    "only for the enforced": (
        "--enforce=chat --slo=ttft=1s --replicas=2-6",
        ("enforce", {"ttft": "1s"}, 2, 6),
        ("observe", None, None, None),
    ),
    "for all without --enforce": (
        "--slo=latency=9s --replicas=2-6",
        ("observe", {"latency": "9s"}, 2, 6),
        ("observe", {"latency": "9s"}, 2, 6),
    ),
    "a prefix wins": (
        "--enforce=chat --enforce=embed --slo=ttft=1s --slo=embed:latency=2s --replicas=embed:1-3 --replicas=2-6",
        ("enforce", {"ttft": "1s"}, 2, 6),
        ("enforce", {"latency": "2s"}, 1, 3),
    ),
    "a quantile keeps the targets": (
        "--slo=Models/CHAT:quantile=p99",
        ("observe", SUGGESTED | {"quantile": "p99"}, 3, None),
        ("observe", None, None, None),
    ),
}


@pytest.mark.parametrize("is_second_run", [False, True], ids=["new", "existing"])
@pytest.mark.parametrize(("flags", "chat", "embed"), CHOICES.values(), ids=CHOICES)
def test_the_flags_set_the_policies(run_init, is_second_run, flags, chat, embed):
    if is_second_run:
        run_init("")
    assert "rejected" not in run_init(flags).err
    assert (written("chat"), written("embed")) == (chat, embed)


@pytest.mark.parametrize("text", ["a:2-6", " a: 2 - 6", "a:2..6", "a:2\N{EN DASH}6", "a:2 TO 6", "a:2,6", "a:2:6"])
def test_bounds_may_have_any_common_separator(text):
    assert parse_choice_flags([], [], [f"{text},b:1-1"]).replicas == {"a": (2, 6), "b": (1, 1)}


def test_an_objective_with_a_colon_is_not_taken_for_a_service():
    flags = parse_choice_flags([], ["ttft:1s, itl: 50ms", "a:TTFT:2s,b:latency=3s"], [])
    assert flags.slo == {"": {"ttft": "1s", "itl": "50ms"}, "a": {"ttft": "2s"}, "b": {"latency": "3s"}}


PAIR = [service("models/decode", prefill="prefill"), service("models/prefill")]
OWNED = [service("models/chat", scaler=AutoscalerInfo(HPA, "chat", 3, 9, owner="KServe"))]
MISTAKES = {
    "unknown": ("--enforce=chta", FLEET, "no service is named chta; found models/chat, models/embed, models/my-coder"),
    "unknown prefix": ("--replicas=chta:2-6", FLEET, "--replicas: no service is named chta"),
    "ambiguous": ("--enforce=chat", [CHAT, service("b/chat")], "write models/chat or b/chat"),
    "empty": ("--enforce=", FLEET, "--enforce needs the name"),
    "one number": ("--replicas=4", FLEET, "expected a minimum and a maximum"),
    "reversed": ("--replicas=6-2", FLEET, "the minimum is above the maximum"),
    "twice": ("--replicas=2-6 --replicas=1-3", FLEET, "given twice"),
    "two spellings": ("--replicas=my_coder:2-6 --replicas=my-coder:1-3", FLEET, "names models/my-coder in two ways"),
    "zero": ("--replicas=chat:0-6", FLEET, "#scale-to-zero"),
    "too many": ("--replicas=1-999999", [CHAT], "models/chat: "),
    "no tokens": ("--slo=ttft=1s", FLEET, "models/embed: --slo: its ttft is not measured"),
    "another owner": ("--replicas=2-6", OWNED, "--replicas does not apply: HPA chat belongs to KServe"),
    "half of a pair": ("--enforce=decode", PAIR, "--enforce=models/decode,models/prefill"),
}


@pytest.mark.parametrize(("flags", "fleet", "message"), MISTAKES.values(), ids=MISTAKES)
def test_a_mistake_is_explained_and_nothing_is_written(run_init, flags, fleet, message):
    assert message in run_init(flags, fleet, code=2).err
    assert not Path("fleet").exists()


def test_an_unknown_name_comes_with_the_reason_why_it_was_left_out(run_init):
    assert "it is a Job" in run_init("--enforce=x", problems=["models/x is left out: it is a Job"], code=2).err


def test_a_minimum_of_zero_stays_with_an_autoscaler_that_has_it(run_init):
    run_init("--replicas=0-6", [service("models/chat", scaler=AutoscalerInfo(SCALED_OBJECT, "chat", 0, 9))])
    assert written("chat")[2:] == (None, 6)


def test_a_server_without_metrics_takes_the_choices(run_init):
    run_init("--enforce=draw --slo=latency=30s --replicas=1-2", [service("models/draw", None)])
    assert written("draw") == ("enforce", {"latency": "30s"}, 1, 2)


def test_a_generated_scaled_object_has_the_chosen_bounds(run_init):
    run_init("--scaled-object --replicas=my-coder:1-2")
    spec = yaml.safe_load(Path("fleet/scaled-objects/models.my-coder.yaml").read_text())["spec"]
    assert (spec["minReplicaCount"], spec["maxReplicaCount"]) == written("my-coder")[2:] == (1, 2)


def test_a_second_run_keeps_the_users_edits(run_init):
    run_init("--slo=chat:ttft=3s,errors=2%")
    CHAT_FILE.write_text(f"{CHAT_FILE.read_text()}    warmUp: 5m  # mine\n  admission: {{}}")
    run_init("--enforce=chat --slo=itl=50ms --replicas=2-6")
    assert written("chat") == ("enforce", {"errors": "2%", "itl": "50ms"}, 2, 6)
    assert "    warmUp: 5m  # mine\n    maxReplicas: 6\n  admission: {}" in CHAT_FILE.read_text()


def test_a_scaling_section_on_one_line_takes_the_bounds(run_init):
    run_init("")
    before, _, _ = CHAT_FILE.read_text().partition("  scaling:")
    CHAT_FILE.write_text(before + "  scaling: {scaleTargetRef: {name: chat}, minReplicas: 3, warmUp: 5m}\n")
    run_init("--replicas=chat:2-6")
    assert written("chat")[2:] == (2, 6)
    assert "warmUp: 5m" in CHAT_FILE.read_text()


@pytest.mark.parametrize(
    ("edit", "reason"),
    [
        pytest.param(lambda text: json.dumps(yaml.safe_load(text)), "its layout", id="one line"),
        pytest.param(lambda text: text.replace("observe  #", ">-\n    observe\n  interval: 9s  #"), "its", id="folded"),
        pytest.param(lambda text: f"{text}    idleAfter: 5m\n", "idleAfter scales to 0", id="a contradiction"),
    ],
)
def test_a_policy_that_cannot_take_the_choices_is_left_unchanged(run_init, edit, reason):
    run_init("")
    CHAT_FILE.write_text(text := edit(CHAT_FILE.read_text()))
    assert f"cannot update {CHAT_FILE}: {reason}" in run_init("--enforce=chat --replicas=2-6", code=2).err
    assert CHAT_FILE.read_text() == text


def test_an_image_that_an_existing_installation_lacks_is_reported(run_init):
    run_init("--image=registry/trimtab:1")
    assert "--image" not in run_init("--image=registry/trimtab:1").err
    assert 'newTag: "2"' in run_init("--image=registry/trimtab:2").err


def test_the_next_steps_create_what_is_missing_before_they_apply(run_init):
    fleet = [service("new/a", workload=None), service("new/b", workload=None)]
    steps = json.loads(run_init("--enforce=b --output=json", fleet).out)["next_steps"]
    assert steps == [
        "kubectl create namespace new --dry-run=client -o yaml | kubectl apply -f -",
        'kubectl create secret generic trimtab-redis -n new --from-literal=password="$(openssl rand -hex 24)"',
        "kubectl apply -k fleet",
        "trimtab status",
        "trimtab explain b",
    ]


def test_the_next_steps_stay_in_the_cluster_that_was_read(run_init):
    steps = run_init("--kubeconfig=other").out.partition("Next steps:\n")[2].splitlines()
    assert ["--kubeconfig=other" in step for step in steps] == [True] * 4


def test_a_warning_about_several_services_is_printed_once(run_init):
    errors = run_init("", problems=[f"models/{name} is left out: it is a Job" for name in "abc"]).err
    assert errors == "trimtab: models/a is left out: it is a Job (also models/b, models/c)\n"


def test_only_warnings_with_the_same_text_are_merged():
    warnings = ["job a in x is left out: one", "job b is left out: one", "job c is left out: two"]
    assert merge_repeated(warnings) == ["job a in x is left out: one (also b)", "job c is left out: two"]
