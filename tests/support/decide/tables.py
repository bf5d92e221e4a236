"""Helpers for tests that call one scaling rule with a table of inputs."""

from dataclasses import replace

import pytest
from support.decide.decide_world import view
from support.decide.rule_world import fleet, web_policy

from trimtab_controller.decide.admission import AdmissionView, AdmissionWindow
from trimtab_controller.decide.replicas.measure.load import measure_load, without_bottleneck_backlog
from trimtab_controller.decide.replicas.measure.observation import Observation
from trimtab_controller.decide.replicas.size.floor import Tick
from trimtab_controller.model.admission_state import AdmissionState, AdmissionTotals
from trimtab_controller.model.plan import AdmissionLevel
from trimtab_controller.model.replicas_state import CapacityModel
from trimtab_controller.model.snapshot import AdmissionCounters

HEALTHY = Observation(
    at=1000.0,
    lag_seconds=100.0,
    replicas=4,
    is_at_maximum=False,
    throughput=100.0,
    counts_tokens=True,
    in_flight=0.0,
    response_seconds=8.0,
    slo_ratio=0.5,
    error_ratio=0.0,
    queued_share=0.0,
    has_backlog=False,
    has_standing_queue=False,
    revision=None,
)


def observation(**fields):
    """Return four replicas that serve 100 units of work each, well within the SLO."""
    return replace(HEALTHY, **fields)


def service(servers=None, rules=None, *, admission=None, **readings):
    """Return the view at time 1000. By default, four replicas answer 100 requests/s each in 1 s, and the SLO is 2 s."""
    seen = view(fleet() if servers is None else servers, rules or web_policy(), **readings)
    return replace(seen, admission=admission)


def gateways(*, admitted=12_000, refused=0, late=0, waiting=0, in_flight=0, sizes=(4, 4, 4), **fields):
    """Return the gateways' counts of the last 30 s. `sizes` are the replicas at their last readings."""
    window = AdmissionWindow(30.0, admitted + refused, admitted, refused, late, replicas=4)
    state = AdmissionState(AdmissionCounters(0.0), tuple(AdmissionTotals(0.0, replicas=size) for size in sizes))
    quiet = {"latest": AdmissionWindow(), "is_cold": False, "is_backlogged": False, "saturated_rps": None}
    level = AdmissionLevel(waiting, in_flight)
    return AdmissionView(level, state, unseen=0.0, recent=window, warm=window, **quiet | fields)


def table(names, rows):
    """Parametrize a test with a mapping from each case's id to its arguments."""
    return pytest.mark.parametrize(names, rows.values(), ids=rows.keys())


def assert_fields(actual, expected):
    """Compare the named attributes of an object, allowing for rounding errors."""
    assert {name: getattr(actual, name) for name in expected} == pytest.approx(expected)


def code_of(reason):
    return None if reason is None else reason.code


def replicas_of(floor):
    return None if floor is None else floor.replicas


def with_load(view):
    """Return the first two arguments of most scaling rules."""
    return view, without_bottleneck_backlog(view, measure_load(view))


def tick_of(view, model=None):
    """Return what a floor reads."""
    return Tick(*with_load(view), model or CapacityModel(), view.policy.spec.scaling, warm_up_seconds=180.0)
