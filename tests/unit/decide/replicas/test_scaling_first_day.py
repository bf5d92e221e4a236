"""The autoscaler on its first day, in a closed loop with simulated servers and the HPA model."""

from dataclasses import replace

import pytest

from lab.simulations.scaling.profiles import PROFILES
from lab.simulations.scaling.scalers import Trimtab
from lab.simulations.scaling.service import COLD_START_SECONDS, SYNC_SECONDS, Service, simulate_scaling
from lab.simulations.scaling.traces import Trace
from trimtab_controller.model.capacity_state import ArrivalsState, CapacityState
from trimtab_controller.model.replicas_state import ReplicasState

pytestmark = pytest.mark.slow


FLEET = 4
RISE_AT = 900.0
SUFFICIENT_LOAD = 0.7
"""A load that the fleet serves within the SLO, as a share of its capacity."""
EXCESSIVE_LOAD = 1.8
"""A load that needs twice the fleet."""


def run_start(load, fleet, minutes):
    """Return the replicas from the rise on, and the share of SLO violations. An existing HPA keeps `FLEET` replicas."""
    profile = PROFILES[fleet]
    trimtab = Trimtab(profile)

    def scale(observation):
        low, high, metric, read = trimtab(observation)
        return max(low, FLEET), max(high, FLEET), metric, read

    times = [0.0, RISE_AT + 1.0, RISE_AT + 60.0, RISE_AT + 60.0 * minutes]
    rates = [FLEET * profile.knee.rps * each for each in (SUFFICIENT_LOAD / 5, SUFFICIENT_LOAD / 5, load, load)]
    outcome = simulate_scaling(Trace("rise", times, rates), profile, scale, initial_replicas=FLEET, seed=1)
    return outcome.replicas[int(RISE_AT / SYNC_SECONDS) :], outcome.violation_ratio


def flat(rps, minutes):
    return Trace("flat", [0.0, 60.0 * minutes], [rps, rps])


@pytest.mark.parametrize("fleet", ["cache", "few", "answers"])
def test_a_fleet_that_was_first_seen_at_a_fifth_of_its_load_is_not_multiplied(fleet):
    replicas, violation_ratio = run_start(SUFFICIENT_LOAD, fleet, minutes=20)
    assert max(replicas) <= 1.5 * FLEET
    assert violation_ratio <= 0.05


@pytest.mark.parametrize("fleet", ["cache", "few"])
def test_a_rise_beyond_the_capacity_gets_its_replicas_within_a_startup_time_and_at_most_twice(fleet):
    replicas, _ = run_start(EXCESSIVE_LOAD, fleet, minutes=10)
    assert replicas[int(COLD_START_SECONDS / SYNC_SECONDS)] >= 2 * FLEET
    assert max(replicas) <= 4 * FLEET


def test_a_stored_capacity_that_is_far_too_low_is_corrected_within_an_hour():
    profile = PROFILES["few"]
    capacity = CapacityState(0.0, capacity=profile.knee.rps / 6)
    scaler = Trimtab(profile)
    scaler.warm_start(ReplicasState(capacity=capacity, arrivals=ArrivalsState(0.0)), 0.0)
    outcome = simulate_scaling(flat(3.0, 60), profile, scaler, initial_replicas=17)
    assert outcome.replicas[-1] <= 6
    assert outcome.violation_ratio <= 0.05


class ReplacedGpus(Service):
    """From `ROLLOUT_AT`, new replicas have another profile."""

    ROLLOUT_AT = 1800.0

    def __init__(self, old, new):
        super().__init__(old, SYNC_SECONDS, seed=1)
        self.new = new

    def step_rollout(self, *arguments):
        self._profile = self.new
        super().step_rollout(*arguments)


def test_a_rollout_to_faster_gpus_keeps_its_replicas_and_then_learns_their_capacity():
    fast = PROFILES["few"]
    curve = tuple((size, 2 * seconds) for size, seconds in fast.step_curve)
    slow = replace(fast, step_curve=curve)
    service = ReplacedGpus(slow, fast)
    scaler = Trimtab(slow)
    during = []

    def record(observation):
        if len({pod.revision for pod in observation.pods}) > 1:
            during.append(len(observation.pods))
        return scaler(observation)

    options = {"service": service, "rollout_at": service.ROLLOUT_AT, "initial_replicas": 6}
    outcome = simulate_scaling(flat(3.0, 90), slow, record, **options)
    assert min(during) >= during[0]
    assert outcome.replicas[-1] < during[0]
