"""The soak test's plan is reproducible, and its checks notice a broken promise."""

import json
from dataclasses import replace
from types import SimpleNamespace

import pytest

from lab.soak import checks, page_counts, resources
from lab.soak.faults import KINDS
from lab.soak.idle_slots import IdleSlots
from lab.soak.plan import Fault, draw_plan
from lab.soak.server import Receipt
from lab.soak.traffic import Call

IMAGES = draw_plan(1, 60, []).services[0]
ANSWER = json.dumps({"token": "token-1", "served": "images/red"})
JOB = Call(
    "job",
    "images",
    "red",
    "token-1",
    started_at=105,
    ended_at=106,
    location="/j",
    status=200,
    response=ANSWER,
    receipt=Receipt(["a"], is_done=True),
)


def episode(kind):
    return checks.Episode(Fault(kind, 100, 20, IMAGES, "red"), 100, 120, servers=["a"])


def test_a_shorter_run_has_the_first_faults_of_the_same_seed():
    short = draw_plan(7, 100, list(KINDS)).faults
    assert short
    assert short == draw_plan(7, 300, list(KINDS)).faults[: len(short)]


@pytest.mark.parametrize(
    ("check", "change"),
    [
        pytest.param(checks.misdelivered, {"token": "token-10"}, id="another call's response"),
        pytest.param(checks.misdelivered, {"tenant": "blue"}, id="another tenant's response"),
        pytest.param(checks.misdelivered, {"service": "chat"}, id="another service's response"),
        pytest.param(checks.misdelivered, {"is_leaked": True}, id="readable by another tenant"),
        pytest.param(checks.lost_jobs, {"status": 404}, id="erased"),
        pytest.param(checks.lost_jobs, {"status": 500}, id="failed by an outage"),
        pytest.param(checks.lost_jobs, {"is_padded": True}, id="truncated"),
        pytest.param(checks.lost_jobs, {"receipt": Receipt(["a"])}, id="its task never ended"),
        pytest.param(checks.failed_or_late, {"ended_at": 140}, id="late"),
        pytest.param(checks.failed_or_late, {"kind": "stream"}, id="cut stream"),
    ],
)
def test_a_wrong_outcome_is_a_violation(check, change):
    assert not check([JOB])
    assert check([replace(JOB, **change)])


@pytest.mark.parametrize(
    ("kind", "change"),
    [
        pytest.param("service-fails", {"service": "chat"}, id="another service"),
        pytest.param("server-fails", {"receipt": Receipt(["b"])}, id="another server"),
        pytest.param("server-hangs", {"receipt": Receipt()}, id="no server"),
        pytest.param("poison-jobs", {"tenant": "blue"}, id="another tenant"),
        pytest.param("redis-hangs", {"kind": "request"}, id="not stored"),
        pytest.param("gateway-killed", {"started_at": 140, "ended_at": 141}, id="after the recovery"),
        pytest.param("gateway-killed", {"started_at": 10, "ended_at": None}, id="late before the fault"),
    ],
)
def test_a_fault_excuses_only_the_calls_in_its_scope(kind, change):
    bystander = replace(JOB, **change)
    assert checks.bystanders([JOB, bystander], [episode(kind)]) == [bystander]


@pytest.mark.parametrize(("failed", "is_violation"), [(5, False), (25, True)])
def test_a_faulty_server_may_fail_only_its_share_of_the_requests(failed, is_violation):
    calls = [replace(JOB, kind="request", status=500 if number < failed else 200) for number in range(40)]
    assert bool(checks.overused_servers(calls, [episode("server-fails")])) == is_violation


def test_only_a_healthy_server_with_a_free_slot_idles_beside_a_waiting_job():
    servers = [SimpleNamespace(address=name, is_full=name == "full", full_at=0) for name in ("a", "full", "idle")]
    check = IdleSlots([episode("server-fails")])
    for now in (107, 117):
        check.sample(servers, [replace(JOB, ended_at=None, receipt=Receipt())], now)
    assert list(check.violations) == ["idle"]


def test_open_work_and_missing_metrics_are_leftovers():
    queued = 'trimtab_gateway_jobs{status="queued"} 1.0'
    samples = {"a": [queued, 'trimtab_gateway_jobs{status="succeeded"} 9.0']}
    assert checks.leftover_counts(samples, ["a", "b"]) == ["no metrics at b", queued]


def test_steady_growth_is_a_leak_and_a_warm_up_is_not():
    assert resources.growing([{"redis keys": 10 * step} for step in range(30)])
    assert not resources.growing([{"redis keys": 10 * min(step, 10)} for step in range(30)])
    assert resources.growing([])


@pytest.mark.parametrize(
    ("kinds", "runs", "response", "is_lost"),
    [
        pytest.param(["service-fails", "node-lost"], 5, ANSWER, False, id="two faults of its servers"),
        pytest.param(["service-fails", "redis-hangs"], 5, ANSWER, True, id="one fault of its servers"),
        pytest.param(["service-fails", "node-lost"], 4, ANSWER, True, id="a run is left"),
        pytest.param(["service-fails", "node-lost"], 5, "", True, id="it never ended"),
    ],
)
def test_a_job_may_fail_only_after_all_its_runs_and_two_faults_of_its_servers(kinds, runs, response, is_lost):
    job = replace(JOB, status=500, response=response, receipt=Receipt(["a"] * runs))
    assert bool(checks.lost_jobs([job], [*map(episode, kinds)])) == is_lost


@pytest.mark.parametrize(
    ("requests", "failed", "is_wrong"), [(2, 1, False), (4, 3, False), (1, 1, True), (5, 1, True), (2, 0, True)]
)
def test_the_dashboard_may_differ_only_by_impatient_requests_and_those_during_a_restart(requests, failed, is_wrong):
    rows = [(5.0, 200, True), (15.0, 0, True), (25.0, 200, True), (25.0, 500, True), (25.0, 0, False)]
    exchanges = [page_counts.Exchange("url", "chat", "red", *row) for row in rows]
    totals = {"requests": requests, "failed": failed, "refused": 0}
    assert bool(page_counts.compare(totals, exchanges, restart=(10.0, 20.0))) == is_wrong
