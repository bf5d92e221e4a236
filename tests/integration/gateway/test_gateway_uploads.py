"""Stalled uploads time out, and a service's bodies take only its share of Envoy's memory."""

import select
import socket
import time
from contextlib import ExitStack
from http.client import HTTPResponse

import pytest
import requests
from integration.gateway.model_fleet import Fleet, Handler, be_patient, post
from support.eventually import PATIENCE_SECONDS, eventually

from trimtab.contract import Admission

MIB = 1 << 20
UPLOAD_IDLE_SECONDS = 1.0
LIMITED_PATH = "/services/limited/v1/embeddings"


class Busy(Handler):
    """Reads no body for longer than a client may be silent."""

    def do_POST(self):  # noqa: N802
        time.sleep(float(self.headers.get("X-Busy-Seconds", 0)))
        super().do_POST()


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    with Fleet(tmp_path_factory.mktemp("uploads")) as fleet:
        fleet.publish("audio", [fleet.server("audio", ["whisper"], Busy)])
        fleet.publish("chat", [fleet.server("chat", ["m"])], llm=True, prefix_aware=True)
        patient = Admission(max_wait_seconds=10 * PATIENCE_SECONDS, queue="jobs")
        fleet.publish("limited", [fleet.server("limited", ["other"])], limit=1, admission=patient)
        yield fleet


@pytest.fixture(scope="module")
def small_gateway(fleet):
    def shrink(config):
        be_patient(config)
        config["node"]["metadata"]["trimtab-buffer-mib"] = "10"

    return fleet.gateway(change=shrink)


@pytest.fixture(scope="module")
def impatient_gateway(fleet):
    def shorten(config):
        be_patient(config)
        manager = config["static_resources"]["listeners"][0]["filter_chains"][0]["filters"][0]["typed_config"]
        (route,) = [each for each in manager["route_config"]["virtual_hosts"][0]["routes"] if "45s" in str(each)]
        route["route"]["idle_timeout"] = f"{UPLOAD_IDLE_SECONDS}s"

    return fleet.gateway(change=shorten)


def begin(gateway, path, *headers):
    client = socket.create_connection(("127.0.0.1", gateway.port), PATIENCE_SECONDS)
    client.sendall("\r\n".join([f"POST {path} HTTP/1.1", "Host: a", *headers, "", ""]).encode())
    return client


def status_of(client):
    return int(client.recv(4096).split()[1])


def body_of(client):
    with HTTPResponse(client) as response:
        response.begin()
        return response.read()


@pytest.mark.parametrize(
    ("path", "policy", "size"), [("/services/audio/a", "models/audio", 6 * MIB), ("/v1/audio", "unknown", 3 * MIB)]
)
def test_uploads_beyond_their_share_are_refused_and_others_are_served(fleet, small_gateway, path, policy, size):
    labels = f'{policy}",reason="buffer_full'
    refused_before = fleet.metric(small_gateway, "refused_total", labels)
    with begin(small_gateway, path, f"Content-Length: {size}"):
        eventually(lambda: fleet.metric(small_gateway, "buffered_bytes", policy) == 6 * MIB)
        with begin(small_gateway, path, f"Content-Length: {size}") as second:
            assert status_of(second) == 503
        assert post(small_gateway, model="m", input="x" * 100_000).ok
    eventually(lambda: fleet.metric(small_gateway, "buffered_bytes") == 0)
    assert fleet.metric(small_gateway, "refused_total", labels) == refused_before + 1


def test_of_200_slow_uploads_those_that_fit_are_served_and_the_others_are_refused_at_once(fleet):
    gateway = fleet.gateway("models/audio")
    size = 10_000_000
    fitting = 46
    with ExitStack() as stack:
        clients = [stack.enter_context(begin(gateway, "/a", f"Content-Length: {size}")) for _ in range(200)]
        eventually(lambda: len(select.select(clients, [], [], 0)[0]) == len(clients) - fitting)
        refused, _, _ = select.select(clients, [], [], 0)
        assert all(b"buffer_full" in body_of(client) for client in refused)
        accepted = [client for client in clients if client not in refused]
        for client in accepted:
            client.sendall(bytes(size - 1))
        assert post(gateway, "/a", input="x" * 100_000).ok
        for client in accepted:
            client.sendall(b"x")
            assert status_of(client) == 200


def test_a_body_without_a_length_is_refused_once_it_outgrows_its_share(fleet, small_gateway):
    chunk = b"%x\r\n%s\r\n" % (MIB, bytes(MIB))
    with begin(small_gateway, "/v1/audio", "Transfer-Encoding: chunked") as client:
        client.sendall(chunk)
        eventually(lambda: fleet.metric(small_gateway, "buffered_bytes") >= 2 * MIB)
        client.sendall(4 * chunk)
        assert status_of(client) == 503
    eventually(lambda: fleet.metric(small_gateway, "buffered_bytes") == 0)


@pytest.mark.realtime
@pytest.mark.parametrize("path", ["/services/audio/a", "/services/chat/v1/completions"], ids=["routed", "buffered"])
@pytest.mark.parametrize("length", [8, 100_000], ids=["small", "large"])
def test_only_an_upload_that_stalls_times_out(fleet, impatient_gateway, path, length):
    fleet.gate.clear()
    with (
        begin(impatient_gateway, path, f"Content-Length: {length}") as stalled,
        begin(impatient_gateway, path, f"Content-Length: {length}") as slow,
    ):
        stalled.sendall(b"x")
        for _ in range(8):
            time.sleep(UPLOAD_IDLE_SECONDS / 5)
            slow.sendall(b"x" * (length // 8))
        time.sleep(1.5 * UPLOAD_IDLE_SECONDS)  # a silent response
        fleet.gate.set()
        assert (status_of(stalled), status_of(slow)) == (408, 200)


@pytest.mark.realtime
def test_a_small_request_may_wait_in_the_gateway_for_longer_than_an_upload_may_stall(fleet, impatient_gateway):
    fleet.gate.clear()
    request = (impatient_gateway, LIMITED_PATH, "Content-Length: 1")
    with begin(*request) as first, begin(*request) as second:
        first.sendall(b"x")
        second.sendall(b"x")
        fleet.await_waiting(1, impatient_gateway)
        time.sleep(1.5 * UPLOAD_IDLE_SECONDS)
        fleet.gate.set()
        assert (status_of(first), status_of(second)) == (200, 200)


def test_a_small_upload_takes_no_slot_until_it_is_complete(small_gateway):
    with begin(small_gateway, LIMITED_PATH, "Content-Length: 1", "Expect: 100-continue") as slow:
        assert status_of(slow) == 100
        assert post(small_gateway, LIMITED_PATH, input="x").ok
        slow.sendall(b"x")
        assert status_of(slow) == 200


def test_a_small_body_that_is_not_utf_8_is_routed_by_its_model(small_gateway):
    form = {"data": {"model": "whisper"}, "files": {"file": bytes(range(256))}}
    response = requests.post(f"{small_gateway.url}/v1/audio/transcriptions", **form, timeout=PATIENCE_SECONDS)
    assert response.json()["server"] == "audio"


@pytest.mark.realtime
@pytest.mark.parametrize("header", ["Content-Type: application/grpc-web", "Content-Type: application/connect+json"])
def test_a_streaming_call_may_pause_between_its_messages(impatient_gateway, header):
    with begin(impatient_gateway, "/services/audio/a", header, "Content-Length: 1") as client:
        time.sleep(1.5 * UPLOAD_IDLE_SECONDS)
        client.sendall(b"x")
        assert status_of(client) == 200


@pytest.mark.realtime
@pytest.mark.parametrize(
    ("sent_mib", "length_mib", "status"),
    [(25, 25, 200), (100, 100, 200), (25, 26, 408)],
    ids=["within the buffer", "beyond the buffer", "silent client"],
)
def test_an_upload_to_a_busy_server_times_out_only_if_its_client_stalls(
    impatient_gateway, sent_mib, length_mib, status
):
    headers = f"Content-Length: {length_mib * MIB}", f"X-Busy-Seconds: {3 * UPLOAD_IDLE_SECONDS}"
    with begin(impatient_gateway, "/services/audio/a", *headers) as client:
        client.sendall(bytes(sent_mib * MIB))
        assert status_of(client) == status
