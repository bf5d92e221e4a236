"""Jobs and workers' leases in the hold queue."""

from dataclasses import replace

import pytest
from support.admission_desk import Desk

from trimtab.contract import Admission
from trimtab_gateway.admission.jobs import SURPLUS_SECONDS
from trimtab_gateway.request.traffic import INTERACTIVE, JOB, LEASED
from trimtab_gateway.services.jobs import describe_services

ONE_SLOT = Admission(slots=1, response_seconds=2.0)
LIMITED = Admission(queue="q")


def plain(servers=1, admission=ONE_SLOT, **options):
    return Desk(servers, llm=False, prefix_aware=False, admission=admission, **options)


def send(desk, **fields):
    client = desk.send(**fields)
    desk.run_round()
    return client


@pytest.mark.parametrize("is_llm", [False, True])
def test_a_job_goes_after_a_later_request_whatever_their_priorities(is_llm):
    desk = Desk(llm=is_llm, admission=Admission(queue="q", max_wait_seconds=3000.0), limit=1)
    running = send(desk)
    job = send(desk, traffic=JOB, priority="high")
    desk.run_round(3000.0)
    request = send(desk, priority="-999999999")
    running.end()
    desk.run_round(1.0)
    assert (request.outcome, job.outcome) == ("sent", "waits")
    request.end()
    desk.run_round(1.0)
    assert job.outcome == "sent"


def test_waiting_jobs_take_no_place_in_the_queue_and_are_in_no_counter():
    desk = plain(wait_requests=1)
    jobs = [send(desk, traffic=JOB) for _ in range(50)]
    desk.run_round(600.0)
    assert (len(desk.queue), desk.queue.waiting_for_servers, desk.queue.tally.low_priority_requests) == (0, 0, (0, 0))
    assert not any(desk.queue.counters.totals().values())
    assert desk.queue.tally.requests_from_queues == 1
    assert send(desk).outcome == "waits"
    assert [job.outcome for job in jobs] == ["sent"] + ["waits"] * 49


def test_a_long_job_does_not_count_against_the_servers_latency_target():
    desk = plain(admission=Admission(response_seconds=2.0))
    job = send(desk, traffic=JOB)
    desk.run_round(300.0)
    job.end()
    assert [send(desk).outcome for _ in range(5)] == ["sent"] * 5


def test_without_admission_control_a_job_waits_for_a_request_that_is_on_the_server():
    desk = plain(admission=None)
    request = send(desk)
    job = send(desk, traffic=JOB)
    assert (request.outcome, job.outcome, send(desk).outcome) == ("sent", "waits", "sent")


def test_jobs_keep_to_the_limit_of_a_policy_without_admission_control():
    desk = plain(admission=None, jobs=Admission(queue="q", slots=3), limit=3)
    assert [send(desk, traffic=JOB).outcome for _ in range(4)] == ["sent"] * 3 + ["waits"]


@pytest.mark.parametrize(
    ("servers", "options", "elsewhere", "slots"),
    [
        pytest.param(0, {}, 0, 0, id="no server"),
        pytest.param(3, {"admission": None}, 0, 3, id="one on each server at first"),
        pytest.param(3, {"admission": Admission(slots=4)}, 0, 12, id="stated slots"),
        pytest.param(3, {"admission": Admission(slots=4)}, 5, 7, id="less the jobs of other gateways"),
        pytest.param(3, {"admission": LIMITED, "limit": 7}, 0, 7, id="a limit"),
    ],
)
def test_job_slots_are_what_the_servers_can_run(servers, options, elsewhere, slots):
    desk = plain(servers, **options)
    desk.queue.jobs.running_elsewhere = elsewhere
    assert desk.queue.job_slots == slots


@pytest.mark.parametrize("jobs", [None, Admission()])
def test_a_service_whose_servers_are_down_is_listed_with_one_slot(jobs):
    desk = plain(2, jobs=jobs)
    for server in desk.service.pool.servers:
        desk.service.pool.health.record_probe(server, "refused")
    counts = {"servers": 2, "healthy_servers": 0, "job_slots": 1, "models": ["m"], "swapping": None, "names": ()}
    counts["has_unidentified_servers"] = False
    assert next(describe_services(desk.pools.directory)) == [
        {"policy": "models/llm", "accepts_jobs": jobs is not None, "needs_key": False, **counts}
    ]


def test_a_job_returns_to_its_queue_if_other_gateways_keep_the_slots():
    desk = plain()
    desk.queue.jobs.running_elsewhere = 1
    desk.queue.ledger.record_other_gateways({desk.engines[0].name: 1})
    job = send(desk, traffic=JOB)
    desk.run_round(SURPLUS_SECONDS - 0.1)
    assert job.outcome == "waits"
    desk.run_round(0.2)
    assert job.outcome == "yielded"


@pytest.mark.parametrize(("status", "is_retried", "slots"), [(409, True, 1), (500, True, 1), (400, False, 4)])
def test_a_job_that_a_trial_may_have_failed_is_retried_and_ends_the_trial(status, is_retried, slots):
    desk = plain(admission=None)
    for _ in range(3):
        job = send(desk, traffic=JOB)
        desk.run_round(1.0)
        job.end()
    send(desk, traffic=JOB)
    second = send(desk, traffic=JOB)
    second.assignment.on_response(status, "", 1)
    assert second.assignment.was_excess is is_retried
    desk.queue.leave(second.waiter, succeeded=False)
    assert desk.queue.job_slots == slots


@pytest.mark.parametrize(("admission", "jobs"), [(None, 1), (Admission(slots=2), 2)], ids=["alone", "stated slots"])
def test_a_conflict_that_no_trial_has_caused_is_the_jobs_result(admission, jobs):
    desk = plain(admission=admission)
    desk.run_round(1.0)
    *_, last = (send(desk, traffic=JOB).assignment for _ in range(jobs))
    last.on_response(409, "", 1)
    assert not last.was_excess


@pytest.mark.parametrize(("has_no_queue", "at_once"), [(True, "waits"), (False, "sent")], ids=["Cog", "others"])
def test_a_server_without_a_queue_gets_time_to_release_its_slot(has_no_queue, at_once, monkeypatch):
    desk = plain()
    server = desk.engines[0].server
    profile = replace(server.profile, reader=server.profile.reader._replace(refuses_when_busy=has_no_queue))
    monkeypatch.setattr(type(server), "profile", profile)
    first = send(desk)
    desk.clock.advance(1.0)
    first.end()
    second = send(desk)
    assert second.outcome == at_once
    desk.run_round(0.03)
    assert second.outcome == "sent"


def test_a_request_with_a_lease_takes_a_servers_slot_but_none_of_the_limit_and_is_no_demand():
    desk = plain(2, LIMITED, limit=2)
    desk.queue.ledger.own_slots = 1
    outcomes = [send(desk, traffic=LEASED).outcome, send(desk).outcome, send(desk, traffic=LEASED).outcome]
    assert outcomes == ["sent", "sent", "waits"]
    totals = desk.queue.counters.totals()
    assert (desk.queue.ledger.held, desk.queue.waiting_for_servers, totals["arrived"], totals["admitted"]) == (
        1,
        0,
        1,
        1,
    )


@pytest.mark.parametrize("traffic", [INTERACTIVE, JOB], ids=["requests", "jobs"])
def test_a_policys_slots_apply_to_the_embeddings_on_an_llm_engine(traffic):
    desk = Desk(2, admission=Admission(queue="q"), limit=6)
    outcomes = [send(desk, path="/v1/embeddings", traffic=traffic).outcome for _ in range(7)]
    assert outcomes == ["sent"] * 6 + ["waits"]
    assert [engine.stats.in_flight for engine in desk.service.pool.engines] == [3, 3]
