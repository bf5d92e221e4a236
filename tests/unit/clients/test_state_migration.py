"""The state of an earlier release is converted once, and the replicas go on from it without a drop or a spike."""

import json
from dataclasses import replace

import pytest
from support.decide.decide_world import KEY, instance, policy, remember, snapshot
from support.decide.fleet_world import TICK, Fleet

from trimtab_common.signals import Signal
from trimtab_controller.clients.state_codec import decode_state, encode_state
from trimtab_controller.clients.state_migration import migrate_state
from trimtab_controller.model.sample import Fresh
from trimtab_controller.model.state import STATE_VERSION, InstanceState

CAPACITY_RPS = 2.0
LOAD_RPS = 12.0
WORKERS = 3


def stored_without_version(key, state, *, has_corrected_readings=False, **concurrency):
    """Return a state as it is read from a release that stored no version."""
    document = json.loads(encode_state(key, state))
    del document["memory"]["version"]
    document["memory"]["replicas"]["has_corrected_readings"] = has_corrected_readings
    document["memory"]["concurrency"] |= concurrency
    return decode_state(json.dumps(document), key, state.at)


class UpgradedFleet(Fleet):
    """A fleet whose requests are counted `ratio` times, and whose errors are unseen, until `upgrade` is called."""

    def __init__(self, preset, ratio, errors):
        super().__init__(CAPACITY_RPS, 10, signals={"preset": preset})
        self.ratio = ratio
        self.errors = errors
        self.is_upgraded = False
        self.former_queries = 0

    def upgrade(self):
        self.memory = stored_without_version(self.rules.key, self.memory)
        self.is_upgraded = True

    def decide(self, service):
        def read_former_rates():
            self.former_queries += 1
            return {each.name: self.ratio * each.fresh_value(Signal.RATE) for each in service.instances if each.ready}

        self.memory = migrate_state(self.rules, service, self.memory, read_former_rates)
        return super().decide(service)

    def _instances(self, ready):
        for each in super()._instances(ready):
            signals = dict(each.signals)
            signals[Signal.IN_FLIGHT] = Fresh(WORKERS * signals[Signal.IN_FLIGHT].value, 0.0)
            if self.is_upgraded:
                signals[Signal.ERRORS] = Fresh(self.errors, 0.0)
            else:
                for signal in (Signal.RATE, Signal.IN_FLIGHT):
                    signals[signal] = replace(signals[signal], value=self.ratio * signals[signal].value)
            yield replace(each, signals=signals)


def minimums(ticks):
    return [tick.low for tick in ticks]


@pytest.mark.slow(except_for=["inner calls were counted", "errors were unseen"])
@pytest.mark.parametrize(
    ("preset", "ratio", "errors"),
    [("bentoml", 2.0, 0.0), ("bentoml", 1.0, 0.0), ("opentelemetry", 1 / 3, 0.0), ("kserve", 1.0, 0.03)],
    ids=["inner calls were counted", "one service", "one of three workers was counted", "errors were unseen"],
)
def test_the_replicas_are_those_of_a_fleet_that_is_not_upgraded(preset, ratio, errors):
    control = UpgradedFleet(preset, ratio, errors)
    fleet = UpgradedFleet(preset, ratio, errors)
    control.run(LOAD_RPS, 750)
    fleet.run(LOAD_RPS, 750)
    fleet.upgrade()
    assert minimums(fleet.run(LOAD_RPS, 600)) == minimums(control.run(LOAD_RPS, 600))
    assert fleet.memory.replicas.load.usual_errors == pytest.approx(errors)
    assert (control.former_queries, fleet.former_queries) == (0, 1)


def test_the_conversion_waits_until_requests_show_the_ratio():
    fleet = UpgradedFleet("bentoml", 2.0, 0.0)
    fleet.run(LOAD_RPS, 300)
    fleet.run(0.0, 120)
    former_capacity = fleet.memory.replicas.capacity.capacity
    fleet.upgrade()
    fleet.run(0.0, 60)
    assert fleet.former_queries == 0
    fleet.run(1.0, 60)
    assert fleet.memory.replicas.capacity.capacity == pytest.approx(former_capacity / 2.0)


def test_errors_at_the_upgrade_do_not_become_the_usual_ones_of_another_preset():
    fleet = UpgradedFleet("fastapi", 1.0, 0.03)
    fleet.run(LOAD_RPS, 300)
    fleet.upgrade()
    fleet.tick(LOAD_RPS)
    assert fleet.memory.replicas.load.usual_errors < 0.001


def test_the_readings_of_release_0_12_are_not_converted_again():
    fleet = UpgradedFleet("bentoml", 1.0, 0.0)
    fleet.run(LOAD_RPS, 120)
    fleet.memory = stored_without_version(fleet.rules.key, fleet.memory, has_corrected_readings=True)
    fleet.tick(LOAD_RPS)
    assert (fleet.memory.version, fleet.former_queries) == (STATE_VERSION, 0)


class MisreadFleet(Fleet):
    """A fleet whose signals release 0.12 multiplies by `factors`, until `upgrade` is called."""

    def __init__(self, preset, factors):
        super().__init__(CAPACITY_RPS, 10, signals={"preset": preset})
        self.factors = factors
        self.is_upgraded = False

    def upgrade(self):
        self.memory = stored_without_version(self.rules.key, self.memory, has_corrected_readings=True)
        self.is_upgraded = True

    def decide(self, service):
        factor = self.factors.get(Signal.RATE, 1.0)
        former_rates = {each.name: factor * each.fresh_value(Signal.RATE) for each in service.instances}
        self.memory = migrate_state(self.rules, service, self.memory, lambda: former_rates)
        return super().decide(service)

    def _instances(self, ready):
        for index, each in enumerate(super()._instances(ready)):
            signals = dict(each.signals)
            if Signal.QUEUE in self.factors:
                signals[Signal.QUEUE] = Fresh(float(index == self.at // TICK % (2 * ready)), 0.0)
            if not self.is_upgraded:
                signals |= {name: Fresh(factor * signals[name].value, 0.0) for name, factor in self.factors.items()}
            yield replace(each, signals=signals, revision="a", cpu_cores=4.0 if self.is_upgraded else None)


@pytest.mark.slow(except_for=["TEI's predictions"])
@pytest.mark.parametrize(
    ("preset", "factors"),
    [
        pytest.param("tei", {Signal.RATE: 2.0}, id="TEI's predictions"),
        pytest.param("tei", {Signal.QUEUE: 32.0}, id="TEI's queue"),
        pytest.param("lmdeploy", {Signal.QUEUE: 0.0}, id="LMDeploy's queue"),
        pytest.param(
            "knative", dict.fromkeys((Signal.LATENCY, Signal.LATENCY_QUANTILE, Signal.IN_FLIGHT), 0.9), id="Knative"
        ),
        pytest.param("fastapi", {Signal.RATE: 1.05}, id="probes behind Istio"),
        pytest.param("fastapi", {}, id="the pods' CPU"),
    ],
)
def test_the_replicas_stay_within_one_of_a_fleet_that_stays_on_release_0_12(preset, factors):
    fleet = MisreadFleet(preset, factors)
    fleet.run(LOAD_RPS, 750)
    control = MisreadFleet(preset, factors)
    control.run(LOAD_RPS, 750)
    fleet.upgrade()
    replicas = minimums(fleet.run(LOAD_RPS, 900))  # a drop waits for the scale-down delay
    expected = minimums(control.run(LOAD_RPS, 900))
    assert replicas == pytest.approx(expected, abs=1 if factors else 0)


def test_the_capacity_of_unchanged_pods_survives_the_first_reading_of_their_cpu():
    fleet = MisreadFleet("fastapi", {})
    fleet.run(LOAD_RPS, 300)
    fleet.run(LOAD_RPS / 10, 120)
    before = fleet.memory.replicas.capacity
    fleet.upgrade()
    fleet.tick(LOAD_RPS / 10)
    after = fleet.memory.replicas.capacity
    assert (after.revision, after.cpu_cores) == ("a", 4.0)
    assert (after.capacity, after.highest_served) == (before.capacity, before.highest_served)


@pytest.mark.parametrize(
    ("preset", "old_fields", "speed"),
    [("fastapi", {"start": None}, None), ("vllm", {"start": None}, 0.5), ("fastapi", {}, 0.5)],
    ids=["version 1", "version 1 of an LLM", "version 2"],
)
def test_only_speeds_on_another_scale_are_dropped(preset, old_fields, speed):
    state = stored_without_version(KEY, remember(at=985.0, instances={"a": InstanceState("uid-a", 0.5)}), **old_fields)
    migrated = migrate_state(policy(signals={"preset": preset}), snapshot([instance("a")]), state, dict)
    assert (migrated.version, migrated.instances["a"].capacity) == (STATE_VERSION, speed)
