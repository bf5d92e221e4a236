"""The warm-up time, from pods that a real API server created and a kubelet made ready."""

from trimtab_controller.decide.replicas.warmup import warm_up_seconds


def test_the_pods_that_run_teach_it_and_a_restart_loses_nothing(world):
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
