"""What a gateway of the Inference Extension asks, without Envoy: the Endpoint Picker Protocol, message by message."""

import socket
import ssl

import grpc
import pytest
from envoy.service.ext_proc.v3 import external_processor_pb2 as ext
from envoy.service.ext_proc.v3.external_processor_pb2_grpc import ExternalProcessorStub
from google.protobuf.json_format import MessageToDict, ParseDict
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from grpc_health.v1.health_pb2_grpc import HealthStub
from integration.balancer.balancer_lab import eventually
from support.eventually import PATIENCE_SECONDS

pytestmark = pytest.mark.integration
SUBSET = "x-gateway-destination-endpoint-subset"


@pytest.fixture
def channel(stage):
    with grpc.insecure_channel(f"127.0.0.1:{stage.gateway.picker_port}") as opened:
        yield opened


def ask(channel, *messages):
    """The replies to one request's messages, as dicts."""
    stream = ExternalProcessorStub(channel).Process(
        iter([ParseDict(m, ext.ProcessingRequest()) for m in messages]), timeout=PATIENCE_SECONDS
    )
    return [MessageToDict(reply, preserving_proto_field_name=True) for reply in stream]


def headers(subset=None):
    hint = {} if subset is None else {"filter_metadata": {"envoy.lb.subset_hint": {SUBSET: subset}}}
    return {"request_headers": {"headers": {"headers": []}}, "metadata_context": hint}


def address_of(model):
    return model.url.removeprefix("http://")


def test_picked_server_is_returned_as_header_and_metadata(stage, channel):
    (reply,) = ask(channel, headers())
    chosen = reply["dynamic_metadata"]["envoy.lb"]["x-gateway-destination-endpoint"]
    assert chosen in map(address_of, stage.models)
    (header,) = [h["header"] for h in reply["request_headers"]["response"]["header_mutation"]["set_headers"]]
    assert header["key"] == "x-gateway-destination-endpoint"


@pytest.mark.parametrize("form", [list, ", ".join], ids=["list", "string"])
def test_picker_chooses_only_from_the_subset_hint(stage, channel, form):
    _, two = map(address_of, stage.models)
    for _ in range(20):
        (reply,) = ask(channel, headers(form([two, "10.9.9.9:8000"])))
        assert reply["dynamic_metadata"]["envoy.lb"]["x-gateway-destination-endpoint"] == two


@pytest.mark.parametrize("subset", [[], ["10.9.9.9:8000"]], ids=["empty", "strangers"])
def test_a_subset_without_a_server_is_answered_503(channel, subset):
    (reply,) = ask(channel, headers(subset))
    assert reply["immediate_response"]["status"] == {"code": "ServiceUnavailable"}


@pytest.mark.parametrize("mode", [None, "FULL_DUPLEX_STREAMED", "STREAMED"])
def test_bodies_pass_unchanged(channel, mode):
    first = headers()
    if mode is not None:
        first["protocol_config"] = {"request_body_mode": mode, "response_body_mode": mode}
    body = {"body": "aGVsbG8=", "end_of_stream": True}
    answer = {"response_headers": {"headers": {"headers": [{"key": ":status", "raw_value": "MjAw"}]}}}
    _, sent, _, back, trailers = ask(
        channel, first, {"request_body": body}, answer, {"response_body": body}, {"response_trailers": {}}
    )
    whole = {} if mode == "STREAMED" else {"response": {"body_mutation": {"streamed_response": body}}}
    assert (sent, back, trailers) == ({"request_body": whole}, {"response_body": whole}, {"response_trailers": {}})


def test_in_flight_count_moves_to_the_server_that_answered(stage, channel):
    """The gateway could not reach the chosen one, and went on to the next."""
    one, two = map(address_of, stage.models)
    served = {"filter_metadata": {"envoy.lb": {"x-gateway-destination-endpoint-served": two}}}
    answer = {
        "response_headers": {"headers": {"headers": [{"key": ":status", "raw_value": "MjAw"}]}},
        "metadata_context": served,
    }

    def messages():
        yield ParseDict(headers([one]), ext.ProcessingRequest())
        yield ParseDict(answer, ext.ProcessingRequest())
        eventually(lambda: stage.in_flight() == {stage.models[1].url: 1})

    assert len(list(ExternalProcessorStub(channel).Process(messages(), timeout=PATIENCE_SECONDS))) == 2
    eventually(lambda: stage.in_flight() == {})


def test_large_body_is_echoed_intact_whether_chunked_or_not(channel):
    body = bytes(range(256)) * 15_000
    pieces = [body[at : at + 1_000_000] for at in range(0, len(body), 1_000_000)]
    for parts in (pieces, [body]):
        messages = [ParseDict(headers(), ext.ProcessingRequest())]
        messages += [ext.ProcessingRequest(request_body={"body": part}) for part in parts]
        _, *replies = ExternalProcessorStub(channel).Process(iter(messages), timeout=PATIENCE_SECONDS)
        sent = [reply.request_body.response.body_mutation.streamed_response.body for reply in replies]
        assert b"".join(sent) == body


@pytest.mark.parametrize("name", ["", "liveness", "readiness", "envoy.service.ext_proc.v3.ExternalProcessor"])
def test_the_health_check_answers(channel, name):
    assert (
        HealthStub(channel).Check(HealthCheckRequest(service=name), timeout=PATIENCE_SECONDS).status
        == HealthCheckResponse.SERVING
    )
    watch = HealthStub(channel).Watch(HealthCheckRequest(service=name), timeout=PATIENCE_SECONDS)
    assert next(watch).status == HealthCheckResponse.SERVING
    watch.cancel()


def test_health_check_of_an_unknown_service_fails(channel):
    with pytest.raises(grpc.RpcError) as refused:
        HealthStub(channel).Check(HealthCheckRequest(service="else"), timeout=PATIENCE_SECONDS)
    assert refused.value.code() == grpc.StatusCode.NOT_FOUND


def test_tls_is_answered_on_the_same_port(stage):
    """As gateways ask for it, with HTTP/2 by ALPN; the certificate is made at start."""
    address = ("127.0.0.1", stage.gateway.picker_port)
    shown = ssl.get_server_certificate(address, timeout=PATIENCE_SECONDS).encode()
    options = [("grpc.ssl_target_name_override", "trimtab-gateway")]
    target = f"{address[0]}:{address[1]}"
    with grpc.secure_channel(target, grpc.ssl_channel_credentials(shown), options) as channel:
        (reply,) = ask(channel, headers())
    assert reply["dynamic_metadata"]["envoy.lb"]["x-gateway-destination-endpoint"] in map(address_of, stage.models)
    context = ssl._create_unverified_context()
    context.set_alpn_protocols(["h2", "http/1.1"])
    with socket.create_connection(address, PATIENCE_SECONDS) as plain, context.wrap_socket(plain) as secure:
        assert secure.selected_alpn_protocol() == "h2"
