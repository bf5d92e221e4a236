"""The limiter, routing weights and a real HPA do not oscillate under a spike, with or without the controller."""

import pytest
from acceptance_world import History
from stability_world import ENOUGH, HIGH, LOW, SLOTS, TARGET, Fleet, direction_changes, policy
from support.objects import hpa

from trimtab.contract import Keys

pytestmark = pytest.mark.usefixtures("hpa_controller")

PLATEAU_SECONDS = 10
DITHER = 0.4
"""The limiter probes by up to 25 % either way for one update, which does not count as a reversal."""


def take_control(fleet, daemon):
    """Run until the daemon has steered the limit and the HPA for two seconds."""
    world = fleet.world
    fleet.run_until(lambda: world.hpa() and world.redis.exists(Keys(world.key()).limit), daemon)
    fleet.run(2, daemon)


def grown(world, fleet):
    return world.ready() >= ENOUGH and fleet.drained()


def numbers(history):
    """(minReplicas, maxReplicas, replicas) as series, in the server's order."""
    low, high, replicas = [], [], []
    for _, thing in history.states():
        if thing["kind"] == "HorizontalPodAutoscaler":
            low.append(thing["spec"]["minReplicas"])
            high.append(thing["spec"]["maxReplicas"])
        else:
            replicas.append(thing["spec"]["replicas"])
    return {"minReplicas": low, "maxReplicas": high, "replicas": replicas}


def weights_of(looks):
    """By endpoint, each as a multiple of an equal share."""
    series = {}
    for _, weights in looks:
        for endpoint, weight in weights.items():
            series.setdefault(endpoint, []).append(weight * len(weights))
    return series


def check_phase(history, looks):
    turned = {name: direction_changes(series) for name, series in numbers(history).items()}
    turned["limit"] = direction_changes([limit for limit, _ in looks if limit is not None], DITHER)
    turned |= {name: direction_changes(series, DITHER) for name, series in weights_of(looks).items()}
    assert all(count <= 1 for count in turned.values()), (turned, numbers(history), [limit for limit, _ in looks])


def test_spike_plateau_and_decay_cause_no_oscillation(world):
    policy(world, demand=None)  # demand keeps its replicas for minutes after the spike
    world.deploy()
    with Fleet(world, default_limit=SLOTS) as fleet, world.daemon() as daemon:
        take_control(fleet, daemon)
        stood = fleet.seen[-1][0]
        phases = (
            (HIGH, lambda: grown(world, fleet)),
            (HIGH, None),
            (LOW, lambda: world.replicas() <= 3 and world.bounds()[0] == 2 and fleet.drained()),
        )
        for rate, until in phases:
            first = len(fleet.seen)
            with History(world.cluster, world.paths.hpas, world.paths.deployments) as history:
                fleet.load(rate)
                if until is None:
                    fleet.run(PLATEAU_SECONDS, daemon)
                    assert grown(world, fleet), (world.ready(), world.bounds(), fleet.waiting, fleet.fullness)
                    assert fleet.seen[-1][0] > 1.5 * stood  # the limit has followed the pods
                else:
                    fleet.run_until(until, daemon)
                check_phase(history, fleet.seen[first:])


def alone(world):
    """The replicas that an HPA alone comes to under the spike, with a limit that never stands in its way."""
    world.api.post(world.paths.hpas, hpa("web", least=2, most=8, cpu=TARGET, memory=None))
    with Fleet(world, default_limit=64) as fleet:
        fleet.load(HIGH)
        fleet.run_until(lambda: grown(world, fleet))
        fleet.run(PLATEAU_SECONDS // 2)
        found = world.replicas()
        fleet.load(LOW)
        fleet.run_until(lambda: world.replicas() == 2)
    return found


def test_controller_killed_in_any_phase_is_no_worse_than_the_hpa_alone(world):
    policy(world)
    world.deploy()
    needed = min(alone(world), ENOUGH)

    def served(fleet):
        return world.ready() >= needed and fleet.drained()

    # The workers' own default would starve them: the published one must hold.
    with Fleet(world, default_limit=1) as fleet:
        # Leaving a daemon's block stands for a kill: it writes nothing on its way out.
        with world.daemon() as daemon:
            take_control(fleet, daemon)
            fleet.load(HIGH)
            # More is asked for, and not there yet.
            fleet.run_until(lambda: fleet.waiting > 20 or world.replicas() > 2, daemon)
        fleet.run_until(lambda: served(fleet))
        with world.daemon() as daemon:
            take_control(fleet, daemon)
            fleet.run(PLATEAU_SECONDS // 2, daemon)
        # The limit expires, and what was published for that day holds: as much as the pods can serve, and not one.
        fleet.run_until(lambda: world.redis.get(Keys(world.key()).limit) is None)
        fleet.run(PLATEAU_SECONDS // 2)
        fleet.run_until(lambda: served(fleet))
        with world.daemon() as daemon:
            fleet.load(LOW)
            fleet.run_until(lambda: world.replicas() < needed or world.bounds()[0] < ENOUGH, daemon)  # it has begun
        stood = world.bounds()[0]
        fleet.run_until(lambda: world.replicas() == stood and fleet.drained())
