"""Single ticks of the method that sizes workers by their backlog."""

from dataclasses import replace

import pytest
from support.decide.tables import table

from trimtab_controller.decide.replicas.methods.backlog.growth import track_growth
from trimtab_controller.decide.replicas.methods.backlog.rates import update_rates, update_slots
from trimtab_controller.decide.replicas.methods.backlog.sizing import size_workers, start_state
from trimtab_controller.decide.replicas.methods.backlog.workers import Workers
from trimtab_controller.model.backlog import BacklogFlow, BacklogView
from trimtab_controller.model.backlog_state import BacklogRates, GrowthState, TaskCount, WorkerReserve

FOUR = Workers(1000.0, replicas=4, ready=4, target_seconds=60.0, warm_up_seconds=30.0, max_replicas=100)
ONE_A_SECOND = TaskCount(1e6, 1e6)
"""A speed that one tick hardly changes."""


def backlog(listed, prefetched=0, *, before, still_listed=0, still_prefetched=0, waited=0.0, running=None):
    flow = BacklogFlow(15.0, before, still_listed, still_prefetched)
    return BacklogView(listed, prefetched, running=running, flow=flow, oldest_wait_seconds=waited)


def size(view, *, workers=FOUR, speed=ONE_A_SECOND, arriving_rps=None, slots=0.0, running=None, **state):
    arrivals = TaskCount() if arriving_rps is None else TaskCount(1e6 * arriving_rps, 1e6)
    rates = BacklogRates(speed, arrivals, slots=slots, running=running)
    return size_workers(workers, view, replace(start_state(workers), rates=rates, **state))


def replicas_for(view, **options):
    return size(view, **options).floor.replicas


@table(
    ("view", "arriving_rps", "replicas"),
    {
        "a wait within a fifth of the target": (backlog(45, before=61, still_listed=1), 3.5, 4),
        "a longer one": (backlog(108, before=68, still_listed=8), 3.5, 8),
        "the arrivals get a margin": (backlog(50, before=61, still_listed=1), 3.85, 5),
        "prefetched tasks cannot move": (backlog(1, 500, before=561, still_listed=1, still_prefetched=500), 2.0, 5),
    },
)
def test_replicas_are_added_for_the_arrivals_and_for_the_listed_tasks_that_wait_too_long(view, arriving_rps, replicas):
    assert replicas_for(view, arriving_rps=arriving_rps) == replicas


@pytest.mark.parametrize(("waited", "replicas"), [(0.0, 6), (200.0, 8), (400.0, 14)])
def test_an_older_backlog_has_less_time_to_drain(waited, replicas):
    view = backlog(2480, before=2500, still_listed=2440, waited=waited)
    assert replicas_for(view, workers=FOUR._replace(target_seconds=800.0), arriving_rps=2.0) == replicas


@pytest.mark.parametrize(("all_ready_at", "replicas"), [(1000.0, 12), (970.0, 9)], ids=["just asked", "nearly ready"])
def test_a_backlog_grows_only_for_the_rest_of_a_startup(all_ready_at, replicas):
    view = backlog(50, before=68, still_listed=8)
    workers = FOUR._replace(replicas=8)
    assert replicas_for(view, workers=workers, arriving_rps=7.99, all_ready_at=all_ready_at) == replicas


@pytest.mark.parametrize(("arriving_rps", "replicas"), [(7.99, 12), (2.0, 32)], ids=["a surge", "a batch"])
def test_a_surge_gets_at_most_half_as_many_replicas_again_as_its_arrivals_need(arriving_rps, replicas):
    assert replicas_for(backlog(490, before=500, still_listed=440), arriving_rps=arriving_rps) == replicas


@pytest.mark.parametrize(("running", "is_backlog"), [(6, False), (7, True), (None, True)])
def test_prefetched_tasks_are_a_backlog_only_while_no_replica_is_idle(running, is_backlog):
    sizing = size(backlog(0, 5, before=0, running=running), slots=2.0)
    assert (sizing.state.waiting_since is not None) is is_backlog


@table(
    ("view", "unproven", "replicas"),
    {
        "never empty, but no task stays": (backlog(3, before=3), 0, 4),
        "tasks have stayed": (backlog(3, before=3, still_listed=3, waited=15.0), 0, 7),
        "pods that may be loading will take them": (backlog(3, before=3, still_listed=3, waited=15.0), 3, 4),
    },
)
def test_without_a_speed_only_tasks_that_stay_and_have_no_pod_add_replicas(view, unproven, replicas):
    workers = FOUR._replace(unproven=unproven)
    assert replicas_for(view, workers=workers, speed=TaskCount(), waiting_since=900.0) == replicas


def test_without_a_speed_prefetched_tasks_add_only_one_replica():
    view = backlog(0, 9, before=9, still_prefetched=4, waited=15.0)
    assert replicas_for(view, speed=TaskCount(), waiting_since=900.0) == 5


def test_the_tasks_of_stopping_pods_do_not_count_as_slots_of_the_others():
    view = backlog(9, before=9, still_listed=1, running=12)
    assert size(view, workers=FOUR._replace(stopping=2)).state.rates.slots == 2.0


@pytest.mark.parametrize(("ready_before", "speed"), [(4, 1.0), (2, 0.0)], ids=["the same fleet", "new replicas"])
def test_a_falling_length_shows_the_speed_of_an_unchanged_fleet(ready_before, speed):
    sizing = size(BacklogView(40), speed=TaskCount(), waiting=100, sized_at=985.0, ready=ready_before)
    assert sizing.state.rates.speed.per_second == speed


@pytest.mark.parametrize(("waiting_before", "replicas"), [(22, 4), (20, 8)], ids=["it falls", "it stands"])
def test_without_a_speed_a_length_doubles_the_fleet_unless_it_falls(waiting_before, replicas):
    state = {"waiting": waiting_before, "sized_at": 985.0, "waiting_since": 900.0}
    assert replicas_for(BacklogView(20), speed=TaskCount(), **state) == replicas


def test_the_wait_behind_a_length_is_its_time_to_drain_and_not_the_age_of_the_backlog():
    options = {"workers": FOUR._replace(target_seconds=800.0), "waiting": 1000, "sized_at": 985.0, "arriving_rps": 2.0}
    young, old = (replicas_for(BacklogView(1000), waiting_since=since, **options) for since in (750.0, -9000.0))
    assert young == old


def test_a_pod_that_may_be_loading_covers_one_listed_task():
    view = backlog(3, before=3, still_listed=3, waited=60.0)
    slow = TaskCount(1e4, 1e6)
    assert [replicas_for(view, workers=FOUR._replace(unproven=n), speed=slow) for n in (0, 3)] == [7, 4]


def test_measured_arrivals_keep_running_replicas_but_add_none_without_a_long_wait():
    view = backlog(5, before=61, still_listed=1)
    assert [replicas_for(view, arriving_rps=rps, lasting_size=1.0) for rps in (2.5, 3.99)] == [3, 4]


@table(
    ("options", "replicas"),
    {
        "it fades": ({"workers": FOUR._replace(replicas=1, ready=4)}, 1),
        "not below its busy replicas": ({"workers": FOUR._replace(replicas=1), "slots": 2.0, "running": 5.0}, 3),
        "nor while a larger fleet is held": ({"workers": FOUR._replace(replicas=9, ready=9)}, 4),
    },
)
def test_the_size_after_a_long_calm(options, replicas):
    assert replicas_for(backlog(0, before=0, running=5), lasting_size=4.0, sized_at=-9000.0, **options) == replicas


@pytest.mark.parametrize(("still_listed", "slots", "running"), [(0, 3.0, None), (1, 2.0, 0.0)], ids=["room", "full"])
def test_only_a_full_fleet_shows_its_slots(still_listed, slots, running):
    rates = update_slots(BacklogRates(slots=3.0), backlog(9, before=9, still_listed=still_listed, running=8), pods=4)
    assert (rates.slots, rates.running) == (slots, running)


LATE = backlog(500, before=500, still_listed=440, waited=60.0)


@table(
    ("view", "options", "reserve"),
    {
        "late tasks of a burst": (LATE, {"arriving_rps": 9.0}, WorkerReserve(8, 1750.0)),
        "those of a batch": (LATE, {"arriving_rps": 0.5}, WorkerReserve(1, 4000.0)),
        "at most three hours": (
            LATE,
            {"arriving_rps": 9.0, "reserve": WorkerReserve(9, 11500.0)},
            WorkerReserve(9, 11800.0),
        ),
        "no task is late": (replace(LATE, oldest_wait_seconds=15.0), {"arriving_rps": 9.0}, WorkerReserve()),
        "the tick is long, but no task has stayed": (backlog(5, before=5, waited=45.0), {}, WorkerReserve()),
        "replicas do not help": (
            LATE,
            {"growth": GrowthState(4, useful_replicas=3), "reserve": WorkerReserve(9, 5000.0)},
            WorkerReserve(),
        ),
    },
)
def test_the_reserve_follows_the_arrivals(view, options, reserve):
    state = size(view, **options).state
    assert (state.reserve.replicas, state.reserve.until) == (reserve.replicas, pytest.approx(reserve.until))


@pytest.mark.parametrize(("until", "replicas"), [(1001.0, 4), (1000.0, 1)])
def test_a_reserve_keeps_running_replicas_until_it_ends_and_starts_none(until, replicas):
    assert replicas_for(backlog(0, before=0), lasting_size=1.0, reserve=WorkerReserve(9, until)) == replicas


@table(
    ("workers", "slots", "departed", "is_changed"),
    {
        "new replicas with known slots": (FOUR._replace(ready=6), 4.0, 83, False),
        "new replicas with unknown slots": (FOUR._replace(ready=6), 0.0, 83, False),
        "the same fleet is faster": (FOUR, 0.0, 83, True),
        "the same fleet is slower": (FOUR, 0.0, 30, True),
        "new replicas may end their first tasks together": (FOUR._replace(unproven=2), 0.0, 83, False),
        "pods may still be loading": (FOUR._replace(unproven=2), 0.0, 30, False),
    },
)
def test_a_new_replica_does_not_change_the_speed(workers, slots, departed, is_changed):
    before = BacklogRates(TaskCount(20.0, 20.0), slots=slots)
    rates = update_rates(before, backlog(100, before=100, still_listed=100 - departed), 4, workers)
    assert (rates.speed.per_second != pytest.approx(1.0)) is is_changed


def test_figures_that_the_broker_repeats_change_no_rate():
    before = BacklogRates(ONE_A_SECOND, last_arrived=7.0)
    assert update_rates(before, BacklogView(9, flow=BacklogFlow(0.0, 9, 9)), 4, FOUR) == before


@table(
    ("view", "speed", "arrived"),
    {
        "a task has stayed": (backlog(50, before=40, still_listed=10), "lower", 40),
        "none has, so few departures prove nothing": (backlog(10, before=10), "same", 60),
        "many departures do": (backlog(10, before=100), "higher", 10),
        "a few have stayed in the workers": (backlog(0, 16, before=16, still_prefetched=6), "same", 10),
        "many have": (backlog(0, 30, before=30, still_prefetched=20), "lower", 10),
    },
)
def test_the_rates_are_exact_only_if_tasks_have_stayed(view, speed, arrived):
    rates = update_rates(BacklogRates(TaskCount(20.0, 20.0)), view, 4, FOUR)
    assert {-1: "lower", 0: "same", 1: "higher"}[(rates.speed.per_second > 1) - (rates.speed.per_second < 1)] == speed
    assert rates.arrivals == TaskCount(arrived, 15.0)


@pytest.mark.parametrize(("last_arrived", "counted"), [(3, 20), (700, 700)], ids=["a batch", "a lasting rise"])
def test_many_arrivals_count_as_a_rate_only_from_their_second_tick(last_arrived, counted):
    rates = update_rates(BacklogRates(last_arrived=last_arrived), backlog(702, before=3, still_listed=2), 4, FOUR)
    assert rates.arrivals.tasks == counted


def useful_replicas(earlier, flow, *, useful=None, unproven=0):
    """Return the bound after a tick of twelve replicas."""
    departures = {replicas: TaskCount(tasks, tasks / rps) for replicas, (tasks, rps) in earlier.items()}
    before = GrowthState(12, departures=departures, useful_replicas=useful)
    return track_growth(before, flow, 12, FOUR._replace(ready=12, unproven=unproven)).useful_replicas


FOUR_A_SECOND = BacklogFlow(15.0, 100, still_listed=40)


@table(
    ("earlier", "flow", "useful", "bound"),
    {
        "they have helped": ({6: (100, 2.0)}, FOUR_A_SECOND, None, None),
        "they have not": ({6: (100, 4.0)}, FOUR_A_SECOND, None, 7),
        "the smallest fleet shows a replica's speed": ({2: (100, 2.0), 6: (100, 4.0)}, FOUR_A_SECOND, None, 5),
        "too few earlier tasks to tell": ({6: (2, 4.0)}, FOUR_A_SECOND, None, None),
        "the fleets are too alike": ({9: (100, 4.0)}, FOUR_A_SECOND, None, None),
        "the backlog is prefetched": ({6: (100, 4.0)}, BacklogFlow(15.0, 100, 0, still_prefetched=40), None, 7),
        "they help after a bound": ({6: (100, 2.0)}, FOUR_A_SECOND, 8, 24),
    },
)
def test_added_replicas_are_judged_by_the_departures_of_smaller_fleets(earlier, flow, useful, bound):
    assert useful_replicas(earlier, flow, useful=useful) == bound


def test_pods_that_may_be_loading_prove_no_dependency():
    assert useful_replicas({6: (100, 4.0)}, FOUR_A_SECOND, unproven=6) is None


def test_a_small_sample_is_kept_when_the_fleet_outgrows_it():
    state = track_growth(GrowthState(2), BacklogFlow(15.0, 100, still_listed=95), 2, FOUR._replace(ready=2))
    state = track_growth(state, BacklogFlow(15.0, 100, still_listed=90), 2, FOUR._replace(ready=8))
    assert state.departures == {2: TaskCount(5, 15.0)}
