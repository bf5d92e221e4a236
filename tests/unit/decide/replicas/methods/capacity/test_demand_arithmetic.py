"""How rates, backlogs, reserves and deadlines become replicas, with the sums worked out in each table.

At time 1000, 400 requests/s arrive at four replicas. A request is 2 units of work, and a replica sustains 200, so 100
requests/s.
"""

from dataclasses import replace

import pytest
from support.decide.decide_world import hpa, measured_capacity, published, queue, scale
from support.decide.rule_world import fleet, server, web_policy
from support.decide.tables import assert_fields, code_of, gateways, replicas_of, service, table, with_load

from trimtab_common.signals import Signal
from trimtab_controller.decide.admission import AdmissionWindow
from trimtab_controller.decide.replicas.hold.stabilization import hold_demand, stabilize
from trimtab_controller.decide.replicas.methods.capacity.arrival_rate import exclude_due_jobs
from trimtab_controller.decide.replicas.methods.capacity.reserve import reserve_reason, update_reserve
from trimtab_controller.decide.replicas.methods.capacity.sizing import estimate_demand
from trimtab_controller.decide.replicas.plan.keda_metric import desired_replicas
from trimtab_controller.decide.replicas.size import due_jobs
from trimtab_controller.decide.replicas.size.demand import DemandEstimate, RecentPeak
from trimtab_controller.decide.replicas.size.floor import Floor
from trimtab_controller.model.capacity_state import ArrivalsState, CapacityState, LoadState, Reserve
from trimtab_controller.model.reason import Code
from trimtab_controller.model.replicas_state import RecentDemandState, ReplicasState
from trimtab_controller.model.snapshot import DueWork, Known, QueueView

RAMP = tuple((460 + 60 * minute, 260 + 60 * minute) for minute in range(10))
"""Work that has risen by 1 each second, to 800."""
LOWER_BOUND = CapacityState(0, 200, sustained=100, recent=((990, 200),))
"""The capacity of replicas that were never full, and whose load has just doubled."""


def estimate(view=None, *, rps=400, history=(), warm_up=180, reserve=None, recent=(), **fields):
    reserve = replace(reserve or Reserve(), at=history[-1][0] if history else 0)  # so that it is not recomputed
    state = ReplicasState(
        arrivals=ArrivalsState(1000, totals=((940, 0), (1000, 60 * rps)), rate_history=history),
        load=LoadState(1000, served_rps=100, request_cost=2),
        capacity=measured_capacity(200),
        recent_demand=RecentDemandState(recent, reserve=reserve),
    )
    view = view or service()
    state = replace(state, **fields)
    return hold_demand(view, state, estimate_demand(*with_load(view), state, warm_up), warm_up)


@table(
    ("view", "arguments", "expected_rps"),
    {
        "a steady load": (service(), {}, 400),
        "a trend, for the warm-up and two minutes": (service(), {"history": RAMP}, 550),
        "a trend for a longer warm-up": (service(), {"history": RAMP, "warm_up": 181}, 550.5),
        "the queue, within five minutes": (service(queue=queue(3000)), {}, 410),
        "within a longer warm-up": (service(queue=queue(3000)), {"warm_up": 600}, 405),
        "a negative queue": (service(queue=queue(-3000)), {}, 400),
        "requests at the gateways": (service(admission=gateways(waiting=6000)), {}, 420),
        "requests in the servers": (service(fleet(queued=300)), {}, 404),
        "all of them": (
            service(fleet(queued=300), queue=queue(3000), admission=gateways(waiting=6000)),
            {"history": RAMP},
            584,
        ),
        "a surge at the gateways": (service(admission=gateways(latest=AdmissionWindow(10, 9000))), {}, 900),
    },
)
def test_the_expected_load_is_the_arrival_rate_with_its_trend_and_backlog(view, arguments, expected_rps):
    assert estimate(view, **arguments).floor.reason.values["expected"] == pytest.approx(expected_rps)


@table(
    ("arguments", "floor", "kept"),
    {
        "exactly four": ({}, 4, 4),
        "a little more": ({"rps": 400.01}, 5, 5),
        "a recent peak": ({"recent": ((900, 1400),)}, 4, 7),
        "headroom": ({"reserve": Reserve(headroom=1.3)}, 6, 6),
        "a peak within a long window": ({"reserve": Reserve(window_seconds=900), "history": ((101, 1800),)}, 9, 9),
        "one before it": ({"reserve": Reserve(window_seconds=900), "history": ((100, 1800),)}, 4, 4),
        "a standing queue": ({"queue_since": 900}, 5, 5),
        "a million at most": ({"rps": 1e12}, 1_000_000, 1_000_000),
    },
)
def test_the_floor_covers_the_load_and_the_reserve_and_a_recent_peak_is_only_kept(arguments, floor, kept):
    demand = estimate(**arguments)
    assert (demand.floor.replicas, demand.state.stabilized_replicas) == (floor, kept)


@table(
    ("arguments", "code"),
    {
        "the load needs them all": ({}, None),
        "a recent peak": ({"recent": ((900, 1400),)}, Code.RecentDemand),
        "headroom": ({"reserve": Reserve(headroom=1.3)}, Code.RecentDemand),
    },
)
def test_replicas_beyond_the_load_are_kept_with_a_reason(arguments, code):
    assert code_of(estimate(**arguments).stabilization_reason) is code


@table(
    ("servers", "arguments", "replicas"),
    {
        "a healthy fleet does not grow": (fleet(), {}, 4),
        "a slow one doubles": (fleet(100, 3), {}, 8),
        "so does a failing one": (fleet(errors=0.5), {}, 8),
        "and one with a queue": (fleet(), {"queue_since": 985}, 8),
        "a queue of one tick does not count": (fleet(), {"queue_since": 1000}, 4),
        "the trend is added": (fleet(), {"history": RAMP}, 6),
        "so is the headroom": (fleet(), {"reserve": Reserve(headroom=1.3)}, 6),
        "replicas were nearly full already": (fleet(100, 3), {"capacity": replace(LOWER_BOUND, sustained=190)}, 40),
        "the capacity was measured": (fleet(), {"capacity": measured_capacity(200)}, 40),
    },
)
def test_a_tenfold_load_adds_few_replicas_while_the_capacity_is_only_a_lower_bound(servers, arguments, replicas):
    assert estimate(service(servers), rps=4000, **{"capacity": LOWER_BOUND} | arguments).floor.replicas == replicas


@pytest.mark.parametrize(("depth", "served_rps", "replicas"), [(60_000, 100, 6), (60_000, 150, 6), (90_000, 75, 6)])
def test_the_request_queue_confirms_a_load_beyond_what_replicas_sustain(depth, served_rps, replicas):
    load = LoadState(1000, served_rps=served_rps, request_cost=2)
    assert estimate(service(queue=queue(depth)), rps=4000, capacity=LOWER_BOUND, load=load).floor.replicas == replicas


@pytest.mark.parametrize(("rps", "is_limited"), [(300, False), (400, False), (401, True)])
def test_the_growth_limit_is_named_only_when_it_applies(rps, is_limited):
    reasons = estimate(rps=rps, capacity=LOWER_BOUND).floor.reason.more
    assert (Code.NewLoad in map(code_of, reasons)) is is_limited


@table(
    ("arguments", "expected"),
    {
        "requests": ({}, {"unit": "requests/s", "arriving": 400, "margin": 1, "capacity": 100, "replicas": 4}),
        "tokens": (
            {"load": LoadState(1000, request_cost=2, tokens_per_request={Signal.TOKENS: 0.5})},
            {"unit": "tokens/s", "arriving": 600, "capacity": 150},
        ),
        "a trend": ({"history": RAMP}, {"arriving": 400, "margin": 1.375, "replicas": 6}),
        "headroom": ({"reserve": Reserve(headroom=1.25)}, {"margin": 1.25, "replicas": 5}),
        "only a past peak": ({"rps": 0, "recent": ((900, 600),)}, {"arriving": 300, "margin": 1}),
        "no load": ({"rps": 0}, {"arriving": 0, "margin": 1, "replicas": 0}),
    },
)
def test_the_reported_calculation_adds_up(arguments, expected):
    assert_fields(estimate(**arguments).calculation, expected)


@table(
    ("servers", "in_flight"),
    {
        "by Little's law": (fleet(80, 1.5, p95=1.8), 150),
        "less while the SLO is missed": (fleet(80, 1.5, p95=8), 37.5),
        "from the quantile without a count": (fleet(80, 1.5, p95=1.8, extra={Signal.IN_FLIGHT: None}), 180),
        "or if one count is missing": (
            [server("a", p95=1.8), server("b", p95=1.8, extra={Signal.IN_FLIGHT: None})],
            180,
        ),
        "idle servers": (fleet(0), None),
    },
)
def test_the_in_flight_target_is_the_capacity_times_the_response_time(servers, in_flight):
    assert estimate(service(servers)).in_flight_target == pytest.approx(in_flight)


@pytest.mark.parametrize(("ready_at", "is_missing"), [(881, False), (880, True), (9, True), (None, True)])
def test_a_replica_may_lack_a_rate_for_two_rate_windows(ready_at, is_missing):
    servers = [*fleet(), server("new", ready_at=ready_at, extra={Signal.RATE: None})]
    assert bool(estimate(service(servers)).missing) is is_missing


@table(
    ("before", "needed", "with_margin", "expected"),
    {
        "a rise": ({}, 7, 8, (7, 1000)),
        "a rise to what was kept": ({}, 6, 8, (6, None)),
        "a rise to what runs": ({"stabilized_replicas": 2}, 4, 5, (4, None)),
        "a fall, as far as the margin allows": ({}, 4, 5, (5, None)),
        "no fall without data": ({}, 2, None, (6, None)),
        "none for a warm-up and five minutes": ({"raised_at": 521}, 2, 3, (6, 521)),
        "a fall after that": ({"raised_at": 520}, 2, 3, (3, 520)),
        "long after": ({"raised_at": 9}, 2, 3, (3, 9)),
        "none in the tick of a rise": ({"raised_at": 1000}, 2, 3, (6, 1000)),
        "the clock was set back": ({"raised_at": 1000.5}, 2, 3, (3, 1000.5)),
    },
)
def test_replicas_rise_at_once_and_fall_only_with_a_margin(before, needed, with_margin, expected):
    state = RecentDemandState(**{"stabilized_replicas": 6} | before)
    kept = stabilize(
        service(scale=scale(4)),
        ReplicasState(recent_demand=state),
        needed,
        RecentPeak(with_margin, 480),
        warm_up_seconds=180,
    )
    assert (kept.replicas, kept.raised_at) == expected


@pytest.mark.parametrize(("raised_at", "minutes"), [(990, 6), (None, 8)])
def test_the_reason_for_keeping_replicas_names_the_window_that_keeps_them(raised_at, minutes):
    state = RecentDemandState(stabilized_replicas=6, raised_at=raised_at)
    assert stabilize(service(), ReplicasState(recent_demand=state), 2, RecentPeak(None, 480), 60).reason.values == {
        "replicas": 6,
        "minutes": minutes,
    }


@pytest.mark.parametrize(("rps", "kept"), [(333, 4), (334, 5)])
def test_a_replica_is_removed_only_if_the_others_can_serve_a_fifth_more(rps, kept):
    assert estimate(service(scale=scale(5)), rps=rps).state.stabilized_replicas == kept


def reserve_for(rates, warm_up_seconds=60):
    history = tuple((60.0 * minute, rate) for minute, rate in enumerate(rates, 1))
    return update_reserve(Reserve(), ArrivalsState(0, rate_history=history), warm_up_seconds, 0.95)


def peaks_every(minutes):
    """Return three hours of a load that is ten times higher for one minute at a time."""
    return [100 if minute % minutes == 0 else 10 for minute in range(180)]


@table(
    ("period", "window"),
    {
        f"every {period} minutes": (period, window)
        for period, window in [
            (8, 8),
            (9, 18),
            (12, 18),
            (13, 30),
            (20, 30),
            (21, 52.5),
            (35, 52.5),
            (36, 70),
            (70, 70),
        ]
    },
)
def test_the_window_is_the_shortest_that_bridges_recurring_peaks_with_a_margin(period, window):
    assert_fields(reserve_for(peaks_every(period)), {"window_seconds": 60 * window, "headroom": 1})


@table(
    ("rates", "warm_up_seconds", "expected"),
    {
        "a rise by a quarter needs none": ([100] * 9 + [125], 60, {"headroom": 1, "missed_share": 0}),
        "a larger one does": ([100] * 9 + [150], 60, {"headroom": 1.2, "missed_share": 1 / 7, "burst_factor": 1.2}),
        "up to 30 %": ([100] * 9 + [162.5], 60, {"headroom": 1.3}),
        "beyond that it is a surge": ([100] * 9 + [250], 60, {"headroom": 1, "missed_share": 0, "burst_factor": 2}),
        "a rise from zero": ([0] * 9 + [250], 60, {"headroom": 1, "burst_factor": 4}),
        "2 % of the requests may come too early": ([100] * 74 + [150], 60, {"headroom": 1}),
        "but no more": ([100] * 73 + [150], 60, {"headroom": 1.2}),
        "also at a low rate": ([0.1] * 73 + [0.15], 60, {"headroom": 1.2}),
        "a quick start keeps up with a ramp": ([100, 100, 100, 120, 125, 150], 1, {"headroom": 1}),
        "a slower one does not": ([100, 100, 100, 120, 125, 150], 61, {"headroom": 1.2}),
    },
)
def test_the_headroom_is_the_least_that_would_have_kept_the_error_budget(rates, warm_up_seconds, expected):
    assert_fields(reserve_for(rates, warm_up_seconds), expected)


@table(
    ("reserve", "code", "supporting"),
    {
        "a long window": (Reserve(window_seconds=1080, missed_share=0.1), Code.RecurringPeaks, [0.1]),
        "headroom": (Reserve(headroom=1.25, missed_share=0.1), Code.FastRises, [0.25, 0.1]),
    },
)
def test_a_reserve_is_explained_by_its_backtest(reserve, code, supporting):
    reason = reserve_reason(reserve, 5, 400, 60)
    assert (reason.code, reason.values.get("minutes", 18)) == (code, 18)
    assert [more.values["share"] for more in reason.more] == supporting


def due_floor(*batches, busy=0.0, takes=10.0, concurrency=None, **readings):
    """Plan batches of (seconds from now, jobs). By default a replica does one job a second, after a lead of 130 s."""
    due = tuple(DueWork(1000 + seconds, jobs) for seconds, jobs in batches)
    rules = web_policy(concurrency=concurrency or {"perInstance": 10, "adaptive": False})
    view = service(rules=rules, queue=Known(QueueView(0, 0, due=due, takes=takes)), **readings)
    return due_jobs.due_jobs_floor(view, busy, warm_up_seconds=70)


@table(
    ("batches", "arguments", "replicas"),
    {
        "there is still time": ([(1130, 799)], {}, None),
        "one replica is busy until the deadline": ([(1130, 800)], {}, 1),
        "almost three are": ([(1130, 2399)], {}, 2),
        "batches add up": ([(630, 100), (1130, 2300)], {}, 3),
        "beside other requests": ([(1130, 2400)], {"busy": 2}, 5),
        "spare capacity is used first": ([(1130, 2799)], {"busy": 1.5}, 4),
        "rounded down with 61 s left": ([(191, 100)], {}, 2),
        "and up with 60 s": ([(190, 100)], {}, 3),
        "overdue jobs get a minute": ([(-500, 4800)], {}, 100),
        "one replica measures an unknown duration": ([(9000, 5)], {"takes": 0}, 1),
        "as do those that run anyway": ([(9000, 5)], {"takes": 0, "busy": 2.5}, 3),
        "the slots of an adaptive limit": (
            [(1130, 2400)],
            {"concurrency": {"perInstance": 10, "adaptive": True}, "published": published(20)},
            6,
        ),
    },
)
def test_deferred_jobs_get_the_replicas_that_finish_them_in_time(batches, arguments, replicas):
    assert replicas_of(due_floor(*batches, **arguments)) == replicas


@pytest.mark.parametrize(("seconds", "hours"), [(1800, 0.5), (-5, 0)])
def test_the_reason_says_when_deferred_jobs_are_due(seconds, hours):
    assert due_floor((seconds, 9000)).reason.values["hours"] == hours


@pytest.mark.parametrize(("before", "total"), [(None, 100), (4, 97), (9, 100)], ids=["first", "growth", "reset"])
def test_started_deferred_jobs_are_no_arrivals(before, total):
    view = service(queue=Known(QueueView(0, 0, due_starts=7)))
    assert exclude_due_jobs(view, ArrivalsState(0, total=100, due_starts=before)).total == total


def floor_of(replicas):
    return replicas and Floor(replicas, Code.UnderTraffic())


@table(
    ("missing", "floors", "under_pressure", "desired"),
    {
        "the demand": ("", (3, 0, None, None), True, 3),
        "the recent peak": ("", (3, 7, None, None), False, 7),
        "a schedule": ("", (3, 0, 8, None), False, 8),
        "useful caches": ("", (3, 0, None, 9), False, 9),
        "the policy's maximum": ("", (300, 0, None, None), False, 100),
        "with missing data, what is requested": ("rates", (3, 0, None, None), False, 5),
        "and under pressure a step above what is ready": ("rates", (3, 0, None, None), True, 7),
    },
)
def test_the_desired_replicas_are_the_highest_need(missing, floors, under_pressure, desired):
    demanded, stabilized, required, cached = floors
    rules = web_policy({"steps": {"replicas": 3}})
    demand = DemandEstimate(floor_of(demanded), missing, RecentDemandState(stabilized_replicas=stabilized))
    view = service(rules=rules, hpa=hpa(), scale=scale(5))
    arguments = (*with_load(view), rules.spec.scaling, demand, floor_of(required))
    assert desired_replicas(*arguments, scale_in_floor=floor_of(cached), under_pressure=under_pressure) == desired


@pytest.mark.parametrize(("rps", "replicas"), [(0, 0), (0.1, None)])
def test_any_load_on_slow_replicas_of_unknown_capacity_has_no_floor(rps, replicas):
    assert replicas_of(estimate(service(fleet(100, 3)), rps=rps, capacity=None).floor) == replicas


def test_a_rounding_error_adds_no_replica():
    assert (
        estimate(rps=0.1 + 0.2, capacity=measured_capacity(0.2), view=service(fleet(1, 10))).min_replicas_for_load == 3
    )


def test_a_reserve_never_lowers_the_floor():
    assert estimate(service(queue=queue(150_000)), reserve=Reserve(headroom=1.3)).floor.replicas == 9


def test_a_reserve_is_dated_by_the_last_rate_in_its_backtest():
    assert reserve_for([100, 100, 100]).at == 180


@pytest.mark.parametrize(("rps", "replicas", "reported_margin"), [(400, 6, 1.5), (0, 2, 1.0)])
def test_the_summary_shows_a_backlog_apart_from_the_margin(rps, replicas, reported_margin):
    calculation = estimate(service(queue=queue(60_000)), rps=rps).calculation
    assert calculation.margin == reported_margin
    assert str(calculation) == (
        f"({rps} requests/s arriving + 200 requests/s to clear 60,000 waiting) x 1.00 margin"
        f" / 100 requests/s per replica = {replicas} replicas"
    )
