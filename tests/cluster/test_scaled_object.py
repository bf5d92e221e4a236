"""A KEDA ScaledObject is managed like an HPA, leaving the fields that the policy does not name."""

import json
import time

import pytest
from acceptance_world import IDLE, QUIET, SIGNALS, holds, outcome_of, run_command
from support.eventually import eventually
from support.objects import hpa, managers, scaled_object
from test_restored_hpa import removes, turns_until

SCALER, MADE = "web-scaler", "keda-hpa-web-scaler"
REFERENCE = {"kind": "ScaledObject", "name": SCALER}


class Keda:
    """Reconcile a ScaledObject as KEDA's operator does: create its HPA, copy metadata and set the status."""

    def __init__(self, world):
        self._world = world
        self._path = f"{world.paths.scaled_objects}/{SCALER}"

    def apply(self, **spec):
        """As a person does it."""
        self._world.kubectl("apply", body=scaled_object(SCALER, **spec))
        self.reconcile()

    def live(self):
        return self._world.api.get(self._path)

    def bounds(self):
        spec = self.live()["spec"]
        return spec.get("minReplicaCount"), spec.get("maxReplicaCount")

    def reconcile(self):
        live, api = self.live(), self._world.api
        body = hpa(
            "web", least=max(1, live["spec"].get("minReplicaCount", 0)), most=live["spec"].get("maxReplicaCount", 100)
        )
        owner = {
            "apiVersion": "keda.sh/v1alpha1",
            "kind": "ScaledObject",
            "name": SCALER,
            "uid": live["metadata"]["uid"],
        }
        labels = {"app.kubernetes.io/managed-by": "keda-operator", "scaledobject.keda.sh/name": SCALER}
        body["metadata"] = {
            "name": MADE,
            "labels": labels,
            "annotations": live["metadata"].get("annotations", {}),
            "ownerReferences": [{**owner, "controller": True}],
        }
        api.apply(f"{self._world.paths.hpas}/{MADE}", body, "keda", force="true")
        api.merge(self._path, {"metadata": {"labels": {"scaledobject.keda.sh/name": SCALER}}}, fieldManager="keda")
        api.merge(f"{self._path}/status", {"status": {"hpaName": MADE}}, fieldManager="keda")


@pytest.fixture
def keda(steered):
    """Two pods, and a policy that names a ScaledObject which is still to be applied."""
    steered.policy(least=(1, 6), most=(4, 8), scaleTargetRef=REFERENCE)
    return Keda(steered)


def ticks(daemon, keda, condition):
    """Ticks, with KEDA at work in between, until the report fulfils the condition."""

    def turn(report):
        keda.reconcile()
        return condition(report)

    return daemon.tick_until(turn)


@pytest.mark.usefixtures("hpa_controller")
def test_scaled_object_bounds_follow_load_and_are_restored_on_policy_removal(steered, keda):
    world, theirs = steered, {"pollingInterval": 5, "minReplicaCount": 2, "maxReplicaCount": 4}
    keda.apply(**theirs)
    before = keda.live()["spec"]
    world.policy("other", least=(1, 2), most=(3, 4))
    with world.daemon() as daemon:
        world.backlog(9)
        ticks(daemon, keda, lambda _: keda.bounds()[0] == 6 and world.ready() >= 6)
        live = keda.live()
        assert {**live["spec"], "minReplicaCount": 2, "maxReplicaCount": 4} == before
        marks = live["metadata"]["annotations"]
        assert json.loads(marks["trimtab/original"]) == {"minReplicas": 2, "maxReplicas": 4}
        assert "trimtab" not in {manager for manager, _ in managers(world.hpa(MADE))}
        notes = dict(world.events(SCALER))
        assert notes["TrimtabAdopted"].startswith(f"ScaledObject {SCALER}: min 2, max 4, as it was")
        assert (
            f"kubectl annotate scaledobject {SCALER} -n {world.namespace} --overwrite trimtab/paused=true"
            in notes["TrimtabAdopted"]
        )
        world.backlog(0)
        removes(world)
        turns_until(daemon, lambda: not {"trimtab"} & {manager for manager, _ in managers(keda.live())})
    assert keda.bounds() == (2, max(4, world.replicas()))
    assert not any(mark.startswith("trimtab/") for mark in keda.live()["metadata"]["annotations"])


def test_scaled_object_minimum_follows_a_schedule(steered, keda):
    steered.exporter.set(IDLE)
    keda.apply(minReplicaCount=2, maxReplicaCount=8)
    opens, closes = (time.strftime("%H:%M", time.gmtime(steered.clock.time() + seconds)) for seconds in (-3600, 3600))
    office = {"name": "office", "from": opens, "to": closes, "timezone": "UTC", "minReplicas": 5}
    with steered.daemon() as daemon:
        steered.policy(least=(1, 6), most=(4, 8), scaleTargetRef=REFERENCE, schedules=[office])
        ticks(daemon, keda, lambda _: keda.bounds()[0] == 5)
        assert "schedule office" in daemon.decisions()
        steered.policy(least=(1, 6), most=(4, 8), scaleTargetRef=REFERENCE)
        ticks(daemon, keda, lambda _: keda.bounds()[0] < 5)


RUNNING = {
    "type": "prometheus",
    "metadata": {
        "serverAddress": "http://prometheus:9090",
        "query": "sum(vllm:num_requests_running)",
        "threshold": "10",
    },
}
CRON = {
    "type": "cron",
    "metadata": {"timezone": "UTC", "start": "0 8 * * *", "end": "0 9 * * *", "desiredReplicas": "3"},
}


@pytest.mark.usefixtures("hpa_controller")
def test_concurrency_target_moves_when_enabled_and_is_restored(steered, keda):
    """Each replica answers 10 requests a second, which stay for 2 s."""
    world, inside = steered, {"inFlight": {"query": "20 * max by ($by) (up{$selector})"}}
    signals, theirs = {**SIGNALS, **inside}, {"minReplicaCount": 2, "maxReplicaCount": 8}
    keda.apply(**theirs, triggers=[CRON, RUNNING])
    before = keda.live()["spec"]

    def threshold():
        return int(keda.live()["spec"]["triggers"][1]["metadata"]["threshold"])

    with world.daemon() as daemon:
        asked = {"least": (1, 6), "most": (4, 8), "scaleTargetRef": REFERENCE, "sections": {"signals": signals}}
        world.policy(**asked)
        ticks(daemon, keda, lambda report: outcome_of(report, "hpa"))
        for _ in range(4):
            daemon.tick()
        assert (threshold(), "triggers" in owned(keda.live())) == (10, False)
        world.policy(**asked, requests={"between": [4, 15]})
        ticks(daemon, keda, lambda _: threshold() == 15)
        live = keda.live()["spec"]["triggers"]
        assert live == [CRON, {**RUNNING, "metadata": {**RUNNING["metadata"], "threshold": "15"}}]
        world.policy(**asked)  # what is ours is sent on, or the server would take it away
        world.backlog(9)
        ticks(daemon, keda, lambda _: keda.bounds()[0] > 2)
        assert threshold() == 15
    keda.reconcile()
    done = run_command("uninstall", world.namespace, "--queues", *world.flags())
    assert done.returncode == 0, done.stderr
    assert keda.live()["spec"] == before


def owned(live):
    """What Trimtab holds of the spec."""
    entries = [entry for entry in live["metadata"]["managedFields"] if entry["manager"] == "trimtab"]
    return {name.removeprefix("f:") for entry in entries for name in entry["fieldsV1"].get("f:spec", {})}


@pytest.mark.usefixtures("hpa_controller")
def test_uninstall_restores_the_scaled_object(steered, keda):
    keda.apply(minReplicaCount=2, maxReplicaCount=8)
    with steered.daemon() as daemon:
        steered.backlog(9)
        ticks(daemon, keda, lambda _: keda.bounds()[0] == 6)
    keda.reconcile()
    done = run_command("uninstall", steered.namespace, "--queues", *steered.flags())
    assert (done.returncode, done.stderr) == (0, "")
    assert f"ScaledObject {SCALER}: policy" in done.stdout
    assert keda.bounds() == (2, 8)
    assert not any(mark.startswith("trimtab/") for mark in keda.live()["metadata"]["annotations"])


def by_hand(world):
    world.kubectl("patch", "scaledobject", SCALER, "--type=merge", "-p", '{"spec": {"minReplicaCount": 7}}')
    return "kubectl-patch set minReplicaCount at", "trimtab/policy-"


def by_a_pause(world):
    world.kubectl("annotate", "scaledobject", SCALER, "trimtab/paused=true")
    return "paused by trimtab/paused: true", "trimtab/paused-"


def by_a_pause_of_keda(world):
    world.kubectl("annotate", "scaledobject", SCALER, "autoscaling.keda.sh/paused-scale-in=true")
    return "paused by autoscaling.keda.sh/paused-scale-in", "autoscaling.keda.sh/paused-scale-in-"


@pytest.mark.parametrize("speaks", [by_hand, by_a_pause, by_a_pause_of_keda])
def test_manual_edit_is_respected_and_the_handover_command_is_shown(steered, keda, speaks):
    keda.apply(minReplicaCount=2, maxReplicaCount=8)
    with steered.daemon() as daemon:
        steered.backlog(9)
        ticks(daemon, keda, lambda _: keda.bounds()[0] == 4)
        why, undo = speaks(steered)
        stood = keda.live()["spec"]
        for _ in range(4):
            keda.reconcile()
            assert why in holds(daemon.tick())
        assert keda.live()["spec"] == stood
        command = f"kubectl annotate scaledobject {SCALER} -n {steered.namespace} {undo}"
        assert command in holds(daemon.tick())
        steered.kubectl(*command.split()[1:3], SCALER, undo)
        ticks(daemon, keda, lambda _: keda.bounds()[0] == 6)


def test_scale_to_zero_is_preserved_and_load_raises_the_minimum_temporarily(steered, keda):
    keda.apply()  # no bounds: 0 and 100
    steered.exporter.set((0.1, 0.0, 0))
    with steered.daemon() as daemon:
        for _ in range(4):
            assert not outcome_of(daemon.tick(), "hpa") or keda.bounds()[0] == 0
        steered.backlog(9)
        ticks(daemon, keda, lambda _: keda.bounds()[0] >= 4)
        steered.backlog(0)
        ticks(daemon, keda, lambda _: keda.bounds()[0] == 0)
        steered.kubectl("scale", "deployment", "web", "--replicas=0")
        eventually(lambda: steered.ready() == 0)
        steered.backlog(9)
        version = keda.live()["metadata"]["resourceVersion"]
        for _ in range(4):
            assert "the ScaledObject's own metric wakes it" in holds(daemon.tick())
        assert keda.live()["metadata"]["resourceVersion"] == version


def test_the_minimum_stays_above_the_replicas_of_an_idle_workload(steered, keda):
    keda.apply(minReplicaCount=4, maxReplicaCount=8, idleReplicaCount=1)
    steered.exporter.set(QUIET)
    with steered.daemon() as daemon:
        ticks(daemon, keda, lambda _: keda.bounds()[0] == 2)
        for _ in range(4):
            daemon.tick()
        assert keda.bounds()[0] == 2


@pytest.mark.parametrize(
    ("reference", "message"),
    [
        pytest.param(
            {"name": "web"},
            f"to steer that, write scaleTargetRef: {{kind: ScaledObject, name: {SCALER}}}",
            id="its workload",
        ),
        pytest.param(
            {"kind": "ScaledObject", "name": "gone"}, "there is no ScaledObject gone", id="one that is not there"
        ),
    ],
)
def test_policy_naming_the_wrong_target_gets_a_suggested_fix(steered, keda, reference, message):
    keda.apply(minReplicaCount=2, maxReplicaCount=8)
    steered.policy(least=(1, 6), most=(4, 8), scaleTargetRef=reference)
    before = keda.live()["metadata"]["resourceVersion"]
    with steered.daemon() as daemon:
        steered.backlog(9)
        for _ in range(3):
            assert message in holds(daemon.tick())
    assert keda.live()["metadata"]["resourceVersion"] == before
