"""A KEDA ScaledObject is managed like an HPA, leaving the fields that the policy does not name."""

import json
import time

import pytest
from acceptance_world import IDLE, QUIET, SIGNALS, holds, outcome_of, run_command
from keda_world import KEDA_HPA, REFERENCE, SCALER, KedaDriver, demand_trigger, prometheus_trigger
from support.eventually import eventually
from support.objects import managers
from test_restored_hpa import removes, turns_until

pytestmark = pytest.mark.keda


@pytest.fixture
def keda(steered):
    """Two pods, and a policy that names a ScaledObject which is still to be applied."""
    steered.policy(least=(1, 6), most=(4, 8), scaleTargetRef=REFERENCE)
    with KedaDriver(steered) as driver:
        yield driver


def apply(keda, **spec):
    """Apply a ScaledObject whose trigger asks for one replica, so that the workload follows its minimum."""
    keda.apply(**{"triggers": [demand_trigger()], "pollingInterval": 5, **spec})


def configuration(keda):
    """Return what a write by Trimtab would change. The resourceVersion also changes with each of KEDA's polls."""
    live = keda.live()
    return live["metadata"]["generation"], live["metadata"]["annotations"], managers(live)


def ticks(daemon, keda, condition):
    """Ticks, with KEDA at work in between, until the report fulfils the condition."""

    def turn(report):
        keda.reconcile()
        return condition(report)

    return daemon.tick_until(turn)


@pytest.mark.usefixtures("hpa_controller")
def test_scaled_object_bounds_follow_load_and_are_restored_on_policy_removal(steered, keda):
    world, theirs = steered, {"pollingInterval": 5, "minReplicaCount": 2, "maxReplicaCount": 4}
    apply(keda, **theirs)
    before = keda.live()["spec"]
    world.policy("other", least=(1, 2), most=(3, 4))
    with world.daemon() as daemon:
        world.backlog(9)
        ticks(daemon, keda, lambda _: keda.bounds()[0] == 6 and world.ready() >= 6)
        live = keda.live()
        del live["spec"]["advanced"]  # the scale-down hold
        assert {**live["spec"], "minReplicaCount": 2, "maxReplicaCount": 4} == before
        marks = live["metadata"]["annotations"]
        assert json.loads(marks["trimtab/original"]) == {"minReplicas": 2, "maxReplicas": 4}
        assert "trimtab" not in {manager for manager, _ in managers(world.hpa(KEDA_HPA))}
        notes = dict(world.events(SCALER))
        assert notes["TrimtabAdopted"].startswith(f"ScaledObject {SCALER}: min 2, max 4, as it was")
        assert (
            f"kubectl annotate scaledobject {SCALER} -n {world.namespace} --overwrite trimtab/paused=true"
            in notes["TrimtabAdopted"]
        )
        keda.demand = 6  # or the HPA would scale in, in real time, once the minimum is restored
        world.backlog(0)
        removes(world)
        turns_until(daemon, lambda: not {"trimtab"} & {manager for manager, _ in managers(keda.live())})
    assert keda.bounds() == (2, max(4, world.replicas()))
    assert not any(mark.startswith("trimtab/") for mark in keda.live()["metadata"]["annotations"])


def test_scaled_object_minimum_follows_a_schedule(steered, keda):
    steered.exporter.set(IDLE)
    apply(keda, minReplicaCount=2, maxReplicaCount=8)
    opens, closes = (time.strftime("%H:%M", time.gmtime(steered.clock.time() + seconds)) for seconds in (-3600, 3600))
    office = {"name": "office", "from": opens, "to": closes, "timezone": "UTC", "minReplicas": 5}
    with steered.daemon() as daemon:
        steered.policy(least=(1, 6), most=(4, 8), scaleTargetRef=REFERENCE, schedules=[office])
        ticks(daemon, keda, lambda _: keda.bounds()[0] == 5)
        assert "schedule office" in daemon.decisions()
        steered.policy(least=(1, 6), most=(4, 8), scaleTargetRef=REFERENCE)
        ticks(daemon, keda, lambda _: keda.bounds()[0] < 5)


@pytest.mark.usefixtures("hpa_controller")
def test_concurrency_target_moves_when_enabled_and_is_restored(steered, keda):
    """Each replica answers 10 requests a second, which stay for 2 s."""
    world, inside = steered, {"inFlight": {"query": "20 * max by ($by) (up{$selector})"}}
    signals, theirs = {**SIGNALS, **inside}, {"minReplicaCount": 2, "maxReplicaCount": 8}
    running = prometheus_trigger(world, f'sum(vllm:num_requests_running{{namespace="{world.namespace}"}})', 10)
    apply(keda, **theirs, triggers=[demand_trigger(), running])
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
        assert live == [demand_trigger(), {**running, "metadata": {**running["metadata"], "threshold": "15"}}]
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
    apply(keda, minReplicaCount=2, maxReplicaCount=8)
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
    world.kubectl("annotate", "scaledobject", SCALER, "autoscaling.keda.sh/paused=true")
    return "paused by autoscaling.keda.sh/paused", "autoscaling.keda.sh/paused-"


@pytest.mark.parametrize("speaks", [by_hand, by_a_pause, by_a_pause_of_keda])
def test_manual_edit_is_respected_and_the_handover_command_is_shown(steered, keda, speaks):
    apply(keda, minReplicaCount=2, maxReplicaCount=8)
    with steered.daemon() as daemon:
        steered.backlog(9)
        ticks(daemon, keda, lambda _: keda.bounds()[0] == 4)
        why, undo = speaks(steered)
        stood = keda.live()["spec"]
        del stood["advanced"]  # the scale-down hold ends
        for _ in range(4):
            keda.reconcile()
            assert why in holds(daemon.tick())
        assert keda.live()["spec"] == stood
        command = f"kubectl annotate scaledobject {SCALER} -n {steered.namespace} {undo}"
        assert command in holds(daemon.tick())
        steered.kubectl(*command.split()[1:3], SCALER, undo)
        ticks(daemon, keda, lambda _: keda.bounds()[0] == 6)


def test_scale_to_zero_is_preserved_and_load_raises_the_minimum_temporarily(steered, keda):
    apply(keda, pollingInterval=1)  # no bounds: 0 and 100
    steered.exporter.set((0.1, 0.0, 0))
    with steered.daemon() as daemon:
        for _ in range(4):
            assert not outcome_of(daemon.tick(), "hpa") or keda.bounds()[0] == 0
        steered.backlog(9)
        ticks(daemon, keda, lambda _: keda.bounds()[0] >= 4)
        steered.backlog(0)
        ticks(daemon, keda, lambda _: keda.bounds()[0] == 0)
        keda.demand = 0
        ticks(daemon, keda, lambda _: steered.replicas() == 0)
        eventually(lambda: steered.ready() == 0)
        steered.backlog(9)
        before = configuration(keda)
        for _ in range(4):
            assert "the ScaledObject's own metric wakes it" in holds(daemon.tick())
        assert configuration(keda) == before


def test_the_minimum_rises_while_keda_pauses_only_scale_in(steered, keda):
    apply(keda, minReplicaCount=2, maxReplicaCount=8)
    steered.kubectl("annotate", "scaledobject", SCALER, "autoscaling.keda.sh/paused-scale-in=true")
    with steered.daemon() as daemon:
        steered.backlog(9)
        ticks(daemon, keda, lambda _: keda.bounds()[0] == 6)
        steered.backlog(0)
        steered.exporter.set(IDLE)
        for _ in range(8):
            keda.reconcile()
            daemon.tick()
        assert keda.bounds()[0] == 6


def test_the_minimum_stays_above_an_idle_replica_count_of_zero(steered, keda):
    apply(keda, minReplicaCount=4, maxReplicaCount=8, idleReplicaCount=0)
    steered.exporter.set(QUIET)
    with steered.daemon() as daemon:
        ticks(daemon, keda, lambda _: keda.bounds()[0] == 1)
        for _ in range(4):
            daemon.tick()
        assert keda.bounds()[0] == 1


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
    apply(keda, minReplicaCount=2, maxReplicaCount=8)
    steered.policy(least=(1, 6), most=(4, 8), scaleTargetRef=reference)
    before = configuration(keda)
    with steered.daemon() as daemon:
        steered.backlog(9)
        for _ in range(3):
            assert message in holds(daemon.tick())
    assert configuration(keda) == before
