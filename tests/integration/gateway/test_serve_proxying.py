"""The client's address, and the reuse of connections to servers, through a real Envoy."""

import json
import socket
import uuid

import httpx
import pytest
from integration.gateway.model_fleet import Fleet, Handler, be_patient, post
from integration.gateway.test_gateway_server_urls import Ingress, start
from support.eventually import PATIENCE_SECONDS, eventually

from lab.cluster.certificates import Authority
from lab.serve import Serve

pytestmark = pytest.mark.integration

EVENTS = "text/event-stream; charset=utf-8"
JSON = "application/json"


class Mirror(Handler):
    """Answers with the status and type that a request asks for, and shows its headers and connection."""

    def setup(self):
        super().setup()
        self.connection_id = uuid.uuid4().int

    def do_GET(self):  # noqa: N802
        self.reply(200 if self.path == "/health" else 404, {})

    def do_POST(self):  # noqa: N802
        wanted = json.loads(self.rfile.read(int(self.headers.get("Content-Length", 0))) or "{}")
        body = json.dumps({**self.headers, "connection": self.connection_id}).encode()
        self.send_response(wanted.get("status", 200))
        self.send_header("Content-Type", wanted.get("type", JSON))
        if wanted.get("chunked"):
            self.send_header("Transfer-Encoding", "chunked")
            body = b"%x\r\n%b\r\n0\r\n\r\n" % (len(body), body)
        else:
            self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


class TlsMirror(Mirror, Ingress):
    """The same over HTTPS."""


def show_client_and_keep_connections(config):
    be_patient(config)
    resources = config["static_resources"]
    (options,) = resources["clusters"][0]["typed_extension_protocol_options"].values()
    options["common_http_protocol_options"]["idle_timeout"] = "3600s"
    header = {"header": {"key": "client", "value": "%DYNAMIC_METADATA(trimtab.upload:client)%"}}
    for chain in resources["listeners"][0]["filter_chains"]:
        chain["filters"][0]["typed_config"]["route_config"]["request_headers_to_add"] = [header]


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    with Fleet(tmp_path_factory.mktemp("proxying")) as fleet:
        yield fleet


@pytest.fixture(scope="module")
def gateway(fleet):
    fleet.publish("web", [fleet.server("web", handler=Mirror)])
    return fleet.gateway("models/web", change=show_client_and_keep_connections)


@pytest.fixture(scope="module")
def behind_proxies(fleet):
    Authority.create(fleet.folder, "ca").issue("good", "good", hosts=("localhost",))
    server = start(fleet, "secure", "https://localhost:{}", "good")
    server.RequestHandlerClass = TlsMirror
    flags = ["--trusted-proxies=127.0.0.2", "--trusted-proxies=127.1.0.0/16", f"--server-ca-file={fleet.folder}/ca.crt"]
    flags += ["--jobs", "--jobs-headers=x-forwarded-for", f"--state-dir={fleet.folder}/state"]
    with Serve(fleet.folder / "serve.log", server.url, *flags) as serve:
        eventually(lambda: post(serve, "/a").ok)
        yield serve


def connect(gateway, peer="127.0.0.1"):
    transport = httpx.HTTPTransport(local_address=peer)
    return httpx.Client(base_url=gateway.url, transport=transport, timeout=PATIENCE_SECONDS)


def is_reused_after(client, **response):
    first = client.post("/a", json=response).json()
    return client.post("/a", json={}).json()["connection"] == first["connection"]


@pytest.mark.parametrize(
    ("status", "content_type", "is_reused"),
    [(200, JSON, True), (500, JSON, False), (400, JSON, False), (200, EVENTS, False)],
    ids=["success", "exception", "handled exception", "stream"],
)
def test_a_connection_is_reused_only_where_that_is_safe(gateway, status, content_type, is_reused):
    with connect(gateway) as client:
        assert is_reused_after(client, status=status, type=content_type) == is_reused


def test_no_connection_to_an_unknown_server_is_reused_after_a_response_without_a_length(gateway):
    with connect(gateway) as client:
        assert not is_reused_after(client, type="audio/pcm", chunked=True)


def test_an_https_connection_is_kept_after_a_stream_but_not_after_an_error(behind_proxies):
    with connect(behind_proxies) as client:
        assert is_reused_after(client, type=EVENTS)
        assert not is_reused_after(client, status=500)


def test_a_flood_of_errors_cannot_exhaust_the_ports(fleet):
    def stop_the_refill(config):
        show_client_and_keep_connections(config)
        config.update(json.loads(json.dumps(config).replace("os.time()", "0")))

    fleet.publish("flooded", [fleet.server("flooded", handler=Mirror)])
    with connect(fleet.gateway("models/flooded", change=stop_the_refill)) as client:
        connections = {client.post("/a", json={"status": 404}).json()["connection"] for _ in range(220)}
    assert len(connections) == 201


def test_a_health_check_needs_no_host(gateway):
    with socket.create_connection(("127.0.0.1", gateway.port), PATIENCE_SECONDS) as client:
        client.sendall(b"GET /health HTTP/1.0\r\n\r\n")
        assert client.recv(4096).split()[1] == b"200"


def test_the_peer_is_the_client_and_an_ingress_keeps_its_headers(gateway):
    kept = {"x-forwarded-proto": "https", "x-request-id": "mine"}
    with connect(gateway, "127.0.0.3") as client:
        seen = client.post("/a", json={}, headers={**kept, "x-forwarded-for": "127.9.9.9"}).json()
    assert seen.items() >= {**kept, "x-forwarded-for": "127.9.9.9,127.0.0.3", "client": "127.0.0.3"}.items()


def test_a_local_client_cannot_set_envoys_own_headers(gateway):
    seen = post(gateway, "/a", {"x-envoy-upstream-rq-timeout-ms": "90000"}).json()
    assert not seen.keys() & {"x-envoy-internal", "x-envoy-expected-rq-timeout-ms"}


@pytest.mark.parametrize("prefer", ["", "respond-async"], ids=["request", "job"])
@pytest.mark.parametrize(
    ("peer", "claim", "address"),
    [
        pytest.param("127.0.0.3", "127.9.9.9", "127.0.0.3", id="untrusted peer"),
        pytest.param("127.0.0.2", "127.9.9.9, 127.8.8.8", "127.8.8.8", id="one proxy"),
        pytest.param("127.0.0.2", "127.8.8.8, 127.1.2.3", "127.8.8.8", id="two proxies"),
        pytest.param("127.0.0.2", "::1", "::1", id="IPv6"),
        pytest.param("127.0.0.2", "unknown", "127.0.0.2", id="no address"),
    ],
)
def test_only_trusted_proxies_name_the_client(behind_proxies, peer, claim, address, prefer):
    with connect(behind_proxies, peer) as client:
        response = client.post("/a", json={}, headers={"x-forwarded-for": claim, "prefer": prefer})
        if prefer:
            response = client.get(f"{response.headers['location']}/result", headers={"prefer": "wait=60"})
    assert response.json()["x-forwarded-for"] == address


def test_a_trusted_proxy_keeps_its_scheme_and_request_id(behind_proxies):
    kept = {"x-forwarded-proto": "https", "x-request-id": "mine"}
    with connect(behind_proxies, "127.0.0.2") as client:
        assert client.post("/a", json={}, headers=kept).json().items() >= kept.items()
