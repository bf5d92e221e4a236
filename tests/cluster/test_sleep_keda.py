"""KEDA stops and starts a service by `trimtab_desired_replicas`."""

import pytest
from keda_world import REFERENCE, KedaDriver
from test_sleep import QUIET, ranking, waits


@pytest.fixture
def keda(world):
    """Run a daemon and KEDA on two pods, with the ScaledObject of docs/zero.md and no cooldown."""
    world.policy(least=None, scaleTargetRef=REFERENCE, minReplicas=0, idleAfter="1s")
    world.deploy()
    with world.daemon() as daemon, KedaDriver(world, daemon) as driver:
        driver.apply(minReplicaCount=0, maxReplicaCount=4)
        yield driver


def test_it_sleeps_when_nobody_asks_and_wakes_for_who_waits(world, keda):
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
