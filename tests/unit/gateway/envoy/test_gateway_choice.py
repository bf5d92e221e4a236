"""What the picker makes of what gateways say, message by message."""

import pytest
from envoy.config.endpoint.v3.endpoint_pb2 import ClusterLoadAssignment
from envoy.service.accesslog.v3 import als_pb2
from envoy.service.discovery.v3 import discovery_pb2
from envoy.service.ext_proc.v3 import external_processor_pb2
from google.protobuf.json_format import MessageToDict
from grpc_health.v1 import health_pb2

from lab.clients.http2 import Peer, grpc_message
from lab.clock import VirtualClock
from trimtab_gateway.envoy import messages_pb2
from trimtab_gateway.envoy.body_modes import FULL_DUPLEX_STREAMED
from trimtab_gateway.envoy.protos import ProcessingRequest
from trimtab_gateway.envoy.proxy import SERVED
from trimtab_gateway.envoy.replies import DESTINATION
from trimtab_gateway.grpc.frames import Flag, FrameKind, frame
from trimtab_gateway.stages.ext_proc import PATH

BROKEN = "10.0.0.1:8000"
REAL = {
    name: kind for m in (external_processor_pb2, als_pb2, discovery_pb2, health_pb2) for name, kind in vars(m).items()
}


def entry(key, value):
    return {"key": key, "value": value}


class Gateway:
    """Sends one request after the other. One server may always fail."""

    def __init__(self, broken=""):
        self.peer, self._number, self._broken = Peer(VirtualClock()), -1, broken

    def request(self, served="", **headers):
        """Which server was chosen."""
        self._number += 2
        named = [{"key": name.replace("_", "-"), "raw_value": value.encode()} for name, value in headers.items()]
        said = ProcessingRequest(request_headers={"headers": {"headers": named}})
        self.peer.start_call(self._number, PATH, said.SerializeToString(), ends=False)
        answer = external_processor_pb2.ProcessingResponse.FromString(self.peer.answers[self._number].body[5:])
        chosen = answer.dynamic_metadata["envoy.lb"][DESTINATION]
        status = b"503" if chosen == self._broken else b"200"
        said = ProcessingRequest(response_headers={"headers": {"headers": [{"key": ":status", "raw_value": status}]}})
        if served:
            fields = [entry(SERVED, {"string_value": served})]
            said.metadata_context.filter_metadata.add(key="envoy.lb", value={"fields": fields})
        self.peer.send_bytes(
            frame(FrameKind.DATA, Flag.END_STREAM, self._number, grpc_message(said.SerializeToString()))
        )
        self.peer.grant_window(1000)
        return chosen


def test_failing_server_loses_its_share_when_the_gateway_reports_no_servers():
    gateway = Gateway(BROKEN)
    assert [gateway.request() for _ in range(300)].count(BROKEN) < 30


def test_error_without_a_server_is_ignored_if_the_gateway_normally_reports_one():
    gateway = Gateway(BROKEN)
    gateway.request(served="10.0.0.2:8000")
    assert [gateway.request() for _ in range(300)].count(BROKEN) > 60


@pytest.mark.parametrize("name", ["x_session_id", "X_Session_Id", "X_SESSION_ID"])
def test_session_header_is_case_insensitive(name):
    gateway = Gateway()
    homes = [{gateway.request(**{name: f"chat {n}"}) for _ in range(5)} for n in range(12)]
    assert (set(map(len, homes)), len(set.union(*homes))) == ({1}, 2)


def test_protobuf_fields_match_envoys_definitions():
    """Each field has the number and the kind that it has there."""
    declared = messages_pb2.DESCRIPTOR.message_types_by_name
    checked = set()
    left = [(declared[name], REAL[name].DESCRIPTOR) for name in declared if name in REAL]
    left.append((declared["ClusterLoadAssignment"], ClusterLoadAssignment.DESCRIPTOR))
    while left:
        ours, theirs = left.pop()
        checked.add(ours.name)
        for field in ours.fields:
            real = theirs.fields_by_name[field.name]
            assert (field.number, field.is_repeated) == (real.number, real.is_repeated)
            if field.message_type is None:
                assert field.type in (real.type, field.TYPE_INT32 if real.type == field.TYPE_ENUM else None)
            elif field.message_type.name not in checked:
                left.append((field.message_type, real.message_type))
    assert checked == set(declared) - {"FirstToken", "UploadSize"}  # which are our own


def test_eds_response_parses_with_envoys_definitions():
    peer, kind = Peer(), "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment"
    asked = discovery_pb2.DiscoveryRequest(resource_names=["servers"], type_url=kind)
    peer.start_call(
        1, b"/envoy.service.endpoint.v3.EndpointDiscoveryService/StreamEndpoints", asked.SerializeToString(), ends=False
    )
    answer = discovery_pb2.DiscoveryResponse.FromString(peer.answers[1].body[5:])
    servers = ClusterLoadAssignment()
    assert answer.resources[0].Unpack(servers)
    found = MessageToDict(servers)["endpoints"][0]["lbEndpoints"]
    assert [each["endpoint"]["address"]["socketAddress"]["address"] for each in found] == ["10.0.0.1", "10.0.0.2"]
    peer.send_bytes(
        frame(
            FrameKind.DATA,
            0,
            1,
            grpc_message(discovery_pb2.DiscoveryRequest(response_nonce=answer.nonce).SerializeToString()),
        )
    )
    peer.followers.push_updates()
    assert len(peer.answers[1].body) == 5 + answer.ByteSize(), "told again only when they change"


@pytest.mark.parametrize(
    ("chunk", "is_complete"),
    [(b'data: {"error": {"code": 500}}\n\n', True), (b"data: {}\n\n", False)],
    ids=["error event", "cut"],
)
def test_failed_streams_are_recognized_where_bodies_pass_through_the_picker(chunk, is_complete):
    peer = Peer(VirtualClock())
    headers = [{"key": ":status", "raw_value": b"200"}, {"key": "content-type", "raw_value": b"text/event-stream"}]
    chosen = []
    for number in range(1, 600, 2):
        first = ProcessingRequest(request_headers={}, protocol_config={"response_body_mode": FULL_DUPLEX_STREAMED})
        peer.start_call(number, PATH, first.SerializeToString(), ends=False)
        answer = external_processor_pb2.ProcessingResponse.FromString(peer.answers[number].body[5:])
        chosen.append(answer.dynamic_metadata["envoy.lb"][DESTINATION])
        is_broken = chosen[-1] == BROKEN
        body = {"body": chunk if is_broken else b"data: [DONE]\n\n", "end_of_stream": is_complete or not is_broken}
        rest = [
            ProcessingRequest(response_headers={"headers": {"headers": headers}}),
            ProcessingRequest(response_body=body),
        ]
        peer.send_bytes(
            frame(FrameKind.DATA, Flag.END_STREAM, number, b"".join(grpc_message(m.SerializeToString()) for m in rest))
        )
        peer.grant_window(1000)
    assert chosen.count(BROKEN) < 30
