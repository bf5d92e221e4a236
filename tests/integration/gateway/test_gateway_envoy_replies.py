"""What Envoy does by itself: errors as JSON, request ids, and both IP families."""

import socket
from types import SimpleNamespace

import grpc
import httpx
import pytest
import yaml
from support.eventually import PATIENCE_SECONDS, eventually

from lab.gateway import CONFIG, start_plain_envoy, write_servers
from lab.ports import free_port
from trimtab_gateway.envoy_config.config import EnvoyConfig, extension
from trimtab_gateway.envoy_config.interfaces import listen_on_both_families


def cluster_at(name, port):
    endpoint = {"address": {"socket_address": {"address": "127.0.0.1", "port_value": port}}}
    return {
        "name": name,
        "load_assignment": {"cluster_name": name, "endpoints": [{"lb_endpoints": [{"endpoint": endpoint}]}]},
    }


@pytest.fixture(scope="module")
def envoy(tmp_path_factory):
    """An Envoy without servers, except for one that refuses connections and one that never answers."""
    folder = tmp_path_factory.mktemp("envoy")

    def set_memory_pressure(value):
        (folder / "draft").write_text(str(value))
        (folder / "draft").replace(folder / "pressure")

    def add_faults(config):
        resources = config["static_resources"]
        resources["clusters"] += [cluster_at("closed", free_port()), cluster_at("silent", silent.getsockname()[1])]
        manager = resources["listeners"][0]["filter_chains"][0]["filters"][0]["typed_config"]
        manager["route_config"]["virtual_hosts"][0]["routes"][:0] = [
            {"match": {"path": "/closed"}, "route": {"cluster": "closed"}},
            {"match": {"path": "/silent"}, "route": {"cluster": "silent", "idle_timeout": "0.05s"}},
        ]
        monitors = config["overload_manager"]["resource_monitors"]
        kind = "extensions.resource_monitors.injected_resource.v3.InjectedResourceConfig"
        monitors[0] = extension(monitors[0]["name"], kind, filename=str(folder / "pressure"))

    set_memory_pressure(0)
    write_servers(folder / "servers.json", [])
    port = free_port()
    with socket.create_server(("127.0.0.1", 0)) as silent:
        process = start_plain_envoy(folder, port=port, servers=folder / "servers.json", change=add_faults)
        yield SimpleNamespace(url=f"http://127.0.0.1:{port}", set_memory_pressure=set_memory_pressure)
        process.kill()


@pytest.fixture(scope="module")
def client(envoy):
    with httpx.Client(base_url=envoy.url, timeout=PATIENCE_SECONDS) as made:
        yield made


@pytest.mark.parametrize(
    ("path", "status", "code"),
    [("/", 503, "no_server"), ("/closed", 503, "server_unreachable"), ("/silent", 504, "timeout")],
)
def test_envoys_errors_are_in_openais_format(client, path, status, code):
    response = client.get(path)
    error = response.json()["error"]
    assert (response.status_code, response.headers["content-type"]) == (status, "application/json")
    assert error.pop("message")
    assert error == {"type": "server_error", "param": None, "code": code}


def test_an_overloaded_envoy_answers_in_json(envoy, client):
    for pressure, code in ((1, "gateway_overloaded"), (0, "no_server")):
        envoy.set_memory_pressure(pressure)
        eventually(lambda code=code: client.get("/").json()["error"]["code"] == code)


def test_a_grpc_client_gets_a_plain_message_and_a_request_id(envoy):
    with grpc.insecure_channel(envoy.url.removeprefix("http://")) as channel, pytest.raises(grpc.RpcError) as caught:
        channel.unary_unary("/a.B/C")(b"", timeout=PATIENCE_SECONDS)
    assert caught.value.details() == "no healthy upstream"
    assert "x-request-id" in dict(caught.value.trailing_metadata())


def test_a_response_has_the_clients_request_id_or_a_new_one(client):
    assert client.get("/", headers={"x-request-id": "mine"}).headers["x-request-id"] == "mine"
    assert client.get("/").headers["x-request-id"] != client.get("/").headers["x-request-id"]


@pytest.mark.parametrize(("has_ipv6", "expected"), [(True, ("::", True)), (False, ("0.0.0.0", None))])
def test_envoy_listens_on_ipv6_only_if_the_kernel_has_it(monkeypatch, tmp_path, has_ipv6, expected):
    monkeypatch.setattr(socket, "has_dualstack_ipv6", lambda: has_ipv6)
    config = EnvoyConfig(yaml.safe_load(CONFIG.read_text()), tmp_path)
    listen_on_both_families(config)
    addresses = [part["address"]["socket_address"] for part in (config.root["admin"], config.listener)]
    assert {(address["address"], address.get("ipv4_compat")) for address in addresses} == {expected}
