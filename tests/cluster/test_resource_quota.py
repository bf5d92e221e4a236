"""Replicas that a full ResourceQuota keeps from being created are reported."""

import re

from support.eventually import eventually

WARM_UP_SECONDS = 2


def fill_quota(world):
    """Allow no more pods than run now. The quota controller does not run here, so its status is set by hand."""
    path = f"/api/v1/namespaces/{world.namespace}/resourcequotas"
    pods = {"pods": str(world.ready())}
    world.api.post(path, {"metadata": {"name": "gpus"}, "spec": {"hard": pods}})
    world.api.merge(f"{path}/gpus/status", {"status": {"hard": pods, "used": pods}})
    probe = ("run", "probe", "--image=none", "--dry-run=server")
    eventually(lambda: "exceeded quota" in world.kubectl(*probe, check=False))


def held_codes(daemon):
    """Run one tick without waiting for pods, which never come, and return the codes of its holds."""
    daemon.world.clock.advance(1)
    daemon.world.exporter.publish()
    (plan,) = daemon.app.once(daemon.app.store.policies).plans
    return [hold.reason.code.name for hold in plan.holds]


def test_replicas_without_a_pod_are_reported_after_twice_the_warm_up(world):
    world.policy(least=(4, 6), warmUp=f"{WARM_UP_SECONDS}s")
    world.deploy(replicas=2)
    fill_quota(world)
    with world.daemon() as daemon:
        daemon.tick()
        eventually(lambda: world.replicas() == 4)
        reported = ["PodsNotCreated" in held_codes(daemon) for _ in range(2 * WARM_UP_SECONDS + 2)]
        assert reported == [False] * (2 * WARM_UP_SECONDS + 1) + [True]
        assert world.ready() == 2
        labels = {"policy": world.key(), "actuator": "hpa", "reason": "PodsNotCreated"}
        assert daemon.app.metrics.registry.get_sample_value("trimtab_held", labels) == 1

    (note,) = [note for _, note in world.events() if "2 requested replicas have had no pod" in note]
    advice = re.search(r"see why: kubectl ([^;]+)", note)[1]
    eventually(lambda: "exceeded quota: gpus" in world.cluster.kubectl(*advice.split()))
