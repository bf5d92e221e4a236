"""A service that answers nothing is reported, for requests and for jobs, until one succeeds."""

import logging

import pytest
from support.gateway_pools import endpoint

from lab.models.servers.calls import Call
from lab.models.servers.plain import ServerSpec, State
from lab.simulations.gateway.clients import ClientSpec
from lab.simulations.gateway.scripted import Fleet, Jobs
from lab.simulations.gateway.scripted import play as play_fleet
from trimtab_gateway.engines.reading import EngineReading
from trimtab_gateway.pool.health import HealthState
from trimtab_gateway.request.headers import Request
from trimtab_gateway.request.traffic import JOB
from trimtab_gateway.services.outcomes import Facts

LONE = Fleet(ServerSpec(), [1.0])
PREDICT = "POST /predict"


def calls_at(*times, seconds=1.0, **fields):
    return [Call(at, seconds, number=number, **fields) for number, at in enumerate(times)]


def observe(times, calls=(), flags=(), *, hangs=(), fleet=LONE, **options):
    """Return the run, and the summary of its hang at each time. `hangs` has the first server's start and end of one."""
    reports = []
    steps = [(at, lambda run: reports.append(run.service.describe_hang())) for at in times]
    for at, state in zip(hangs, (State.HANGING, State.HEALTHY), strict=False):
        steps.append((at, lambda run, state=state: run.servers[0].set_state(state)))
    run = play_fleet(fleet, calls, flags, steps=steps, **options)
    return run, [report and report.summary for report in reports]


def test_a_hang_is_logged_once_while_its_clients_wait_and_ends_no_request(caplog):
    caplog.set_level(logging.INFO, "gateway")
    run, summaries = observe([65, 85, 195, 215], calls_at(*range(0, 230, 10)), hangs=(5, 200))
    assert summaries == [None, "8 in flight, none answered for 75 s", "19 in flight, none answered for 3 min", None]
    assert run.count(200) == 23
    start, end = (record for record in caplog.records if "hang" in record.message)
    assert start.levelno == logging.WARNING
    assert "restart those that are stuck" in start.message
    assert end.message.endswith("the hang is over: a request has succeeded")


def test_a_lone_hung_server_beside_waiting_jobs_is_a_hang():
    _, summaries = observe([100, 190, 220], hangs=(50, 200), jobs=Jobs(lambda: Call(seconds=8.0), 225))
    assert [bool(each) for each in summaries] == [False, True, False]


@pytest.mark.parametrize(
    ("flags", "patience_seconds"),
    [((), 5.0), (("--slots=1",), 5.0), (("--timeout=5s",), None)],
    ids=["clients leave", "clients leave the gateway's queue", "the gateway's timeout"],
)
def test_a_hang_outlasts_its_clients_until_a_request_succeeds(flags, patience_seconds, caplog):
    caplog.set_level(logging.INFO, "gateway")
    clients = ClientSpec(patience_seconds=patience_seconds)
    _, summaries = observe([100, 125], calls_at(0, 10, 10, 10, 120, 130), flags, hangs=(5, 110), clients=clients)
    assert summaries == ["3 given up, none answered for 90 s", None]
    assert "in time again" not in caplog.text


@pytest.mark.parametrize(
    "calls",
    [
        pytest.param(calls_at(0, 1, seconds=200.0), id="a model that takes minutes"),
        pytest.param(calls_at(0, 100, 101), id="an idle period"),
    ],
)
def test_a_healthy_service_never_hangs(calls, caplog):
    observe([], calls)
    assert "hang" not in caplog.text


def is_hung_after(seconds, envoy, service):
    envoy.clock.advance(seconds)
    service.pool.upkeep.refresh(envoy.clock.monotonic())
    return service.describe_hang() is not None


def test_a_request_may_wait_longer_behind_a_stream_whose_progress_is_unknown(envoy):
    service = envoy.add(servers=[1])
    envoy.call(PREDICT, {}, {}, seconds=1.0)
    envoy.start(PREDICT, {}).respond(chunks=[b"data"], headers={"content-type": "text/event-stream"})
    assert not is_hung_after(5000, envoy, service)
    envoy.start(PREDICT, {})
    assert not is_hung_after(590, envoy, service)
    assert is_hung_after(20, envoy, service)


def test_a_stalled_server_is_a_hang_of_the_service_only_once_it_is_alone(envoy):
    service = envoy.add(servers=[1, 2])
    envoy.call(PREDICT, {}, {}, seconds=1.0)
    stuck = envoy.start(PREDICT, {})
    envoy.clock.advance(40)
    envoy.call(PREDICT, {}, {}, seconds=1.0)
    assert not is_hung_after(1, envoy, service)
    assert service.pool.members.by_endpoint[endpoint(stuck.server)].health.state is HealthState.STALLED
    assert not is_hung_after(100, envoy, service)
    envoy.set_servers(service, "http", [stuck.server])
    assert is_hung_after(1, envoy, service)
    stuck.end()
    assert service.outcomes.hang.given_up == 0


def start_generation(service, **fields):
    request = Request({":method": "POST", ":path": "/v1/chat/completions"}, has_body=True, **fields)
    assignment = service.scheduler.assign(request, {})
    assignment.on_response(200, assignment.address, 1)
    return assignment


def generate(envoy, service, seconds):
    """Run a stream whose first token comes after a second."""
    assignment = start_generation(service)
    envoy.clock.advance(1)
    assignment.on_first_token()
    envoy.clock.advance(seconds)
    assignment.finish()


@pytest.mark.parametrize(
    ("tokens_per_reading", "running", "is_hung"),
    [(0, 1, True), (50, 1, False), (0, 0, False)],
    ids=["the tokens stop", "the tokens go on", "only a slow client remains"],
)
def test_a_stream_hangs_if_its_engine_has_work_and_counts_no_tokens(envoy, tokens_per_reading, running, is_hung):
    service = envoy.add("vllm", [1], llm=True)
    generate(envoy, service, 100)
    state = start_generation(service).engine.state
    for count in range(20):
        tokens = count * tokens_per_reading
        state.record_reading(EngineReading(running, 0, itl_count=tokens, itl_seconds=tokens), envoy.clock.monotonic())
        is_hung_after(5, envoy, service)
    assert is_hung_after(0, envoy, service) == is_hung


@pytest.mark.parametrize(
    ("itl_count", "has_waiting_request", "is_hung"),
    [(None, False, False), (None, True, False), (0, True, True)],
    ids=["no token counts", "a request behind a stream that may go on", "a request behind one that has stopped"],
)
def test_only_token_counts_show_that_a_stream_has_stopped(envoy, itl_count, has_waiting_request, is_hung):
    service = envoy.add("vllm", [1], llm=True)
    generate(envoy, service, 1)
    state = start_generation(service).engine.state
    if has_waiting_request:
        service.scheduler.assign(Request({":method": "POST", ":path": "/v1/chat/completions"}, has_body=True), {})
    running = 0 if has_waiting_request else 1
    state.record_reading(EngineReading(running, 0, itl_count=itl_count), envoy.clock.monotonic())
    assert is_hung_after(100, envoy, service) == is_hung


def test_a_stream_without_a_first_token_hangs_until_that_comes_and_it_ends(envoy):
    service = envoy.add("vllm", [1], llm=True)
    generate(envoy, service, 1)
    stream = start_generation(service, is_streaming=True, awaits_first_token=True)
    assert is_hung_after(610, envoy, service)
    stream.on_first_token()
    stream.finish()
    assert not is_hung_after(0, envoy, service)


@pytest.mark.parametrize(
    ("line", "traffic", "is_hung"),
    [(PREDICT, None, True), (PREDICT, JOB, False), ("GET /health", None, False)],
    ids=["clients", "cancelled jobs", "no inference"],
)
def test_only_inference_that_a_client_has_given_up_counts(envoy, line, traffic, is_hung):
    service = envoy.add(servers=[1])
    method, path = line.split()
    for _ in range(3):
        request = Request({":method": method, ":path": path}, has_body=method == "POST")
        request.traffic = traffic or request.traffic
        now = envoy.clock.monotonic()
        facts = Facts(arrived_at=now, routed_at=now, assignment=service.scheduler.assign(request, {}))
        service.outcomes.record(request, facts, now + 10)
    assert (service.describe_hang() is not None) == is_hung
