"""A server that has failed does not idle beside a backlog for as long as its failures are remembered."""

import pytest
from support.admission_desk import Desk
from support.gateway_pools import answer

from trimtab.contract import Admission
from trimtab_gateway.pool.health import TRIAL_SECONDS
from trimtab_gateway.request.traffic import INTERACTIVE, JOB

SLOTS = 3


def fail(desk, client):
    answer(client.assignment, 500)
    desk.queue.leave(client.waiter, succeeded=False)


@pytest.fixture(params=[False, True], ids=["one model", "swapping"])
def desk(request, monkeypatch):
    """Two servers: one is full, and the other has just failed all its requests."""
    desk = Desk(2, llm=False, prefix_aware=False, admission=Admission(slots=SLOTS, max_wait_seconds=600.0))
    monkeypatch.setattr(type(desk.service.pool), "may_swap_models", request.param)
    clients = [desk.send() for _ in range(2 * SLOTS)]
    desk.run_round()
    for client in clients:
        if client.assignment.engine is desk.engines[0]:
            fail(desk, client)
    return desk


def count_sent(desk, clients, after_seconds):
    desk.run_round(after_seconds)
    return sum(client.outcome == "sent" for client in clients)


@pytest.mark.parametrize(("traffic", "trials"), [(JOB, 1), (INTERACTIVE, 0)], ids=["jobs", "callers"])
def test_only_a_job_tries_a_failing_server_and_only_after_a_pause(desk, traffic, trials):
    clients = [desk.send(traffic=traffic) for _ in range(5)]
    assert count_sent(desk, clients, TRIAL_SECONDS - 1) == 0
    assert count_sent(desk, clients, 1) == trials
    assert count_sent(desk, clients, 1) == trials


def test_a_successful_trial_opens_all_slots(desk):
    trial, *others = [desk.send(traffic=JOB) for _ in range(6)]
    desk.run_round(TRIAL_SECONDS)
    trial.end()
    assert count_sent(desk, others, 1) == SLOTS


def test_a_failed_trial_starts_the_next_pause(desk):
    trial, *others = [desk.send(traffic=JOB) for _ in range(6)]
    desk.run_round(TRIAL_SECONDS)
    fail(desk, trial)
    assert count_sent(desk, others, TRIAL_SECONDS - 1) == 0
    assert count_sent(desk, others, 1) == 1
