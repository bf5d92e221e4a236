"""Back-off when another manager repeatedly reverts Trimtab's writes. A single revert does not trigger it."""

import pytest

from trimtab_controller.act.conflict_backoff import ConflictBackoff
from trimtab_controller.hpa_documents.parse import parse_autoscaler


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


def test_second_revert_triggers_backoff_but_the_first_does_not(fights, clock):
    once, twice = undone(fights, clock, 2)
    assert once is None
    assert "kubectl-replace changed minReplicas back again" in twice


def test_one_revert_is_counted_once_however_often_it_is_observed(fights, clock):
    undone(fights, clock, 1)
    for _ in range(50):
        clock.advance(15.0)
        assert fights.backoff_reason(live(2, "kubectl-replace")) is None


def test_backoff_grows_up_to_an_hour(fights, clock):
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


def test_reverts_over_an_hour_apart_trigger_no_backoff(fights, clock):
    assert undone(fights, clock, 4, every=3700.0) == [None] * 4


def test_another_installation_counts_as_a_conflict_but_another_replica_does_not(fights, clock):
    assert undone(fights, clock, 4, by=("trimtab",)) == [None] * 4
    other = live(2, "trimtab", installation="there")
    for _ in range(2):
        fights.record_write(live(4, "trimtab"))
        said = fights.backoff_reason(other)
    assert "Trimtab in there changed minReplicas back" in said


def test_unwritten_or_intact_values_are_not_conflicts(fights):
    assert fights.backoff_reason(live(2, "kubectl")) is None
    fights.record_write(live(4, "trimtab"))
    assert fights.backoff_reason(live(4, "trimtab")) is None


def test_manual_handover_ends_the_backoff(fights, clock):
    undone(fights, clock, 2)
    assert fights.backoff_reason(live(2, "kubectl-replace", policy="")) is None
