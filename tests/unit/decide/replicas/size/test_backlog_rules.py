"""Single ticks of the method that sizes workers by their backlog."""

from dataclasses import replace

import pytest
from support.decide.tables import table

from trimtab_controller.decide.replicas.measure.backlog_rates import update_rates
from trimtab_controller.decide.replicas.size.backlog_growth import track_growth
from trimtab_controller.decide.replicas.size.by_backlog import Workers, size_workers, start_state
from trimtab_controller.model.backlog import BacklogFlow, BacklogView
from trimtab_controller.model.backlog_state import BacklogRates, GrowthState, TaskCount

FOUR = Workers(1000.0, replicas=4, ready=4, target_seconds=60.0, warm_up_seconds=30.0)
ONE_A_SECOND = TaskCount(1e6, 1e6)
"""A speed that one tick hardly changes."""


def backlog(listed, prefetched=0, *, before, still_listed=0, still_prefetched=0):
    return BacklogView(listed, prefetched, flow=BacklogFlow(15.0, before, still_listed, still_prefetched))


def replicas_for(view, *, workers=FOUR, speed=ONE_A_SECOND, arriving_rps=None, **state):
    arrivals = TaskCount() if arriving_rps is None else TaskCount(1e6 * arriving_rps, 1e6)
    before = replace(start_state(workers), rates=BacklogRates(speed, arrivals), **state)
    return size_workers(workers, view, before).floor.replicas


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


@pytest.mark.parametrize(("prefetched", "is_backlog"), [(4, False), (5, True)])
def test_more_than_one_prefetched_task_for_each_worker_is_a_backlog(prefetched, is_backlog):
    sizing = size_workers(FOUR, backlog(0, prefetched, before=0), start_state(FOUR))
    assert (sizing.state.waiting_since is not None) is is_backlog


@pytest.mark.parametrize(("target_seconds", "replicas"), [(60.0, 5), (120.0, 4)])
def test_a_list_that_is_never_empty_gets_a_replica_if_a_tick_is_longer_than_the_allowed_wait(target_seconds, replicas):
    workers = FOUR._replace(target_seconds=target_seconds)
    assert replicas_for(backlog(3, before=3), workers=workers, speed=TaskCount(), waiting_since=900.0) == replicas


@table(
    ("view", "speed", "arrived"),
    {
        "a task has stayed": (backlog(50, before=40, still_listed=10), "lower", 40),
        "none has, so few departures prove nothing": (backlog(10, before=10), "same", 60),
        "many departures do": (backlog(10, before=100), "higher", 10),
        "tasks have stayed in the workers": (backlog(0, 30, before=30, still_prefetched=20), "same", 10),
    },
)
def test_the_rates_are_exact_only_if_tasks_have_stayed(view, speed, arrived):
    rates = update_rates(BacklogRates(TaskCount(20.0, 20.0)), view, ready=4)
    assert {-1: "lower", 0: "same", 1: "higher"}[(rates.speed.per_second > 1) - (rates.speed.per_second < 1)] == speed
    assert rates.arrivals == TaskCount(arrived, 15.0)


@pytest.mark.parametrize(("last_arrived", "counted"), [(3, 20), (700, 700)], ids=["a batch", "a lasting rise"])
def test_many_arrivals_count_as_a_rate_only_from_their_second_tick(last_arrived, counted):
    rates = update_rates(BacklogRates(last_arrived=last_arrived), backlog(702, before=3, still_listed=2), ready=1)
    assert rates.arrivals.tasks == counted


def useful_replicas(earlier, flow, *, useful=None):
    """Return the bound after a tick of twelve replicas."""
    departures = {replicas: TaskCount(tasks, tasks / rps) for replicas, (tasks, rps) in earlier.items()}
    return track_growth(
        GrowthState(12, departures=departures, useful_replicas=useful), flow, 12, 12, 1e3
    ).useful_replicas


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


def test_a_small_sample_is_kept_when_the_fleet_outgrows_it():
    state = track_growth(GrowthState(2), BacklogFlow(15.0, 100, still_listed=95), 2, 2, 1000.0)
    state = track_growth(state, BacklogFlow(15.0, 100, still_listed=90), 2, 8, 1015.0)
    assert state.departures == {2: TaskCount(5, 15.0)}
