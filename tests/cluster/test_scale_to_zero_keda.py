"""KEDA scales a service to zero and back by `trimtab_desired_replicas`."""

import pytest
from acceptance_world import run_command
from keda_world import REFERENCE, KedaDriver
from support.eventually import eventually
from test_restored_hpa import removes, turn
from test_scale_to_zero import QUIET, ranking, waits

pytestmark = pytest.mark.usefixtures("hpa_controller")


@pytest.fixture
def keda(world):
    """Run a daemon and KEDA on two pods, with the ScaledObject of docs/scaling-reference.md and no cooldown."""
    world.policy(least=None, scaleTargetRef=REFERENCE, minReplicas=0, idleAfter="1s")
    world.deploy()
    with world.daemon() as daemon, KedaDriver(world, daemon) as driver:
        driver.apply(minReplicaCount=0, maxReplicaCount=4)
        yield driver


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


def let_it_sleep(world, keda, mode):
    """Run until KEDA has stopped every replica, with the policy in this mode."""
    world.policy(least=None, scaleTargetRef=REFERENCE, minReplicas=0, idleAfter="1s", sections={"mode": mode})
    world.exporter.set(QUIET)
    keda.poll_until(lambda replicas: replicas == 0 and world.ready() == 0)


def test_a_raised_minimum_does_not_delay_sleep(world, keda):
    steps = {"replicas": 1, "every": "1s", "lowerEvery": "1h"}
    world.policy(least=None, scaleTargetRef=REFERENCE, minReplicas=0, maxReplicas=4, idleAfter="1s", steps=steps)
    world.backlog(9)
    keda.poll_until(lambda replicas: replicas >= 3 and minimum_of(world) >= 3)
    world.backlog(0)
    world.exporter.set(QUIET)
    for _ in range(6):
        keda.poll()
    assert world.replicas() == 0


def minimum_of(world):
    return world.api.get(f"{world.paths.scaled_objects}/{REFERENCE['name']}")["spec"]["minReplicaCount"]


@pytest.mark.parametrize("mode", ["enforce", "observe"])
def test_uninstall_wakes_the_workload_and_names_the_trigger(world, keda, mode):
    let_it_sleep(world, keda, mode)
    keda.daemon.app.last_good.write(keda.daemon.app.store)
    flags = [flag for flag in world.flags() if not flag.startswith("--policies")]
    done = run_command("uninstall", world.namespace, *flags)
    assert (done.returncode, done.stderr) == (0, "")
    assert f"ScaledObject {REFERENCE['name']}: its trigger reads trimtab_desired_replicas" in done.stdout
    eventually(lambda: world.ready() > 0)


@pytest.mark.parametrize("mode", ["enforce", "observe"])
def test_removing_the_policy_wakes_the_workload_and_names_the_trigger(world, keda, mode):
    world.policy("other", least=(1, 2), most=(3, 4))
    let_it_sleep(world, keda, mode)
    removes(world)
    turn(keda.daemon)
    eventually(lambda: world.ready() > 0)
    assert any("Replace that trigger" in note for _, note in world.events(REFERENCE["name"]))
