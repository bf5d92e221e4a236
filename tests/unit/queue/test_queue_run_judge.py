"""The judge of the generated run finds each fault that it is there for."""

import pytest
from support.queue_run.jobs import Work
from support.queue_run.judge import Past, judge
from support.queue_run.marks import Mark

LEASE = 5.0


def begins(at, request="a", attempt=1, slots=1, leased=None):
    return Mark(at, "in", request, (str(attempt), str(slots), str(at if leased is None else leased), "-"))


def ends(at, request="a", attempt=1, how="ok"):
    return Mark(at, how, request, (str(attempt),))


ONCE = [begins(1.0), ends(2.0)]
TWICE = [*ONCE, begins(3.0, attempt=2), ends(4.0, attempt=2)]
BOTH = [begins(1.0), begins(1.5, "b"), ends(2.0), ends(2.0, "b")]


@pytest.mark.parametrize(
    ("marks", "given", "says"),
    [
        pytest.param(ONCE, {}, None, id="right"),
        pytest.param(ONCE, {"end": ("UnknownRequest", "")}, "ended as UnknownRequest", id="gone"),
        pytest.param(ONCE, {"end": ("UnknownRequest", ""), "asked_at": 1000.0}, None, id="gone in time"),
        pytest.param(ONCE, {"end": ("dead", "why")}, "ended as dead", id="another end"),
        pytest.param(ONCE, {"end": ("done", "b done")}, "result 'b done'", id="another's result"),
        pytest.param(ONCE, {"heard": [("a", "!RequestDead")]}, "its producer heard !RequestDead", id="told wrongly"),
        pytest.param(TWICE, {}, "started again without a cause", id="done twice"),
        pytest.param(TWICE, {"gone": {"w": 2.5}}, None, id="done twice after a kill"),
        pytest.param(TWICE, {"outages": [(2.1, 2.2)]}, None, id="done twice after an outage"),
        pytest.param([begins(1.0), ends(2.0, how="failed"), *TWICE[2:]], {}, None, id="failed at first"),
        pytest.param(BOTH, {}, "2 slots in use", id="over the limit"),
        pytest.param(BOTH, {"limits": [(0.0, 1.2, 2), (1.1, 99.0, 1)]}, None, id="leased under the limit before"),
        pytest.param([begins(1.0, slots=1), ends(1.4), *BOTH[1:2], ends(2.0, "b")], {}, None, id="one after the other"),
        pytest.param(
            ONCE, {"cancelled": {"a": (1.5, 1.6, "True")}}, "cancelled, and ended as done", id="not called off"
        ),
        pytest.param(
            ONCE,
            {"cancelled": {"a": (0.1, 0.2, "True")}, "end": ("cancelled", ""), "cancel_after": 0.0},
            "started after it was cancelled",
            id="started all the same",
        ),
    ],
)
def test_queue_run_judge_detects_each_violation(marks, given, says):
    work = Work("a", "return", cancel_after=given.get("cancel_after"))
    past = Past(given.get("gone", {}), given.get("outages", []), given.get("limits", [(0.0, 99.0, 1)]))
    faults, _ = judge(
        {"a": (work.payload().decode(), 1.0)},
        {"a": (*given.get("end", ("done", "a done")), given.get("asked_at", 10.0))},
        {"w": marks},
        heard=given.get("heard", []),
        cancelled=given.get("cancelled", {}),
        past=past,
        lease_seconds=LEASE,
    )
    assert [says in fault for fault in faults] == ([] if says is None else [True])
