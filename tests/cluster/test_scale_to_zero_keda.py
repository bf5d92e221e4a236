"""KEDA scales a service to zero and back by `trimtab_desired_replicas`."""

import pytest
from acceptance_world import holds, repeat_until, run_command
from keda_world import KEDA_HPA, REFERENCE, SCALER, KedaDriver, demand_trigger, desired_replicas_trigger
from support.eventually import PATIENCE_SECONDS, eventually
from test_restored_hpa import removes, turn
from test_scale_to_zero import QUIET, ranking, waits

from trimtab import RequestQueue

pytestmark = [pytest.mark.keda, pytest.mark.usefixtures("hpa_controller")]

SETTLING_TICKS = 8
"""Enough ticks for an idle service to fall asleep, or a sleeping one to wake, if it is going to."""


@pytest.fixture
def keda(world):
    """Run a daemon and KEDA on two pods, with the ScaledObject of docs/scaling-reference.md and no cooldown."""
    write_policy(world)
    world.deploy()
    with world.daemon() as daemon, KedaDriver(world, daemon) as driver:
        # The trigger fails until the first tick, and real KEDA may stop a workload that has never been active.
        driver.apply(minReplicaCount=0, maxReplicaCount=4, initialCooldownPeriod=600)
        yield driver


def write_policy(world, mode="enforce"):
    world.policy(least=None, scaleTargetRef=REFERENCE, minReplicas=0, idleAfter="1s", sections={"mode": mode})


def let_it_sleep(world, keda, mode="enforce"):
    """Run until KEDA has stopped every replica. Under `observe`, only a service with a used queue sleeps."""
    write_policy(world, mode)
    if mode == "observe":
        use_the_queue(world)
    world.exporter.set(QUIET)
    keda.poll_until(lambda replicas: replicas == 0 and world.ready() == 0)


def use_the_queue(world):
    """Pass one job through the policy's queue."""
    options = {"name": "web_jobs", "lease_helper": False, "timeout_seconds": PATIENCE_SECONDS, "_clock": world.clock}
    with RequestQueue(world.key(), world.settings().redis_url, **options) as queue:
        queue.enqueue(b"a prompt")
        (job,) = queue.take()
        queue.complete(job)


def tick_until_the_number_is_zero(keda):
    """Return right after the tick that publishes 0, before KEDA's next poll."""

    def is_zero():
        keda.await_poll()
        keda.tick()
        return keda.seen[-1] == 0

    repeat_until(is_zero, keda.daemon.describe)


def settle(keda, before_each_tick=lambda: None):
    """Run SETTLING_TICKS ticks and polls, and return the replicas after each."""
    replicas = []
    for _ in range(SETTLING_TICKS):
        before_each_tick()
        replicas.append(keda.poll())
    return replicas


def pod_names(world):
    pods = world.api.get(world.paths.pods)["items"]
    return {pod["metadata"]["name"] for pod in pods if "deletionTimestamp" not in pod["metadata"]}


def marks(resource):
    return [name for name in resource["metadata"].get("annotations", {}) if name.startswith("trimtab/")]


def uninstall(world, *options):
    flags = [flag for flag in world.flags() if not flag.startswith("--policies")]
    return run_command("uninstall", world.namespace, *options, *flags)


def test_keda_scales_to_zero_when_idle_and_wakes_for_waiting_requests(world, keda):
    keda.poll_until(lambda replicas: replicas and keda.seen[-1])
    assert world.replicas() == 2, "somebody uses it"
    world.exporter.set(QUIET)
    keda.poll_until(lambda replicas: replicas == 0)
    keda.poll_until(lambda _: ranking(world).asleep and world.ready() == 0)
    for _ in range(5):
        assert keda.poll() == 0
    waits(world)
    assert keda.poll() > 0  # its HPA may then want more than one

    def serves(replicas):
        waits(world)  # a client repeats this for as long as it waits
        return replicas and ranking(world).endpoints

    keda.poll_until(serves)


def test_the_ranking_is_empty_one_tick_before_the_number_becomes_zero(world, keda):
    keda.poll_until(lambda _: ranking(world).endpoints)
    world.exporter.set(QUIET)
    keda.poll_until(lambda _: not ranking(world).endpoints)
    assert ranking(world).asleep
    assert keda.seen[-1] >= 1
    assert world.replicas() >= 1
    assert keda.poll() == 0
    assert keda.seen[-1] == 0
    assert (ranking(world).asleep, len(ranking(world).endpoints)) == (True, 0)


def test_no_server_is_ranked_during_kedas_cooldown(world, keda):
    keda.poll_until(lambda _: ranking(world).endpoints)  # KEDA applies no cooldown before a trigger has been active
    keda.apply(minReplicaCount=0, maxReplicaCount=4, cooldownPeriod=3)
    world.exporter.set(QUIET)
    tick_until_the_number_is_zero(keda)

    def has_stopped(replicas):
        assert not ranking(world).endpoints
        return replicas == 0

    keda.poll_until(has_stopped)


def test_a_request_just_after_the_number_became_zero_finds_no_server_that_keda_then_stops(world, keda):
    keda.poll_until(lambda _: ranking(world).endpoints)
    doomed = pod_names(world)
    world.exporter.set(QUIET)
    tick_until_the_number_is_zero(keda)
    waits(world)
    assert (ranking(world).asleep, len(ranking(world).endpoints)) == (True, 0)
    assert keda.await_poll() == 0

    def is_served(_):
        waits(world)
        return ranking(world).endpoints

    keda.poll_until(is_served)
    assert not doomed & pod_names(world)
    assert min(settle(keda, lambda: waits(world))) >= 1


def test_a_request_during_the_cooldown_gets_the_running_server_a_tick_after_the_number_rises(world, keda):
    keda.poll_until(lambda _: ranking(world).endpoints)  # KEDA applies no cooldown before a trigger has been active
    keda.apply(minReplicaCount=0, maxReplicaCount=4, cooldownPeriod=600)
    running = pod_names(world)
    world.exporter.set(QUIET)
    tick_until_the_number_is_zero(keda)
    waits(world)
    keda.poll()
    assert keda.seen[-1] >= 1
    assert (ranking(world).asleep, len(ranking(world).endpoints)) == (True, 0)
    keda.poll()
    assert ranking(world).endpoints
    assert running & pod_names(world)


@pytest.mark.parametrize("pause", ["trimtab/paused", "autoscaling.keda.sh/paused-scale-in"])
def test_a_pause_keeps_an_idle_service_running_and_ranked(world, keda, pause):
    keda.poll_until(lambda _: marks(keda.live()))
    world.kubectl("annotate", "scaledobject", SCALER, f"{pause}=true")
    world.exporter.set(QUIET)
    assert min(settle(keda)) >= 1
    assert min(keda.seen[-SETTLING_TICKS:]) >= 1
    assert ranking(world).endpoints
    world.kubectl("annotate", "scaledobject", SCALER, f"{pause}-")
    keda.poll_until(lambda replicas: replicas == 0)


@pytest.mark.parametrize(
    ("pause", "wakes"),
    [
        ("trimtab/paused", False),
        ("autoscaling.keda.sh/paused-scale-out", False),
        ("autoscaling.keda.sh/paused-scale-in", True),
    ],
)
def test_a_request_wakes_a_paused_service_only_if_scale_out_is_allowed(world, keda, pause, wakes):
    let_it_sleep(world, keda)
    world.kubectl("annotate", "scaledobject", SCALER, f"{pause}=true")
    replicas = settle(keda, lambda: waits(world))
    assert (max(replicas) > 0, keda.seen[-1] > 0) == (wakes, wakes)


@pytest.mark.parametrize(("minimum", "missing"), [(0, "trimtab_desired_replicas"), (1, "minReplicaCount: 0")])
def test_a_hold_names_what_idle_after_lacks_and_the_servers_stay_ranked(world, keda, minimum, missing):
    keda.apply(triggers=[demand_trigger()], minReplicaCount=minimum, maxReplicaCount=4)
    world.exporter.set(QUIET)
    assert min(settle(keda)) >= 1
    assert "idleAfter has no effect" in holds(keda.daemon.report)
    assert missing in holds(keda.daemon.report)
    assert ranking(world).endpoints


def test_a_server_stays_ranked_beside_an_active_trigger_and_sleeps_when_that_ends(world, keda):
    keda.poll_until(lambda _: ranking(world).endpoints)
    keda.apply(minReplicaCount=0, maxReplicaCount=4, triggers=[demand_trigger(), desired_replicas_trigger(world)])
    world.exporter.set(QUIET)

    def is_kept():
        report = keda.tick()
        assert (keda.await_poll() >= 1, keda.seen[-1] >= 1, bool(ranking(world).endpoints)) == (True, True, True)
        return "another KEDA trigger is active" in str(holds(report))

    repeat_until(is_kept, keda.daemon.describe)
    keda.demand = 0

    def has_stopped(replicas):
        assert not ranking(world).endpoints or (replicas and keda.seen[-1])
        return replicas == 0

    keda.poll_until(has_stopped)


@pytest.mark.keda_stand_in
def test_a_server_returns_to_the_ranking_and_stays_if_an_older_keda_does_not_stop_it(world):
    write_policy(world)
    world.deploy()
    with world.daemon() as daemon, KedaDriver(world, daemon, reports_triggers=False) as keda:
        triggers = [demand_trigger(), desired_replicas_trigger(world)]
        keda.apply(minReplicaCount=0, maxReplicaCount=4, cooldownPeriod=300, triggers=triggers)
        world.exporter.set(QUIET)
        tick_until_the_number_is_zero(keda)
        assert "triggersActivity" not in keda.live()["status"]
        keda.poll_until(lambda _: ranking(world).endpoints)
        for _ in range(SETTLING_TICKS):
            assert (keda.poll() >= 1, keda.seen[-1] >= 1, bool(ranking(world).endpoints)) == (True, True, True)
        assert "KEDA did not stop its servers" in str(holds(keda.tick()))


def test_a_service_sleeps_by_idle_replica_count_with_a_minimum_above_zero(world, keda):
    keda.apply(idleReplicaCount=0, minReplicaCount=2, maxReplicaCount=4)
    let_it_sleep(world, keda)
    assert ranking(world).asleep
    assert keda.bounds()[0] >= 1


def test_switching_to_observe_wakes_a_service_whose_queue_is_unused_and_keeps_it_awake(world, keda):
    let_it_sleep(world, keda)
    write_policy(world, "observe")
    assert min(settle(keda)) >= 1


def test_a_job_wakes_an_observed_service_whose_queue_has_been_used(world, keda):
    let_it_sleep(world, keda, "observe")
    world.backlog(1)
    assert keda.poll() >= 1


def test_a_raised_minimum_does_not_delay_sleep(world, keda):
    steps = {"replicas": 1, "every": "1s", "lowerEvery": "1h"}
    world.policy(least=None, scaleTargetRef=REFERENCE, minReplicas=0, maxReplicas=4, idleAfter="1s", steps=steps)
    world.backlog(9)
    keda.poll_until(lambda replicas: replicas >= 3 and keda.bounds()[0] >= 3)
    world.backlog(0)
    world.exporter.set(QUIET)
    for _ in range(6):
        keda.poll()
    assert world.replicas() == 0


@pytest.mark.parametrize("mode", ["enforce", "observe"])
def test_uninstall_wakes_the_workload_and_names_the_trigger(world, keda, mode):
    let_it_sleep(world, keda, mode)
    keda.daemon.app.last_good.write(keda.daemon.app.store)
    keda.daemon = None  # the controller is removed first, or KEDA would still read its 0
    done = uninstall(world)
    assert (done.returncode, done.stderr) == (0, "")
    assert f"ScaledObject {REFERENCE['name']}: its trigger reads trimtab_desired_replicas" in done.stdout
    world.clock.advance(1)
    assert keda.await_poll() > 0
    eventually(lambda: world.ready() > 0)


def test_uninstall_restores_the_minimum_while_kedas_own_trigger_holds_the_workload_at_zero(world, keda):
    keda.apply(triggers=[demand_trigger()], idleReplicaCount=0, minReplicaCount=1, maxReplicaCount=8)
    world.policy(least=(1, 6), most=None, scaleTargetRef=REFERENCE, steps={"every": "1s", "lowerEvery": "1h"})
    world.backlog(9)
    keda.poll_until(lambda replicas: replicas >= 3)
    world.backlog(0)
    keda.demand = 0
    keda.poll_until(lambda replicas: replicas == 0)
    eventually(lambda: not world.hpa(KEDA_HPA)["status"].get("currentReplicas"))
    done = uninstall(world, "--queues")
    assert (done.returncode, done.stderr) == (0, "")
    assert (keda.bounds(), marks(keda.live()), world.replicas()) == ((1, 8), [], 0)


def test_uninstall_removes_the_annotations_that_keda_copied_to_its_hpa(world, keda):
    world.backlog(9)
    keda.poll_until(lambda _: keda.bounds()[0] >= 2 and marks(world.hpa(KEDA_HPA)))
    done = uninstall(world, "--queues", "--keep-bounds")
    assert (done.returncode, done.stderr) == (0, "")
    keda.reconcile()
    assert (marks(keda.live()), marks(world.hpa(KEDA_HPA))) == ([], [])


@pytest.mark.parametrize("mode", ["enforce", "observe"])
def test_removing_the_policy_wakes_the_workload_and_names_the_trigger(world, keda, mode):
    world.policy("other", least=(1, 2), most=(3, 4))
    let_it_sleep(world, keda, mode)
    removes(world)
    turn(keda.daemon)
    eventually(lambda: world.ready() > 0)
    assert any("Replace that trigger" in note for _, note in world.events(REFERENCE["name"]))
