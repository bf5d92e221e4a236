"""Servers that come and go under `trimtab serve`, in virtual time. The test plays the servers."""

import asyncio
from dataclasses import replace
from random import Random

import pytest
from support.serve_flags import fleet_for

from lab.clock import VirtualEventLoop
from trimtab_common.policy.schema import Concurrency
from trimtab_gateway.pool.apps import GRPC_APP, App
from trimtab_gateway.pool.health_check import ProbeResult
from trimtab_gateway.pool.identify import FULL_RATE_SERVERS, INSPECT_SECONDS, Identity
from trimtab_gateway.pool.model_client import ModelListError, NoModelList
from trimtab_gateway.profiles.catalog import shipped_profiles
from trimtab_gateway.request.headers import Request
from trimtab_gateway.runtime.tasks import BackgroundTasks
from trimtab_gateway.services import lookup
from trimtab_gateway.services.directory import Directory
from trimtab_gateway.services.service import Shared
from trimtab_gateway.standalone.fleet import Fleet
from trimtab_gateway.standalone.listed_services import ListedServers, ListedServices
from trimtab_gateway.standalone.names import parse_entry, split_entries

A, B, C = (f"127.0.0.{number}:8000" for number in (2, 3, 4))
LLAMA = Identity("vllm", ("llama",), 16_000)
QWEN = Identity("vllm", ("qwen",), 16_000)
PLAIN = Identity("", ())
WEB = Identity("", (), app=App("web"))
GRPC = Identity("", (), app=GRPC_APP)
LOADING = Identity(error="status 503")


def limited_by(**concurrency):
    return {kind: replace(each, concurrency=Concurrency(**concurrency)) for kind, each in fleet_for().common.items()}


SETTINGS = Fleet(limited_by(perInstance=4))


class World:
    """`servers` has each address's identity, or None while it is down."""

    def __init__(self, clock, servers, urls):
        self.servers = servers
        self.inspections = 0
        self.probes = 0
        self.tasks = BackgroundTasks()
        self.directory = Directory(Shared(clock=clock, send_probe=self.probe, model_client=self, random=Random(1)))
        listed = ListedServers(urls or [f"http://{address}" for address in servers], self.inspect, SETTINGS)
        self.supervisor = ListedServices(listed, self.directory, self.tasks)
        self.supervisor.start()

    def name(self, text, **settings):
        """Name services as on the command line."""
        entries = tuple(parse_entry(entry, "") for entry in split_entries(text))
        self.supervisor.apply_fleet(replace(SETTINGS, entries=entries, **settings))

    async def probe(self, upstream, _path):
        self.probes += 1
        return (
            ProbeResult() if self.servers[upstream.address] else ProbeResult("Connection refused", is_connected=False)
        )

    async def inspect(self, upstream, _last):
        self.inspections += 1
        return self.servers[upstream.address]

    profiles = shipped_profiles()

    async def fetch(self, _upstream):
        raise NoModelList

    async def recognise(self, _upstream, _paths):
        return None

    async def after(self, seconds):
        """Return the addresses that get each service's requests after this time."""
        await asyncio.sleep(seconds)
        self.tasks.check()
        return {
            s.policy.removeprefix("serve/"): sorted(x.address for x in s.pool.health.serving()) for s in self.directory
        }

    @property
    def pool(self):
        return self.directory.only().pool


@pytest.fixture
def play(clock):
    def run(servers, scene, urls=()):
        async def main():
            world = World(clock, servers, urls)
            try:
                await scene(world)
            finally:
                await world.tasks.stop()

        with asyncio.Runner(loop_factory=lambda: VirtualEventLoop(clock)) as runner:
            runner.run(main())

    return run


def test_a_server_that_is_down_at_the_start_joins_within_two_seconds_of_coming_up(play):
    async def scene(world):
        assert await world.after(0.1) == {"llama": [A]}
        assert world.directory.is_ready
        await world.after(600)
        world.servers[B] = LLAMA
        assert await world.after(2) == {"llama": [A, B]}

    play({A: LLAMA, B: None}, scene)


def test_a_large_fleet_is_checked_no_more_often_in_total_than_a_small_one(play):
    async def scene(world):
        await world.after(1)
        world.probes = world.inspections = 0
        await world.after(4 * INSPECT_SECONDS + 2)
        assert 0 < world.probes <= FULL_RATE_SERVERS * (4 * INSPECT_SECONDS + 2)
        assert 0 < world.inspections <= FULL_RATE_SERVERS * 4

    play({f"127.0.0.1:{8000 + number}": LLAMA for number in range(2 * FULL_RATE_SERVERS)}, scene)


def test_a_fleet_that_is_down_at_the_start_gets_the_settings_of_its_kind_later(play):
    async def scene(world):
        await world.after(5)
        assert world.directory.is_ready
        assert not world.pool.settings.llm
        world.servers[A] = LLAMA
        assert await world.after(2) == {"llama": [A]}
        assert world.pool.settings.prefix_aware

    play({A: None, B: None}, scene)


@pytest.mark.parametrize(("kinds", "slots"), [(["ollama"] * 2, 2), (["ollama", "vllm"], None)], ids=str)
def test_with_combining_the_slots_cover_only_engines_that_do_not_batch(play, kinds, slots):
    async def scene(world):
        world.supervisor.apply_fleet(fleet_for("--slots=2", "--combine"))
        await world.after(5)
        assert (world.pool.settings.llm, world.pool.settings.admission.slots) == (True, slots)

    play({address: Identity(kind, ("m",)) for address, kind in zip((A, B), kinds, strict=True)}, scene)


def test_an_idle_server_that_dies_stops_counting_towards_the_limit(play):
    async def scene(world):
        await world.after(5)
        assert world.pool.limit == 8
        world.servers[B] = None
        assert await world.after(1.1) == {"http": [A]}
        assert world.pool.limit == 4

    play({A: PLAIN, B: PLAIN}, scene)


def test_a_restarted_server_is_assumed_to_have_an_empty_cache(play):
    async def scene(world):
        await world.after(1)
        state = world.pool.state
        prompt = state.read_prompt({"prompt": "word " * 1000})
        state.open_ticket(world.pool.members.server_at(A).stats, prompt, 0.0).release()
        await world.after(2 * INSPECT_SECONDS)
        assert state.cached_bytes(world.pool.members.server_at(A).stats, prompt) > 0
        world.servers[A] = None
        await world.after(3)
        world.servers[A] = LLAMA
        await world.after(3)
        assert state.cached_bytes(world.pool.members.server_at(A).stats, prompt) == 0

    play({A: LLAMA}, scene)


def test_a_port_that_another_model_takes_over_gets_no_requests_for_the_old_one(play):
    async def scene(world):
        await world.after(1)
        world.servers[B] = None
        await world.after(3)
        world.servers[B] = LOADING
        assert await world.after(60) == {"llama": [A]}
        world.servers[B] = QWEN
        assert await world.after(6) == {"llama": [A], "qwen": [B]}
        assert world.directory.shared.routes_by_model

    play({A: LLAMA, B: LLAMA}, scene)


def test_a_busy_server_that_misses_an_inspection_keeps_its_place(play):
    async def scene(world):
        await world.after(1)
        world.servers[B] = Identity(error="no answer within 2 s")
        assert await world.after(60) == {"llama": [A, B]}

    play({A: LLAMA, B: LLAMA}, scene)


def test_servers_that_never_say_what_they_are_still_get_requests(play):
    async def scene(world):
        assert await world.after(5) == {"http": [A, B]}
        assert all(server.stats.weight for server in world.pool.servers)

    play({A: Identity(error="status 401"), B: Identity(error="status 401")}, scene)


def test_a_sleeping_server_gets_no_requests_until_it_wakes(play):
    async def scene(world):
        assert await world.after(1) == {"llama": [A]}
        world.servers[B] = LLAMA
        assert await world.after(INSPECT_SECONDS + 1) == {"llama": [A, B]}

    play({A: LLAMA, B: Identity("vllm", ("llama",), is_asleep=True)}, scene)


def test_a_server_with_an_openapi_document_is_inspected_only_once(play):
    async def scene(world):
        await world.after(600)
        assert world.inspections == 1

    play({C: WEB}, scene)


@pytest.fixture
def dns(monkeypatch):
    """The addresses of every host name."""
    addresses = [A]

    async def look_up(*_, **__):
        return [(0, 0, 0, "", address.split(":")) for address in addresses]

    monkeypatch.setattr(VirtualEventLoop, "getaddrinfo", look_up)
    return addresses


def test_a_names_addresses_are_followed_within_one_service_and_sooner_after_a_failure(play, dns):
    async def scene(world):
        assert await world.after(1) == {"llama": [A]}
        pool = world.pool
        dns.append(B)
        assert await world.after(11) == {"llama": [A, B]}
        world.servers[A] = None
        dns[0] = C
        assert await world.after(3) == {"llama": [B, C]}
        assert world.pool is pool

    play(dict.fromkeys((A, B, C), LLAMA), scene, ["http://llm:8000"])


def test_a_removed_server_is_logged_as_idle_only_after_its_last_request(play, dns, caplog):
    async def scene(world):
        await world.after(1)
        assignment = world.directory.only().scheduler.assign(Request({}, has_body=False), {})
        dns[:] = [B, C]
        assert await world.after(60) == {"llama": [B, C]}
        assert "idle" not in caplog.text
        assignment.finish()
        await world.after(1)
        assert "is drained and idle" in caplog.text

    caplog.set_level("INFO")
    play(dict.fromkeys((A, B, C), LLAMA), scene, ["http://llm:8000"])


def test_a_removed_service_stays_only_until_its_last_server_is_drained(play, caplog):
    async def scene(world):
        world.name(f"old={B}")
        await world.after(1)
        service = world.directory.by_name("old")
        assignment = service.scheduler.assign(Request({}, has_body=False), {})
        world.name("")
        assert await world.after(10) == {"http": [A]}
        assert world.directory.retired == {service}
        assignment.finish()
        await world.after(3)
        assert world.directory.all_services == [world.directory.only()]
        assert f"{B} is drained and idle" in caplog.text

    caplog.set_level("INFO")
    play({A: PLAIN, B: PLAIN}, scene, [f"http://{A}"])


def test_a_server_that_moves_to_the_service_of_its_model_is_not_reported_as_removed(play, caplog):
    async def scene(world):
        await world.after(1)
        world.servers[B] = QWEN
        assert await world.after(10) == {"llama": [A], "qwen": [B]}
        assert not world.directory.by_name("llama").pool.members.draining
        assert "no longer listed" not in caplog.text

    caplog.set_level("INFO")
    play({A: LLAMA, B: LOADING}, scene)


@pytest.mark.parametrize(
    ("names", "third", "services"),
    [
        pytest.param(f"a={A},{B} b={C}", PLAIN, {"a": [A, B], "b": [C]}, id="all named"),
        pytest.param(f"a={A}", LLAMA, {"a": [A], "http": [B], "llama": [C]}, id="beside unnamed"),
        pytest.param(f"a={A},{B}", LOADING, {"a": [A, B], "http": [C]}, id="unidentified"),
        pytest.param(f"http={A}", PLAIN, {"http": [A], "http.unnamed": [B, C]}, id="name of the unnamed"),
        pytest.param(f"a={A},{B},{C}", PLAIN, {"a": [A, B, C]}, id="one service"),
    ],
)
def test_a_named_service_has_only_its_own_servers(play, names, third, services):
    async def scene(world):
        world.name(names)
        assert await world.after(1) == services
        assert world.directory.only() is None

    play({A: PLAIN, B: PLAIN, C: third}, scene)


def test_each_given_name_selects_its_service_until_it_is_removed(play):
    async def scene(world):
        world.name(f"whisper-1={A} Org/TTS_1={A}")
        await world.after(1)
        (service,) = world.directory.by_model("Org/TTS_1")
        for name in ("whisper-1", "Org/TTS_1", "org-tts-1", "serve/org-tts-1"):
            assert world.directory.by_path(f"/services/{name}/run") == (service, "/run")
        world.name(f"whisper-1={A}")
        assert not world.directory.by_model("Org/TTS_1")
        assert world.directory.by_model("whisper-1") == [service]

    play({A: PLAIN, B: LLAMA}, scene)


def test_a_service_with_a_policy_has_its_own_limit(play):
    async def scene(world):
        world.name(f"a={A} b={B}", by_service={"a": limited_by(max=1)})
        await world.after(1)
        assert [world.directory.by_name(name).pool.limit for name in "ab"] == [1, 4]

    play({A: PLAIN, B: PLAIN}, scene)


@pytest.mark.parametrize(
    ("identity", "models", "grant", "is_granted"),
    [
        pytest.param(PLAIN, [], "chat", True, id="plain"),
        pytest.param(PLAIN, [], "other", False, id="another name"),
        pytest.param(LLAMA, ["llama"], "chat", True, id="lists another model"),
        pytest.param(LLAMA, ["chat", "adapter"], "chat", False, id="also a model"),
        pytest.param(LLAMA, [], "chat", False, id="models unknown"),
    ],
)
def test_a_grant_of_a_given_name_covers_the_service_unless_it_is_a_model(play, identity, models, grant, is_granted):
    async def scene(world):
        world.name(f"chat={A}")
        await world.after(1)
        service = world.directory.by_name("chat")
        service.pool.models.record(f"http://{A}", {name: {"id": name} for name in models})
        assert world.directory.is_granted_by_name(service, [grant]) is is_granted

    play({A: identity}, scene)


@pytest.mark.parametrize(("content_type", "name"), [("application/grpc+proto", "rpc"), ("application/json", "web")])
def test_a_request_without_a_name_goes_to_the_only_service_of_its_protocol(play, content_type, name):
    async def scene(world):
        world.name(f"web={A} rpc={B}")
        await world.after(1)
        request = Request({":method": "POST", ":path": "/infer", "content-type": content_type}, has_body=True)
        assert lookup.for_no_model(world.directory, request) == [world.directory.by_name(name)]

    play({A: WEB, B: GRPC}, scene)


@pytest.mark.parametrize(("names", "warnings"), [("", 1), (f"rpc={B}", 0)], ids=["mixed", "apart"])
def test_a_mixed_service_is_reported_once(play, caplog, names, warnings):
    async def scene(world):
        world.name(names)
        await world.after(1)
        world.servers[C] = WEB
        await world.after(5)

    play({A: WEB, B: GRPC, C: None}, scene)
    assert caplog.text.count("different protocols") == warnings


KSERVE = Identity("", (), profile=shipped_profiles()["kserve"])


@pytest.fixture
def readiness(monkeypatch):
    """Let KServe servers list one model each, and return the errors of their readiness checks by address."""
    errors = {}

    async def ask_readiness(upstream, _page):
        return errors.get(upstream.address, "")

    async def read_listing(_self, upstream, _listing):
        return {f"of {upstream.address}": {"state": "LOADING" if upstream.address in errors else "READY"}}

    monkeypatch.setattr("trimtab_gateway.pool.watcher.ask_readiness", ask_readiness)
    monkeypatch.setattr(World, "read_listing", read_listing, raising=False)
    return errors


@pytest.mark.usefixtures("readiness")
@pytest.mark.parametrize(("error", "is_problem"), [(NoModelList(), False), (ModelListError("status 500"), True)])
def test_a_kserve_server_without_a_repository_index_is_no_problem(play, monkeypatch, error, is_problem):
    async def read_listing(*_):
        raise error

    async def scene(world):
        await world.after(10)
        assert any(service.discovery.problems() for service in world.directory) is is_problem

    monkeypatch.setattr(World, "read_listing", read_listing)
    play({A: KSERVE}, scene)


def test_a_server_whose_port_opens_early_is_down_until_its_profile_shows_it_ready(play, readiness):
    async def scene(world):
        await world.after(2.5)
        world.servers[B] = KSERVE
        readiness[B] = "not ready"
        for _ in range(40):
            assert await world.after(0.1) == {"http": [A]}
        readiness.clear()
        assert await world.after(3) == {"http": [A, B]}
        assert world.directory.by_model(f"of {B}")

    play({A: KSERVE, B: None}, scene)


@pytest.mark.usefixtures("readiness")
def test_the_gateway_is_ready_only_once_a_slow_app_is_recognised_with_its_models(play, monkeypatch):
    async def inspect(_self, upstream, _last):
        await asyncio.sleep(2.0 if upstream.address == B else 0.0)
        return KSERVE

    async def scene(world):
        await world.after(1.9)
        assert not world.directory.is_ready
        await world.after(0.2)
        assert (world.directory.is_ready, len(world.directory.cards())) == (True, 2)

    monkeypatch.setattr(World, "inspect", inspect)
    play({A: KSERVE, B: KSERVE}, scene)


def test_the_gateway_is_ready_only_once_a_distant_model_is_identified(play, monkeypatch):
    async def inspect(world, upstream, _last):
        await asyncio.sleep(8.0 if upstream.address == B else 0.0)
        return world.servers[upstream.address]

    async def scene(world):
        await world.after(7.9)
        assert not world.directory.is_ready
        assert await world.after(0.2) == {"llama": [A], "qwen": [B]}
        assert world.directory.is_ready

    monkeypatch.setattr(World, "inspect", inspect)
    play({A: LLAMA, B: QWEN}, scene)


@pytest.mark.parametrize("kind", ["", "vllm"], ids=["no page", "only metrics"])
def test_the_start_waits_for_a_second_inspection_after_a_timeout(play, kind):
    async def scene(world):
        await world.after(3)
        assert not world.directory.is_ready
        world.servers[B] = QWEN
        assert await world.after(2.5) == {"llama": [A], "qwen": [B]}
        assert world.directory.is_ready

    play({A: LLAMA, B: Identity(kind, error="no answer within 2 s")}, scene)


def test_a_silent_host_delays_the_start_by_ten_seconds(play, monkeypatch):
    async def probe(_world, upstream, _path):
        if upstream.address == A:
            return ProbeResult()
        await asyncio.sleep(3.0)
        return ProbeResult("no answer within 3 s", is_connected=False)

    async def scene(world):
        await world.after(9.9)
        assert not world.directory.is_ready
        assert await world.after(0.2) == {"llama": [A]}
        assert world.directory.is_ready

    monkeypatch.setattr(World, "probe", probe)
    play({A: LLAMA, B: None}, scene)


@pytest.mark.parametrize("other", [None, LOADING, Identity(error="status 401")], ids=["stopped", "loading", "no key"])
def test_a_server_that_refuses_does_not_delay_the_start(play, other):
    async def scene(world):
        await world.after(0.1)
        assert world.directory.is_ready

    play({A: LLAMA, B: other}, scene)


def test_an_inspection_knows_the_previous_error_until_the_server_restarts(play, monkeypatch):
    errors = []

    async def inspect(_self, _upstream, last):
        errors.append(last.error)
        return LOADING

    async def scene(world):
        await world.after(6)
        world.servers[A] = None
        await world.after(2)
        world.servers[A] = LOADING
        await world.after(2)
        assert errors == ["", LOADING.error, ""]

    monkeypatch.setattr(World, "inspect", inspect)
    play({A: LOADING}, scene)
