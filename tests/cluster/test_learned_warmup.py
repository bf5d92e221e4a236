"""Learning the warm-up time from pods on a real API server."""

from trimtab_controller.decide.replicas.measure.warmup import warm_up_seconds


def test_warm_up_is_learned_from_running_pods_and_survives_a_restart(world):
    world.policy()
    world.deploy(replicas=4)
    found = []
    for _ in range(2):
        with world.daemon() as daemon:
            daemon.tick()
            found.append(daemon.app.loop.states[world.key()].replicas.warm_ups)
    assert len(found[0]) == 4
    assert 0.0 <= warm_up_seconds(None, found[0]) < 120.0
    assert found[1] == found[0]
