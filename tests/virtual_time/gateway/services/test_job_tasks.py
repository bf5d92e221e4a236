"""A job holds a slot until its task ends, and goes to its client's server."""

import pytest

from trimtab.contract import Admission
from trimtab_gateway.follow_ups.names import id_keys
from trimtab_gateway.pool.identify import Inspection
from trimtab_gateway.pool.model_lists import ModelLists
from trimtab_gateway.services.jobs import describe_services


@pytest.fixture
def envoy(play):
    played = play()
    played.pools.shared.jobs = object()
    return played


def run_job(envoy, line="POST /v1/videos", **headers):
    exchange = envoy.start(line, {}, x_trimtab_job="run", **headers)
    envoy.admit()
    return exchange


def report(envoy, engine, step):
    return envoy.call("GET /unlisted/0", x_trimtab_job=f"{step} {id_keys(['0'])[0]} {engine.name}")


def wait(envoy, service, seconds):
    envoy.clock.advance(seconds)
    service.pool.upkeep.refresh(envoy.clock.monotonic())
    envoy.admit()


@pytest.mark.parametrize(("admission", "slots"), [(None, 1), (Admission(slots=3), 3)])
def test_a_job_holds_its_slot_until_its_task_has_ended(envoy, admission, slots):
    service = envoy.add("openai", [1], admission=admission)
    service.hold_queue.meter.is_enabled = True
    wait(envoy, service, 1.0)
    for number in range(slots):
        run_job(envoy).respond({"id": str(number)}).end()
    waiting = run_job(envoy)
    queue = service.hold_queue
    assert (waiting.server, queue.job_slots, list(queue.ledger.task_slots.values())) == (None, slots, [slots])
    assert queue.meter.take_report(envoy.clock.monotonic())[0].open_jobs == slots + 1
    report(envoy, service.pool.engines[0], "end")
    envoy.call("GET /v1/videos/0")  # the client's own poll does not reopen the task
    envoy.admit()
    assert waiting.server == 1


def test_the_slot_of_a_job_that_stops_polling_expires(envoy):
    service = envoy.add("openai", [1])
    run_job(envoy).respond({"id": "0"}).end()
    waiting = run_job(envoy)
    for _ in range(3):
        assert report(envoy, service.pool.engines[0], "poll").server == 1
        wait(envoy, service, 12.0)
    assert waiting.server is None
    wait(envoy, service, 4.0)
    assert waiting.server == 1


def test_a_task_keeps_other_kinds_of_job_from_its_slot(envoy):
    envoy.add("openai", [1], admission=Admission(slots=1))
    run_job(envoy).respond({"id": "0"}).end()
    assert run_job(envoy, "POST /v1/images/generations").server is None


@pytest.mark.parametrize("is_listed", [False, True], ids=["a pod", "a listed URL"])
def test_no_job_starts_before_a_server_has_been_looked_at(envoy, monkeypatch, is_listed):
    (server,) = envoy.add("http", [1]).pool.servers
    assert next(describe_services(envoy.directory))[0]["job_slots"] > 0
    if is_listed:
        server.inspection = Inspection(None, None, None, has_replied=True)  # it was down or loading
    else:
        monkeypatch.setattr(ModelLists, "awaits_first_look", True)
    assert next(describe_services(envoy.directory))[0]["job_slots"] == 0


def test_a_poll_reaches_the_engine_that_it_names(envoy):
    engines = envoy.add("comfyui").pool.engines
    assert [report(envoy, engine, "poll").server for engine in engines] == [1, 2, 3]


def test_a_job_that_waits_for_a_dead_server_returns_to_its_queue(envoy):
    service = envoy.add("comfyui")
    first = run_job(envoy, "POST /prompt").respond({"prompt_id": "0"}).end()
    waiting = run_job(envoy, "POST /prompt")
    for _ in range(3):
        service.pool.health.record_probe(service.pool.engines[first.server - 1].server, "connection refused")
    wait(envoy, service, 6.0)
    assert waiting.error == "yielded"
    assert run_job(envoy, "POST /prompt").server not in (None, first.server)


def test_two_jobs_of_a_new_session_do_not_share_one_slot(envoy):
    envoy.add("comfyui")
    jobs = [envoy.start("POST /prompt", {}, x_trimtab_job="run", x_session_id="new") for _ in range(2)]
    envoy.admit()
    assert sum(bool(job.server) for job in jobs) == 1


def test_a_server_that_hangs_on_a_submission_is_stalled(envoy):
    service = envoy.add("openai", [1, 2])
    hung = envoy.start("POST /v1/videos", {})
    for number in range(5):
        envoy.start("POST /v1/videos", {}).respond({"id": str(number)}).end()
        wait(envoy, service, 8.0)
    assert service.pool.servers[hung.server - 1].health.state == "stalled"
