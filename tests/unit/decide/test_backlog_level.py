"""What counts as complete data for workers without metrics."""

from dataclasses import replace

import pytest
from support.decide.backlog_world import UNREADABLE, bare_policy, bare_workers, readings
from support.decide.decide_world import policy, snapshot

from trimtab_controller.decide.replicas.plan.preconditions import has_fresh_samples
from trimtab_controller.decide.view import build_view
from trimtab_controller.model.slots_state import SlotsState, TrafficReading
from trimtab_controller.model.snapshot import Known, Unknown
from trimtab_controller.model.state import PolicyState
from trimtab_controller.model.traffic import Traffic, TrafficTotals

NO_STATE = PolicyState()


def view_of(rules, workers, state=NO_STATE, **fields):
    return build_view(rules, snapshot(workers, **fields), state)


@pytest.mark.parametrize("count", [0, 2])
@pytest.mark.parametrize("spec", [{}, {"routing": {}}], ids=["bare", "with routing"])
def test_a_readable_backlog_and_its_pods_are_complete_data(spec, count):
    view = view_of(bare_policy(slo={"latency": "1m"}, **spec), bare_workers(count), **readings(3))
    assert (view.level.missing, view.ready, has_fresh_samples(view)) == ((), count, True)


@pytest.mark.parametrize(
    ("fields", "missing", "is_sampled"),
    [
        (UNREADABLE, "backlog: NOPERM", False),
        ({}, "the backlog was not read", False),
        (readings() | {"instances_complete": False}, "Kubernetes has not listed the workers' pods", True),
        (readings() | {"queue": Unknown("down")}, "queue: down", True),
        (readings() | {"traffic": Unknown("down")}, "the gateways' reports: down", True),
    ],
)
def test_what_cannot_be_read_is_named(fields, missing, is_sampled):
    view = view_of(bare_policy(), bare_workers(), **fields)
    assert (view.level.missing, has_fresh_samples(view)) == ((missing,), is_sampled)


@pytest.mark.parametrize(("arrivals", "has_only_backlog"), [(0, True), (1, False)])
def test_the_backlog_stands_alone_until_a_gateway_counts_a_request_even_if_that_gateway_stops(
    arrivals, has_only_backlog
):
    rules = bare_policy(routing={})
    totals = TrafficTotals(arrivals=arrivals)
    reported = view_of(rules, bare_workers(), traffic=Known(Traffic(totals=totals)), **readings())
    replicas = replace(NO_STATE.replicas, slots=SlotsState(TrafficReading(0.0, totals)))
    remembered = view_of(rules, bare_workers(), replace(NO_STATE, replicas=replicas), traffic=Known(None), **readings())
    assert (reported.has_only_backlog, remembered.has_only_backlog) == (has_only_backlog, has_only_backlog)


def test_workers_with_signals_are_not_known_only_by_their_backlog():
    assert not view_of(policy(backlog={"list": "tasks"}), bare_workers(), **readings()).has_only_backlog
