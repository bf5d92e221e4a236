"""The gateway's page in Chromium, when a service hangs, a server restarts, or jobs follow a pause."""

from dataclasses import asdict
from unittest.mock import AsyncMock

import pytest
from support.gateway_dashboard import running_dashboard
from support.gateway_pools import answer, endpoint

from trimtab.queue import Counters, Inspection
from trimtab.queue.counters import Running
from trimtab_common.queue_summary import QueueMeter
from trimtab_gateway.dashboard.jobs import JobFigures
from trimtab_gateway.pool.health_check import REFUSED
from trimtab_gateway.pool.model_client import ModelClient, ModelListError, NoModelList
from trimtab_gateway.request.headers import Request
from trimtab_gateway.request.traffic import JOB

ROWS = "[...document.querySelectorAll('#{} tbody tr')].map((row) => [...row.cells].map((cell) => cell.textContent))"
TEXT = "main.innerText.replace(/\\s+/g, ' ')"


@pytest.fixture
def jobs(clock):
    return JobFigures(clock)


@pytest.fixture
def gateway(clock, jobs, monkeypatch):
    monkeypatch.setattr("trimtab_gateway.dashboard.data.JobFigures", lambda _: jobs)
    with running_dashboard(clock) as dashboard:
        yield dashboard


@pytest.fixture
def service(gateway):
    """A service that has answered a request in 8 s, and follows an idle one in the alphabet."""
    gateway.add("idle", [2])
    service = gateway.add("video", [1])
    first = send(gateway, service)
    gateway.pass_time(8)
    answer(first)
    return service


@pytest.fixture
def read(gateway, browser):
    def read(fragment="", script=TEXT):
        gateway.while_running(browser.open, f"{gateway.url}/trimtab/{fragment}", 1280)
        return browser.evaluate(script)

    return read


def send(gateway, service, traffic=None):
    request = Request({":method": "POST", ":path": "/predict"}, has_body=True)
    request.traffic = traffic or request.traffic
    return gateway.count_when_finished(service.scheduler.assign(request, {}))


def record_queue(jobs, readings):
    meter = QueueMeter()
    *_, last = [meter.summarize("models/video", "http_jobs", seen) for seen in readings]
    jobs.record({"queues": [asdict(last)]})


def queue_at(at, waiting, ages, completions, job_seconds):
    counters = Counters(
        starts=completions + len(ages), completions=completions, service_seconds=completions * job_seconds, since=1.0
    )
    running = tuple(Running("job", "host", 1, 1, seconds) for seconds in ages)
    return Inspection(at, 10, waiting, 0, len(ages), len(ages), 0, 0.0, counters, running)


def test_a_service_whose_clients_still_wait_is_listed_first_with_a_next_step(gateway, service, read):
    for _ in range(9):
        send(gateway, service)
        gateway.pass_time(10)
    name, problems, *_ = read(script=ROWS.format("services"))[0]
    assert name == "models/video"
    assert problems.startswith("hangs: 9 in flight, none answered for 90 s")
    text = read("#/video")
    assert text.count("seems to hang") == 1
    assert "read the servers' logs, and restart those that are stuck" in text
    assert "healthy" not in text


def test_hung_jobs_are_a_problem_and_have_no_time_left(gateway, service, jobs, read):
    send(gateway, service, JOB)
    gateway.pass_time(80)
    record_queue(jobs, [queue_at(at, 4, [at], 6, 8.0) for at in (20, 80)])
    assert "1 in flight, none answered for 80 s" in read("#/video")
    assert read(script=ROWS.format("job-queues"))[0][1:5] == ["4", "1", "unknown", "unknown"]


def test_a_hang_is_one_problem_that_outlasts_its_clients_until_a_request_succeeds(gateway, service, read):
    for _ in range(3):
        request = send(gateway, service)
        gateway.pass_time(10)
        request.abandon()
        request.finish()
    assert "before their client left" not in read("#/video")
    gateway.pass_time(120)
    assert "hangs: 3 given up, none answered for 2 min" in read()
    answer(send(gateway, service))
    assert "hang" not in read()


@pytest.mark.usefixtures("service")
def test_the_job_rate_leaves_out_the_idle_minute_before(jobs, read):
    idle = [queue_at(at, 0, [], 0, 1.0) for at in range(0, 60, 2)]
    record_queue(jobs, [*idle, queue_at(60, 29, [0.0], 0, 1.0), queue_at(70, 19, [0.0], 10, 1.0)])
    assert read(script=ROWS.format("job-queues"))[0][3:5] == ["1/s", "20 s"]


def test_a_restarted_server_keeps_its_latency_with_its_share(gateway, service, read):
    gateway.pass_time(5)
    gateway.restart(service, 1)
    (row,) = read("#/video", ROWS.format("servers-models\\\\/video"))
    assert (row[0], row[2], row[-2]) == (endpoint(1), "100 %", "8.00 s")


def test_a_server_that_is_back_shows_no_error_from_its_outage(gateway, service, read, monkeypatch):
    fetch = AsyncMock(side_effect=ModelListError(REFUSED))
    monkeypatch.setattr(ModelClient, "fetch", fetch)
    monkeypatch.setattr(ModelClient, "recognise", AsyncMock(return_value=None))
    (server,) = service.pool.servers
    service.pool.models.set_endpoints([], None)
    service.pool.update()
    service.pool.health.record_probe(server, REFUSED)
    discovery = gateway.loop.create_task(service.discovery.run())
    gateway.pass_time(135)
    assert REFUSED in read("#/video")
    fetch.side_effect = NoModelList()
    service.pool.health.record_probe(server, "")
    gateway.pass_time(2)
    assert REFUSED not in read("#/video")
    discovery.cancel()
    gateway.pass_time(0)
