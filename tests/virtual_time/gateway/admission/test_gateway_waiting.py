"""The gateway holds requests after scale to zero until Envoy knows a server, within a time and a count limit."""

from base64 import b64encode

import pytest
from envoy.service.discovery.v3 import discovery_pb2
from google.protobuf.json_format import MessageToDict
from support.ext_proc import ProxyPeer

from lab.clients.http2 import grpc_message
from trimtab.contract import Endpoint, ranking_document
from trimtab_gateway.admission.wait_plan import MAX_WAIT_SECONDS
from trimtab_gateway.envoy.protos import ProcessingRequest
from trimtab_gateway.grpc.frames import FrameKind, frame
from trimtab_gateway.services.service import Shared
from trimtab_gateway.stages.ext_proc import PATH

EDS = b"/envoy.service.endpoint.v3.EndpointDiscoveryService/StreamEndpoints"
HEADERS = ProcessingRequest(request_headers={}).SerializeToString()
BODY = ProcessingRequest(request_body={"body": b"x" * 5000}).SerializeToString()
INSTANT = 2**-10
"""A step that is exact in floating point, and shorter than anything that the gateway measures."""


class Service(ProxyPeer):
    """A gateway's connection to a picker, and the ranking that this reads."""

    def __init__(self, clock, requests=1000, **settings):
        super().__init__(clock, Shared(clock=clock, **settings))
        self._clock = clock
        self.waiting._max_requests = requests
        self._seq = 0

    def publish(self, *names, **more):
        self._seq += 1
        rows = [Endpoint(name, name, rank, 1 / len(names), "serving") for rank, name in enumerate(names, 1)]
        document = ranking_document(
            policy="models/fuzz",
            seq=self._seq,
            published_at=self._clock.time(),
            valid_for=3600.0,
            limit=None,
            panic=False,
            endpoints=rows,
            **more,
        )
        assert self.balancer._ranking_cache.offer(document, self._clock.time())

    def look(self):
        self.picker.poll()

    def look_after(self, seconds):
        self._clock.advance(seconds)
        self.look()

    def said(self, number):
        """Each answer to one request, by its kind."""
        return [MessageToDict(each, preserving_proto_field_name=True) for each in self.replies(number)]


def test_requests_wait_for_the_first_server_in_their_order(clock):
    service = Service(clock)
    service.publish(asleep=True)
    for number in (1, 3, 5):
        service.start_call(number, PATH, HEADERS, ends=False)
        assert service.said(number) == [{"override_message_timeout": "3600s"}]
    service.look()
    service.publish("http://10.0.0.1:8000")
    service.look()
    for number in (1, 3, 5):
        (_, choice) = service.said(number)
        assert choice["dynamic_metadata"]["envoy.lb"]["x-gateway-destination-endpoint"] == "10.0.0.1:8000"
    assert service.balancer.status().in_flight == {"http://10.0.0.1:8000": 3}
    service.disconnect()
    assert not service.leaked_resources()


def test_requests_are_held_until_the_proxy_acknowledges_the_server(clock):
    service = Service(clock)
    service.publish(asleep=True)
    service.start_call(
        1, EDS, discovery_pb2.DiscoveryRequest(resource_names=["servers"]).SerializeToString(), ends=False
    )

    def agree():
        answers = service.answers[1].body
        while (end := 5 + int.from_bytes(answers[1:5], "big")) < len(answers):
            answers = answers[end:]
        newest = discovery_pb2.DiscoveryResponse.FromString(answers[5:])
        again = discovery_pb2.DiscoveryRequest(resource_names=["servers"], response_nonce=newest.nonce)
        service.send_bytes(frame(FrameKind.DATA, 0, 1, grpc_message(again.SerializeToString())))

    agree()
    service.look()
    service.publish("http://10.0.0.1:8000")
    service.start_call(3, PATH, HEADERS, ends=False)  # not even one that has not seen it asleep
    service.look()
    service.look()
    assert len(service.said(3)) == 1
    agree()
    service.look()
    assert len(service.said(3)) == 2


@pytest.mark.parametrize(
    ("wake_seconds", "says"),
    [(None, "10"), (25.0, "25"), (400.0, "60"), (0.5, "1")],
    ids=["unknown", "known", "long", "short"],
)
def test_full_hold_queue_answers_503_with_retry_after(clock, wake_seconds, says):
    service = Service(clock, requests=1)
    service.publish(asleep=True, wake_seconds=wake_seconds)
    service.start_call(1, PATH, HEADERS, ends=False)
    service.start_call(3, PATH, HEADERS, ends=False)
    (refused,) = service.said(3)
    assert refused["immediate_response"]["status"] == {"code": "ServiceUnavailable"}
    _content_type, option = refused["immediate_response"]["headers"]["set_headers"]
    assert option["header"] == {"key": "retry-after", "raw_value": b64encode(says.encode()).decode()}


def test_each_held_request_is_refused_exactly_ten_minutes_after_it_arrived(clock):
    service = Service(clock)
    service.publish(asleep=True)
    service.start_call(1, PATH, HEADERS, ends=False)
    service.look_after(100)
    service.start_call(3, PATH, HEADERS, ends=False)

    def refused():
        return [number for number in (1, 3) if "immediate_response" in service.said(number)[-1]]

    service.look_after(500 - INSTANT)
    assert refused() == []
    service.look_after(INSTANT)
    assert refused() == [1]
    service.look_after(100 - INSTANT)
    assert refused() == [1]
    service.look_after(INSTANT)
    assert refused() == [1, 3]
    assert len(service.waiting) == 0


def test_a_request_is_refused_before_the_proxy_gives_up_whatever_its_stages_allow(clock):
    service = Service(clock, wait_seconds=2 * MAX_WAIT_SECONDS)  # as a model search and a hold queue in a row
    service.publish(asleep=True)
    service.start_call(1, PATH, HEADERS, ends=False)
    service.look_after(MAX_WAIT_SECONDS)
    assert service.said(1) == [{"override_message_timeout": "3600s"}]
    service.look_after(3590 - MAX_WAIT_SECONDS)
    assert service.said(1)[-1]["immediate_response"]["status"] == {"code": "ServiceUnavailable"}
    service.disconnect()
    assert not service.leaked_resources()


@pytest.mark.parametrize("step_seconds", [-3600, 3600])
def test_a_wall_clock_step_does_not_change_how_long_a_request_is_held(clock, step_seconds):
    service = Service(clock)
    service.publish(asleep=True)
    service.start_call(1, PATH, HEADERS, ends=False)
    clock.step_wall_clock(step_seconds)
    service.look_after(600 - INSTANT)
    assert len(service.waiting) == 1
    service.look_after(INSTANT)
    assert len(service.waiting) == 0


def test_held_requests_are_released_after_five_seconds_if_the_proxy_never_acknowledges_the_servers(clock):
    service = Service(clock)
    service.publish(asleep=True)
    service.start_call(
        1, EDS, discovery_pb2.DiscoveryRequest(resource_names=["servers"]).SerializeToString(), ends=False
    )
    service.start_call(3, PATH, HEADERS, ends=False)
    service.look_after(30)
    service.publish("http://10.0.0.1:8000")
    service.look()
    service.look_after(5)
    assert len(service.said(3)) == 1
    service.look_after(INSTANT)
    assert "request_headers" in service.said(3)[1]


@pytest.mark.parametrize(("elapsed_seconds", "retry_after"), [(0, 25), (10, 15), (10.5, 15), (24, 1), (100, 1)])
def test_retry_after_counts_down_from_the_first_held_request(clock, elapsed_seconds, retry_after):
    service = Service(clock)
    service.publish(asleep=True, wake_seconds=25.0)
    service.look_after(50)  # the cold start only begins with the first request
    service.start_call(1, PATH, HEADERS, ends=False)
    service.look_after(elapsed_seconds)
    service.start_call(3, PATH, HEADERS, ends=False)
    assert service.waiting.cold_start.retry_after(clock.monotonic()) == retry_after


def test_disconnected_client_leaves_the_hold_queue(clock):
    service = Service(clock)
    service.publish(asleep=True)
    service.start_call(1, PATH, HEADERS, ends=False)
    assert len(service.waiting) == 1
    service.send_bytes(frame(FrameKind.RST_STREAM, 0, 1, bytes(4)))
    assert len(service.waiting) == 0


def test_body_received_while_held_is_echoed_after_the_routing_response(clock):
    """Other gateways send it along."""
    service = Service(clock)
    service.publish(asleep=True)
    service.start_call(1, PATH, HEADERS, BODY, BODY, ends=False)
    assert len(service.said(1)) == 1
    service.publish("http://10.0.0.1:8000")
    service.look()
    assert [next(iter(answer)) for answer in service.said(1)[1:]] == ["request_headers", "request_body", "request_body"]
    service.disconnect()
    assert not service.leaked_resources()


def test_requests_are_not_held_unless_the_service_is_scaled_to_zero(clock):
    service = Service(clock)
    service.publish()
    service.start_call(1, PATH, HEADERS, ends=False)
    (answer,) = service.said(1)
    assert answer["immediate_response"]["details"] == "no_server"
    assert "retry-after" not in str(answer)


def test_bodies_of_held_requests_stay_within_the_memory_limit(clock):
    service = Service(clock)
    service.publish(asleep=True)
    large = ProcessingRequest(request_body={"body": bytes(1 << 20)}).SerializeToString()
    for number in range(1, 2 * 80, 2):
        service.start_call(number, PATH, HEADERS, large, ends=False)
    assert service.peers.buffered_bytes <= 64 << 20
    assert any(answer.ended for answer in service.answers.values())
    service.disconnect()
    assert not service.leaked_resources()
