"""KEDA stops and starts a service by Trimtab's number: its executor's rules, by hand, on the metrics of the daemon."""

import pytest
from acceptance_world import repeat_until
from test_scaled_object import REFERENCE, Keda
from test_sleep import QUIET, ranking, waits


class Executor(Keda):
    """What KEDA does with a trigger that reads `trimtab_desired_replicas`, with `minReplicaCount: 0` and no cool-down."""

    def __init__(self, world, daemon):
        super().__init__(world)
        self._daemon = daemon
        self.seen = []

    def poll(self):
        """The workload's replicas after one tick and one look. Without a number nothing changes."""
        self._daemon.tick()
        self.reconcile()
        registry = self._daemon.app.metrics.registry
        number = registry.get_sample_value("trimtab_desired_replicas", {"policy": self._world.key()})
        now = self._world.replicas()
        if number is not None and (number > 0) != (now > 0):
            self._world.kubectl("scale", "deployment", "web", f"--replicas={min(number, 1):.0f}")
        self.seen.append(number)
        return self._world.replicas()

    def poll_until(self, condition):
        """Poll until the condition holds for the workload's replicas."""
        repeat_until(lambda: condition(self.poll()), self._daemon.describe)


@pytest.fixture
def keda(world):
    """Two pods, a ScaledObject, and a daemon."""
    world.policy(least=None, scaleTargetRef=REFERENCE, minReplicas=0, idleAfter="1s")
    world.deploy()
    Keda(world).apply(minReplicaCount=0, maxReplicaCount=4)
    with world.daemon() as daemon:
        yield Executor(world, daemon)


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
