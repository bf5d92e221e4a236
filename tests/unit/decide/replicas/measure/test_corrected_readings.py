"""An upgrade corrects a preset's readings, while the stored capacity was learned from the former ones."""

from dataclasses import replace

import pytest
from support.decide import fleet_world
from support.decide.fleet_world import Fleet

from trimtab_common.signals import Signal
from trimtab_controller.clients.state_codec import decode_state, encode_state
from trimtab_controller.model.sample import Fresh

CAPACITY_RPS = 2.0
LOAD_RPS = 12.0
WORKERS = 3


class UpgradedFleet(Fleet):
    """A fleet whose requests are counted `ratio` times, and whose errors are unseen, until `upgrade` is called."""

    def __init__(self, preset, ratio, errors):
        super().__init__(CAPACITY_RPS, 10, signals={"preset": preset})
        self.ratio = ratio
        self.errors = errors
        self.is_upgraded = False

    def upgrade(self):
        former = replace(self.memory, replicas=replace(self.memory.replicas, has_corrected_readings=False))
        self.memory = decode_state(encode_state(self.rules.key, former), self.rules.key, self.at)
        self.is_upgraded = True

    def _instances(self, ready):
        for instance in super()._instances(ready):
            signals = dict(instance.signals)
            signals[Signal.IN_FLIGHT] = Fresh(WORKERS * signals[Signal.IN_FLIGHT].value, 0.0)
            if self.is_upgraded:
                signals[Signal.ERRORS] = Fresh(self.errors, 0.0)
            else:
                for signal in (Signal.RATE, Signal.IN_FLIGHT):
                    signals[signal] = replace(signals[signal], value=self.ratio * signals[signal].value)
            yield replace(instance, signals=signals)


@pytest.fixture
def report_ratio(monkeypatch):
    snapshot = fleet_world.snapshot

    def report(ratio):
        monkeypatch.setattr(
            fleet_world, "snapshot", lambda *a, **k: replace(snapshot(*a, **k), former_rate_ratio=ratio)
        )

    return report


def minimums(ticks):
    return [tick.low for tick in ticks]


@pytest.mark.slow(except_for=["inner calls were counted", "errors were unseen"])
@pytest.mark.parametrize(
    ("preset", "ratio", "errors"),
    [("bentoml", 2.0, 0.0), ("bentoml", 1.0, 0.0), ("opentelemetry", 1 / 3, 0.0), ("kserve", 1.0, 0.03)],
    ids=["inner calls were counted", "one service", "one of three workers was counted", "errors were unseen"],
)
def test_the_replicas_are_those_of_a_fleet_that_is_not_upgraded(report_ratio, preset, ratio, errors):
    report_ratio(ratio)
    control = UpgradedFleet(preset, ratio, errors)
    fleet = UpgradedFleet(preset, ratio, errors)
    control.run(LOAD_RPS, 750)
    fleet.run(LOAD_RPS, 750)
    fleet.upgrade()
    assert minimums(fleet.run(LOAD_RPS, 600)) == minimums(control.run(LOAD_RPS, 600))
    assert fleet.memory.replicas.load.usual_errors == pytest.approx(errors)


def test_the_conversion_waits_until_requests_show_the_ratio(report_ratio):
    fleet = UpgradedFleet("bentoml", 2.0, 0.0)
    fleet.run(LOAD_RPS, 300)
    fleet.run(0.0, 120)
    former_capacity = fleet.memory.replicas.capacity.capacity
    fleet.upgrade()
    report_ratio(None)
    fleet.run(0.0, 60)
    report_ratio(2.0)
    fleet.run(1.0, 60)
    assert fleet.memory.replicas.capacity.capacity == pytest.approx(former_capacity / 2.0)


def test_errors_at_the_upgrade_do_not_become_the_usual_ones_of_another_preset():
    fleet = UpgradedFleet("fastapi", 1.0, 0.03)
    fleet.run(LOAD_RPS, 300)
    fleet.upgrade()
    fleet.tick(LOAD_RPS)
    assert fleet.memory.replicas.load.usual_errors < 0.001
