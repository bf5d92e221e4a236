"""A change that was not written is reported as a hold, whatever prevented it."""

import pytest

from trimtab_controller.model.outcome import Outcome, Result
from trimtab_controller.model.plan import Actuator, Change, Plan
from trimtab_controller.model.reason import Code
from trimtab_controller.model.tick import apply_outcomes

LIMIT = Change("limit", 10, 12, Code.LimitReached())
BOUND = Change("minReplicas", 2, 4, Code.Calm(seconds=9.0), actuator=Actuator.HPA)
PLAN = Plan("models/web", 1.0, changes=(LIMIT, BOUND))


@pytest.mark.parametrize(
    ("actuator", "result", "changes", "codes"),
    [
        pytest.param("hpa", Result.DONE, {"limit", "minReplicas"}, [], id="written"),
        pytest.param("hpa", Result.REFUSED, {"limit"}, [Code.Refused], id="the HPA refused"),
        pytest.param("publish", Result.FAILED, {"minReplicas"}, [Code.Failed], id="Redis failed"),
        pytest.param("event", Result.FAILED, {"limit", "minReplicas"}, [], id="only the Event failed"),
    ],
)
def test_unapplied_changes_become_holds(actuator, result, changes, codes):
    other = Outcome("models/other", "hpa", Result.REFUSED, "not this policy's")
    (plan,) = apply_outcomes([PLAN], [other, Outcome("models/web", actuator, result, "why")])
    assert {change.field for change in plan.changes} == changes
    assert [(hold.reason.code, str(hold.reason)) for hold in plan.holds] == [(code, "why") for code in codes]
