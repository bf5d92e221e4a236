"""A tunnel answers in place of a server under `trimtab serve`. The gateway's own client reads the pages."""

import asyncio
import json
from random import Random

import pytest
from support.serve_flags import fleet_for

from lab.clock import VirtualEventLoop
from trimtab_gateway.jobs.services import Services
from trimtab_gateway.pool.client import Connection, NoAnswer, Response
from trimtab_gateway.pool.health_check import REFUSED
from trimtab_gateway.pool.identify import Recogniser
from trimtab_gateway.request.headers import Request
from trimtab_gateway.runtime.tasks import BackgroundTasks
from trimtab_gateway.services import lookup
from trimtab_gateway.services.directory import Directory
from trimtab_gateway.services.jobs import describe_services
from trimtab_gateway.services.service import Shared
from trimtab_gateway.standalone.listed_services import ListedServers, ListedServices

A, B = "127.0.0.2:8000", "127.0.0.3:8000"
ANY_PATH = "*"
HTML = "<!DOCTYPE html><html><body>This endpoint is offline.</body></html>"
STATUSES = (404, 403, 502, 503, 530, 200)


def program(pages):
    return {ANY_PATH: (404, "")} | {path: (200, text) for path, text in pages.items()}


def llm(*models):
    return program({"/health": "", "/v1/models": json.dumps({"data": [{"id": model} for model in models]})})


def tunnel(status):
    return {ANY_PATH: (status, HTML)}


LLAMA = llm("llama")
GRADIO = program({"/config": '{"api_prefix": "/gradio_api"}'})
FASTAPI = program({"/openapi.json": '{"info": {"title": "app"}, "paths": {}}'})
ONLY_POST = program({})
STOPPED = "stopped"
SILENT = "silent"


class World:
    """`servers` has each address's responses by path, unless it is `STOPPED` or `SILENT`."""

    def __init__(self, clock, servers):
        self.clock = clock
        self.servers = servers
        self.requests = 0
        self.tasks = BackgroundTasks()
        shared = Shared(clock=clock, random=Random(1))
        self.directory = Directory(shared)
        urls = [f"http://{address}" for address in servers]
        listed = ListedServers(urls, Recogniser(shared.model_client, {}).inspect, fleet_for())
        ListedServices(listed, self.directory, self.tasks).start()

    async def connect(self, connection):
        pages = self.servers[connection._upstream.address]
        if pages == SILENT:
            await asyncio.sleep(2)
            raise NoAnswer("no answer within 2 s")
        if pages == STOPPED:
            raise NoAnswer(REFUSED)
        connection.has_connected = True
        return pages

    async def get(self, connection, path):
        pages = await self.connect(connection)
        self.requests += 1
        status, text = pages.get(path, pages[ANY_PATH])
        return Response(status, {}, text.encode())

    async def after(self, seconds):
        """Return the servers of each service that are up after this time."""
        await asyncio.sleep(seconds)
        self.tasks.check()
        return {
            service.policy.removeprefix("serve/"): sorted(
                server.address for server in service.pool.health.serving() if not server.health.probe_error
            )
            for service in self.directory
        }

    def server(self, address):
        return next(filter(None, (service.pool.members.server_at(address) for service in self.directory)))

    def begin_request(self, address):
        """Send an inference request, and return the function that lets it succeed."""
        health = self.server(address).health
        attempt = health.record_sent(None, self.clock.monotonic())
        return lambda: health.record_answer(attempt, self.clock.monotonic())

    def job_services(self):
        services = Services(is_standalone=True)
        services.known_models.add("llama")
        services.update(next(describe_services(self.directory)))
        return services


@pytest.fixture
def play(clock, monkeypatch):
    async def run_inline(function, *arguments):  # virtual time does not wait for threads
        return function(*arguments)

    def run(servers, scene):
        async def main():
            world = World(clock, servers)
            monkeypatch.setattr(Connection, "open", lambda connection: world.connect(connection))  # noqa: PLW0108 - a method
            monkeypatch.setattr(Connection, "request", lambda self, _method, path, *_, **__: world.get(self, path))
            try:
                await scene(world)
            finally:
                await world.tasks.stop()

        with asyncio.Runner(loop_factory=lambda: VirtualEventLoop(clock)) as runner:
            runner.run(main())

    monkeypatch.setattr(VirtualEventLoop, "run_in_executor", lambda _self, _pool, *call: run_inline(*call))
    return run


@pytest.mark.parametrize("status", STATUSES)
@pytest.mark.parametrize("peers", [[], [A]], ids=["alone", "with a peer"])
def test_an_llm_server_keeps_its_service_and_its_jobs_through_an_error_page(play, status, peers):
    async def scene(world):
        await world.after(1)
        world.servers[B] = tunnel(status)
        assert list(await world.after(60)) == ["llama"]
        assert world.job_services().find("serve/llama", "llama") == ["serve/llama"]
        world.servers[B] = LLAMA
        assert await world.after(6) == {"llama": [*peers, B]}

    play(dict.fromkeys([*peers, B], LLAMA), scene)


@pytest.mark.parametrize("status", [404, 200, 502, 530])
def test_a_known_server_is_down_while_its_pages_are_missing(play, status):
    async def scene(world):
        await world.after(1)
        world.servers[A] = tunnel(status)
        assert await world.after(17) == {"llama": []}
        assert not world.job_services().capacity("serve/llama", ["llama"]).healthy_servers

    play({A: LLAMA}, scene)


def test_a_server_whose_list_of_models_fails_stays_up_while_it_passes_the_probe(play):
    async def scene(world):
        await world.after(1)
        world.servers[A] = LLAMA | {"/v1/models": (502, "")}
        assert await world.after(17) == {"llama": [A]}

    play({A: LLAMA}, scene)


@pytest.mark.parametrize("status", STATUSES)
@pytest.mark.parametrize(
    ("pages", "service", "description"),
    [(LLAMA, "llama", "model llama"), (GRADIO, "http", "Gradio"), (ONLY_POST, "http", "HTTP server")],
    ids=["llm", "profile", "plain"],
)
def test_a_server_is_identified_after_an_error_page_at_the_start(play, status, pages, service, description):
    async def scene(world):
        await world.after(50)
        world.servers[B] = pages
        assert await world.after(17) == {service: [A, B]}
        assert description in world.server(B).description

    play({A: pages, B: tunnel(status)}, scene)


def test_an_app_keeps_its_profile_if_its_tunnel_returns_before_it(play):
    async def scene(world):
        await world.after(1)
        world.servers[B] = SILENT
        await world.after(5)
        world.servers[B] = tunnel(404)
        assert await world.after(30) == {"http": [A]}
        assert world.server(B).profile.name == "gradio"
        world.servers[B] = GRADIO
        assert await world.after(6) == {"http": [A, B]}

    play({A: GRADIO, B: GRADIO}, scene)


def test_an_llm_server_returns_after_its_tunnel_has_restarted_without_it(play):
    async def scene(world):
        for pages in (LLAMA, STOPPED, tunnel(404), LLAMA):
            world.servers[B] = pages
            services = await world.after(17)
        assert services == {"llama": [A, B]}

    play({A: LLAMA, B: LLAMA}, scene)


def test_an_earlier_refusal_does_not_make_an_error_page_a_new_program(play):
    async def scene(world):
        for pages in (STOPPED, LLAMA, tunnel(404)):
            world.servers[B] = pages
            services = await world.after(17)
        assert services == {"llama": [A]}

    play({A: LLAMA, B: LLAMA}, scene)


def test_stored_jobs_are_told_to_wait_while_a_listed_server_may_have_their_model(play):
    async def scene(world):
        await world.after(1)
        assert "cancel" not in world.job_services().explain_absence("serve/llama")
        world.servers[A] = llm("qwen")
        await world.after(17)
        assert "cancel" in world.job_services().explain_absence("serve/llama")

    play({A: tunnel(404)}, scene)


@pytest.mark.parametrize(
    ("steps", "service"),
    [
        pytest.param([llm("qwen")], "qwen", id="another model"),
        pytest.param([tunnel(404), llm("qwen")], "qwen", id="another model after an outage"),
        pytest.param([GRADIO], "http", id="profile"),
        pytest.param([FASTAPI], "http", id="openapi"),
        pytest.param([program({"/health": ""})], "http", id="health route"),
        pytest.param([program({"/": HTML})], "http", id="index page"),
        pytest.param([tunnel(200) | {"/health": (200, "ok")}], "http", id="single-page app"),
        pytest.param([STOPPED, ONLY_POST], "http", id="closed port"),
    ],
)
def test_another_program_at_an_address_is_followed(play, steps, service):
    async def scene(world):
        await world.after(1)
        for pages in steps:
            world.servers[B] = pages
            services = await world.after(22)
        assert services == {"llama": [A], service: [B]}

    play({A: LLAMA, B: LLAMA}, scene)


def test_a_server_is_found_again_if_its_ingress_answers_the_health_route(play):
    async def scene(world):
        await world.after(1)
        world.servers[B] = program({"/health": ""})
        await world.after(60)
        world.servers[B] = LLAMA
        assert await world.after(17) == {"llama": [A, B]}

    play({A: LLAMA, B: LLAMA}, scene)


def test_only_a_request_that_was_sent_after_the_pages_went_missing_shows_a_new_program(play):
    async def scene(world):
        await world.after(1)
        finish = world.begin_request(A)
        world.servers[A] = ONLY_POST
        await world.after(20)
        finish()
        assert await world.after(10) == {"llama": []}
        world.begin_request(A)()
        assert await world.after(6) == {"http": [A]}

    play({A: LLAMA}, scene)


@pytest.mark.parametrize(("pages", "is_asked"), [(ONLY_POST, False), (tunnel(200), True)], ids=["plain", "200 page"])
def test_a_blank_server_is_left_alone_once_it_has_served_a_request(play, pages, is_asked):
    async def scene(world):
        await world.after(1)
        world.begin_request(A)()
        world.servers[A] = tunnel(503)  # it is too busy for one inspection
        await world.after(16)
        world.servers[A] = pages
        await world.after(6)
        world.requests = 0
        await world.after(60)
        assert bool(world.requests) is is_asked

    play({A: pages}, scene)


def test_a_missing_list_of_models_is_read_again_together_with_the_profile(play):
    async def scene(world):
        await world.after(1)
        service = world.directory.only()
        world.servers[A] = tunnel(404)
        service.discovery.refresh()
        await world.after(2)
        world.servers[A] = llm("llama", "new") | {"/metrics": (200, "lmdeploy:num_requests_running 0")}
        await world.after(30)
        service.discovery.refresh()
        await world.after(2)
        assert "new" in service.pool.models.names()
        assert world.server(A).profile.name == "lmdeploy"
        world.servers[A] = llm("llama", "newer")
        service.discovery.refresh()
        await world.after(2)
        assert "newer" in service.pool.models.names()

    play({A: LLAMA}, scene)


def infinity(model):
    document = {"info": {"title": "Infinity"}, "paths": {"/models": {}}}
    return program({"/openapi.json": json.dumps(document), "/models": json.dumps({"data": [{"id": model}]})})


@pytest.mark.parametrize(
    ("servers", "services"),
    [
        pytest.param([infinity("bge"), infinity("e5")], {"bge": [A], "e5": [B]}, id="different lists"),
        pytest.param([infinity("bge"), infinity("bge")], {"http": [A, B]}, id="equal lists"),
        pytest.param([LLAMA, tunnel(401)], {"llama": [A], "llm": [B]}, id="one needs a key"),
        pytest.param([tunnel(401), tunnel(401)], {"http": [A, B]}, id="both need a key"),
    ],
)
def test_servers_that_may_have_different_models_share_no_service(play, servers, services):
    async def scene(world):
        assert await world.after(5) == services

    play(dict(zip((A, B), servers, strict=True)), scene)


LLAMA_CPP = program({"/health": "", "/v1/models": json.dumps({"data": [{"id": "llama", "owned_by": "llamacpp"}]})})


def look_up_unlisted_model(world):
    request = Request({":method": "POST", ":path": "/v1/completions"}, has_body=True)
    request.model = "qwen"
    return lookup.without_guess(world.directory, request)


@pytest.mark.parametrize("before", [STOPPED, *map(tunnel, (401, 404, 503))], ids=["stopped", "401", "404", "503"])
def test_no_server_is_guessed_for_a_model_until_all_are_identified(play, before):
    async def scene(world):
        await world.after(5)
        answer = look_up_unlisted_model(world)
        assert answer.status == 503
        assert B in answer.document["error"]["message"]
        world.servers[B] = LLAMA_CPP
        await world.after(20)
        assert look_up_unlisted_model(world) is None

    play({A: LLAMA_CPP, B: before}, scene)


def test_a_plain_server_without_pages_does_not_turn_a_404_into_a_503(play):
    async def scene(world):
        await world.after(5)
        assert look_up_unlisted_model(world) is None

    play({A: LLAMA, B: ONLY_POST}, scene)


@pytest.mark.parametrize("pages", [LLAMA, FASTAPI], ids=["an LLM", "a plain server"])
def test_a_server_that_is_back_after_a_long_outage_has_no_problem_without_any_request(play, pages):
    async def scene(world):
        await world.after(1)
        service = next(each for each in world.directory if each.pool.members.server_at(B))
        world.servers[B] = STOPPED
        service.discovery.refresh()
        await world.after(135)
        assert service.describe()[1] == [f"http://{B} is down ({REFUSED})"]
        world.servers[B] = pages
        await world.after(5)
        assert service.describe()[1] == []

    play({A: llm("other"), B: pages}, scene)
