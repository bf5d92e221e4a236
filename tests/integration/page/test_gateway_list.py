"""The gateway's list of 30 services and their own views, in a Chromium that follows links and refreshes."""

from dataclasses import asdict, replace
from types import SimpleNamespace

import pytest
from support.gateway_dashboard import running_dashboard
from support.gateway_pools import endpoint

from trimtab.balancer.shared_state import SharedState
from trimtab.contract import Admission, GatewaySettings
from trimtab.queue import Counters, Inspection
from trimtab_common.queue_summary import QueueMeter
from trimtab_gateway.dashboard.jobs import JobFigures
from trimtab_gateway.dashboard.viewer import Viewer
from trimtab_gateway.pool.health import HealthState

ROWS = "[...document.querySelectorAll('#services tbody tr')].map((row) => [...row.cells].map((c) => c.textContent))"
TEXT = "main.innerText.replace(/\\s+/g, ' ')"
SENT_TO_LABEL = "getComputedStyle(document.querySelector('[data-head=\"sent to\"]'), '::before').content"
COMMAND = "trimtab queue --failed --state-dir /var/lib/trimtab"


@pytest.fixture
def jobs(clock):
    """The gateway's figures of its jobs, which the test records."""
    return JobFigures(clock)


@pytest.fixture
def gateway(clock, jobs, monkeypatch):
    """A gateway whose rankings are injected by the test. Its fault for an unread Redis is suppressed."""
    read_status = SharedState.status
    monkeypatch.setattr(SharedState, "status", lambda state: replace(read_status(state), fault=""))
    monkeypatch.setattr("trimtab_gateway.dashboard.data.JobFigures", lambda _: jobs)
    with running_dashboard(clock) as dashboard:
        yield dashboard


@pytest.fixture(autouse=True)
def services(gateway):
    return {number: gateway.add(f"s{number}", [number]) for number in range(1, 31)}


@pytest.fixture
def page(gateway, browser):
    def refresh():
        browser.evaluate("window.isFresh = false; refresh().then(() => { isFresh = true; })")
        gateway.while_running(browser.wait_for, "isFresh")

    def load(fragment="", width=1280):
        gateway.while_running(browser.open, f"{gateway.url}/trimtab/{fragment}", width)

    return SimpleNamespace(
        open=load, refresh=refresh, evaluate=browser.evaluate, wait_for=browser.wait_for, type=browser.type
    )


def stop(service):
    for server in list(service.pool.members.by_endpoint.values()):
        service.pool.health.record_probe(server, "Connection refused")


def record_jobs(jobs, numbers):
    """Give `s1` 24 jobs that have succeeded, 16 that wait, and 26 failures, of which these are listed."""
    seen = Inspection(0.0, 10, 16, 0, 0, 0, 0, 0.0, Counters())
    queue = asdict(QueueMeter().summarize("models/s1", "http_jobs", seen, {"succeeded": 24, "failed": 26}))
    failure = {"service": "models/s1", "tenant": None, "finished_at": 1e9, "attempts": 3, "error": "CUDA error"}
    failures = [{"id": f"job_{number:032x}", **failure} for number in numbers]
    jobs.record({"queues": [queue], "failures": failures, "failures_command": COMMAND})


@pytest.mark.parametrize("width", [360, 1280])
def test_the_list_names_the_broken_services_first(gateway, services, page, width):
    stop(services[27])
    gateway.end_request(services[12], "/predict", status=500)
    gateway.end_request(services[13], "/predict", status=400)
    slow = gateway.add("slow", [31], admission=Admission(response_seconds=2.0))
    gateway.end_request(slow, "/predict", wait_seconds=5.0)
    gateway.pass_time(1)
    page.open(width=width)
    rows = page.evaluate(ROWS)
    assert [row[:2] for row in rows[:5]] == [
        ["models/s12", "requests fail"],
        ["models/s27", f"{endpoint(27)} is down"],
        ["models/slow", "SLO violated: p95 latency"],
        ["models/s1", "none"],
        ["models/s2", "none"],
    ]
    assert len(rows) == 31
    page.evaluate("document.getElementById('service-filter').focus()")
    page.type("violated")
    assert [row[0] for row in page.evaluate(ROWS)] == ["models/slow"]


def test_a_stalled_server_is_not_up(gateway, page):
    health = gateway.add("three", [31, 32, 33]).pool.members.by_endpoint[endpoint(32)].health
    health.state = HealthState.STALLED
    page.open()
    assert page.evaluate(ROWS)[0][:3] == ["models/three", f"{endpoint(32)} is stalled", "2 of 3"]
    assert "servers up 32 of 33" in page.evaluate(TEXT)


def test_a_service_has_its_own_link_and_stays_in_view_while_others_fail(services, page):
    top_of_servers = "document.getElementById('servers-models/s20').getBoundingClientRect().top"
    page.open()
    page.evaluate("document.getElementById('to-models/s20').click()")
    assert page.wait_for("document.querySelector('h1')?.textContent") == "models/s20"
    assert page.evaluate("location.hash") == "#/models/s20"
    top = page.evaluate(f"scrollTo(0, 100); {top_of_servers}")
    stop(services[3])
    page.refresh()
    assert page.evaluate(top_of_servers) == top
    page.evaluate("history.back()")
    assert page.wait_for(ROWS)[0][0] == "models/s3"


@pytest.mark.parametrize("name", ["models/nope", "100%"])
def test_an_unknown_service_is_reported(page, name):
    page.open(f"#/{name}")
    assert f"All services This gateway has no service {name}." in page.evaluate(TEXT)


def test_a_selected_job_id_outlasts_a_new_failure(jobs, page):
    record_jobs(jobs, range(10, 0, -1))
    page.open()
    page.evaluate("getSelection().selectAllChildren(document.querySelectorAll('#job-failures tr')[3].cells[0])")
    record_jobs(jobs, range(11, 1, -1))
    page.refresh()
    assert f"job_{11:032x}" in page.evaluate(TEXT)
    assert page.evaluate("String(getSelection())").split()[0] == f"job_{8:032x}"


def test_requests_jobs_and_attempts_have_their_own_figures(gateway, services, jobs, page):
    record_jobs(jobs, range(10))
    for status in (200, 500, 500):
        gateway.attempt_job(services[1], status)
    page.open("#/models/s1", width=360)
    text = page.evaluate(TEXT)
    assert "requests 0 in the last" in text
    assert "refused 0 failed 0 jobs queued 16 jobs running 0 jobs succeeded 24 jobs failed 26 job attempts 3" in text
    assert "failed attempts 2" in text
    assert f"10 of 26 failed jobs, the latest first. For the rest, use {COMMAND}" in text
    page.open("#/models/s2")
    assert "job" not in page.evaluate(TEXT).lower()


def test_a_service_whose_clients_all_leave_is_listed_first(gateway, services, page):
    gateway.end_request(services[2], "/predict")
    gateway.end_request(services[2], "/predict", status=500)
    for _ in range(3):
        gateway.end_request(services[22], "/predict", status=0)
    page.open()
    assert page.evaluate(ROWS)[0][:5] == ["models/s22", "clients leave unanswered", "1 of 1", "3", "3"]
    page.open("#/s22", width=360)
    text = page.evaluate(TEXT)
    assert "failed 3 client left unanswered: 3" in text
    assert "passes its health check but its recent requests have all failed" in text
    assert page.evaluate(SENT_TO_LABEL) == '"sent to "'


@pytest.mark.parametrize("word", ["s27", "127.0.0.27:"], ids=["by name", "by a healthy server's address"])
def test_the_list_can_be_filtered(page, word):
    page.open()
    page.evaluate("document.getElementById('service-filter').focus()")
    page.type(word)
    assert [row[0] for row in page.evaluate(ROWS)] == ["models/s27"]


def test_a_pause_is_explained_beside_the_queued_jobs_and_a_batch_is_listed_under_its_service(jobs, page):
    seen = Inspection(0.0, 0, 16, 0, 0, 0, 0, 0.0, Counters(), paused="new weights")
    queue = asdict(QueueMeter().summarize("models/s1", "http_jobs", seen, {"succeeded": 0, "failed": 0}))
    batch = {"id": "batch_1", "tenant": "red", "model": "m", "status": "in_progress", "services": ["models/s1"]}
    jobs.record({"queues": [queue], "batches": [batch | {"total": 40, "completed": 7, "failed": 3, "expires_at": 1e9}]})
    page.open("#/models/s1")
    assert "Jobs are paused: new weights jobs queued 16" in page.evaluate(TEXT)
    assert "batch_1 red, m in_progress 25 % 40 7 3" in page.evaluate(TEXT)
    page.open("#/models/s2")
    assert "batch_1" not in page.evaluate(TEXT)


def test_an_outage_of_the_jobs_redis_has_one_note(jobs, page):
    jobs.record({"problem": "Connection refused"})
    page.open()
    assert page.evaluate(TEXT).count("Connection refused") == 1


def test_a_tenants_page_has_its_own_requests_retries_and_combined_calls(gateway, page, monkeypatch):
    service = gateway.add("embed", [31], llm=True, settings=GatewaySettings(llm=True, combine=True))
    for tenant in ("red", "blue", "blue"):
        gateway.end_request(service, "/predict", tenant=tenant)
    counts = service.outcomes.period["red"]
    counts.combined = 18
    counts.combined_calls = 2
    counts.retried[endpoint(31)] = 4
    monkeypatch.setattr(Viewer, "from_headers", lambda *_, **__: Viewer("red"))
    page.open("#/embed")
    text = page.evaluate(TEXT)
    assert "Only the requests and jobs of red are counted" in text
    assert "requests 1 in the last" in text
    assert "retried 4 combined 18 in 2 combined calls" in text
    assert "blue" not in text
