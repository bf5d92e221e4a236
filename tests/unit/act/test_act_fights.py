"""Who undoes what we write is noticed, named and left in peace; a person who does so once is not."""

import pytest

from trimtab_controller.act.conflict_backoff import ConflictBackoff
from trimtab_controller.scaler.parse import parse_autoscaler


def live(minimum, *owners, maximum=10, installation="here", policy="models/m"):
    fields = {"f:spec": {"f:minReplicas": {}, "f:maxReplicas": {}}}
    marks = {"trimtab/installation": installation} | ({"trimtab/policy": policy} if policy else {})
    raw = {
        "metadata": {
            "name": "m",
            "resourceVersion": "1",
            "annotations": marks,
            "managedFields": [{"manager": owner, "operation": "Update", "fieldsV1": fields} for owner in owners],
        },
        "spec": {
            "scaleTargetRef": {"kind": "Deployment", "name": "m"},
            "minReplicas": minimum,
            "maxReplicas": maximum,
            "metrics": [],
        },
    }
    return parse_autoscaler(raw)


@pytest.fixture
def fights(clock):
    return ConflictBackoff("here", clock)


def undone(fights, clock, times, by=("kubectl-replace",), every=60.0):
    """So often: a write of ours, undone at once, looked at a little later; what was said each time."""
    said = []
    for _ in range(times):
        fights.record_write(live(4, "trimtab"))
        clock.advance(every)
        said.append(fights.backoff_reason(live(2, *by)))
    return said


def test_once_is_a_change_of_mind_and_twice_is_a_fight(fights, clock):
    once, twice = undone(fights, clock, 2)
    assert once is None
    assert "kubectl-replace changed minReplicas back again" in twice


def test_it_is_looked_at_once_however_often_one_looks(fights, clock):
    undone(fights, clock, 1)
    for _ in range(50):
        clock.advance(15.0)
        assert fights.backoff_reason(live(2, "kubectl-replace")) is None


def test_the_quiet_time_is_long_and_grows(fights, clock):
    waits = []
    undone(fights, clock, 1)
    for _ in range(4):
        undone(fights, clock, 1)
        start = clock.elapsed
        while fights.backoff_reason(live(2, "kubectl-replace")):
            clock.advance(10.0)
        waits.append(clock.elapsed - start)
    assert waits[:2] == [600.0, 1200.0]
    assert waits == sorted(waits)
    assert max(waits) <= 3600.0


def test_twice_within_two_hours_is_no_fight(fights, clock):
    assert undone(fights, clock, 4, every=3700.0) == [None] * 4


def test_another_replica_of_our_own_is_no_enemy_and_another_installation_is_one(fights, clock):
    assert undone(fights, clock, 4, by=("trimtab",)) == [None] * 4
    other = live(2, "trimtab", installation="there")
    for _ in range(2):
        fights.record_write(live(4, "trimtab"))
        said = fights.backoff_reason(other)
    assert "Trimtab in there changed minReplicas back" in said


def test_what_was_never_written_or_still_stands_is_no_fight(fights):
    assert fights.backoff_reason(live(2, "kubectl")) is None
    fights.record_write(live(4, "trimtab"))
    assert fights.backoff_reason(live(4, "trimtab")) is None


def test_a_hand_over_by_a_person_ends_it(fights, clock):
    undone(fights, clock, 2)
    assert fights.backoff_reason(live(2, "kubectl-replace", policy="")) is None
