"""A command that changes LLM servers reaches all of them, or reports that it did not."""

import pytest
from integration.gateway.model_fleet import Fleet, Handler, get, post
from integration.gateway.test_serve import serve_llms
from support.eventually import eventually


class Commands(Handler):
    def do_POST(self):  # noqa: N802 - the name is that of http.server
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.fleet.arrivals.append((self.server.name, self.path))
        status = 401 if self.headers["Authorization"] == "Bearer wrong" else self.server.status
        self.reply(status, {"success": not self.server.holds_blocks})


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    with Fleet(tmp_path_factory.mktemp("commands")) as made:
        made.servers = [made.server(name, [model], Commands) for name, model in zip("abcd", "mmmx", strict=True)]
        for server in made.servers:
            server.holds_blocks = False
        shared = (*made.servers, f"--redis-url={made.redis_server.url}", "--redis-timeout-seconds=60")
        made.strict = serve_llms(made, *shared, count=4)
        made.forwarding = serve_llms(made, *shared, "--forward-fleet-commands", count=4)
        made.metrics_ports = {each: f"{each.port}/metrics" for each in (made.strict, made.forwarding)}
        yield made


@pytest.fixture
def fleet(running):
    running.arrivals.clear()
    for server in running.servers:
        server.status = 200
        server.holds_blocks = False
    return running


def reached(fleet, route):
    return "".join(sorted(name for name, path in fleet.arrivals if path == route))


@pytest.mark.parametrize(
    "route",
    [
        "/sleep?level=1",
        "/wake_up",
        "/pause/",
        "/%70ause",
        "/update_weights_from_disk",
        "/collective_rpc",
        "/api/copy",
        "/v1/unload_lora_adapter",
    ],
)
def test_a_command_that_cannot_be_repeated_is_refused_unless_the_option_forwards_it(fleet, route):
    refusal = post(fleet.strict, route)
    assert (refusal.status_code, refusal.json()["error"]["code"], fleet.arrivals) == (400, "fleet_command", [])
    assert post(fleet.forwarding, route).ok
    assert len(fleet.arrivals) == 1


@pytest.mark.parametrize("route", ["/services/x/sleep", "/v1/load_lora_adapter", "/tokenize", "/custom/pause"])
def test_a_single_server_adapters_and_unknown_routes_get_their_request(fleet, route):
    assert post(fleet.strict, route).ok
    assert len(fleet.arrivals) == 1


@pytest.mark.parametrize(
    ("send", "prefix", "route", "servers"),
    [
        pytest.param(post, "", "/reset_prefix_cache?reset_external=true", "abcd", id="with a query"),
        pytest.param(get, "", "/flush_cache", "abcd", id="by GET"),
        pytest.param(post, "/services/m", "/reset_mm_cache", "abc", id="one service"),
    ],
)
def test_a_reset_reaches_each_server_once(fleet, send, prefix, route, servers):
    assert send(fleet.strict, prefix + route).json() == {"success": True}
    assert reached(fleet, route) == servers


@pytest.mark.parametrize(("field", "value"), [("status", 500), ("holds_blocks", True)])
def test_a_reset_that_fails_on_one_server_names_it(fleet, field, value):
    setattr(fleet.servers[3], field, value)
    answer = post(fleet.strict, "/reset_prefix_cache")
    assert answer.status_code == 502
    assert fleet.servers[3].url in answer.json()["error"]["message"]


def test_a_client_that_the_servers_reject_resets_nothing(fleet):
    assert post(fleet.strict, "/flush_cache", {"Authorization": "Bearer wrong"}).status_code == 401
    assert len(fleet.arrivals) == 1


def test_a_reset_clears_the_index_of_every_gateway(fleet):
    def blocks():
        return [fleet.metric(gateway, "index_blocks") for gateway in fleet.metrics_ports]

    eventually(lambda: post(fleet.strict, model="m", messages=[{"content": "word " * 2000}]).ok and all(blocks()))
    assert post(fleet.strict, "/flush_cache").ok
    eventually(lambda: post(fleet.forwarding, model="m").ok and not any(blocks()))
