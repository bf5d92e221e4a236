"""A request that ends at any stage, in any way, leaves nothing behind in the picker."""

import asyncio
import gc
import json

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.ext_proc import STREAMING, ProxyPeer, header_list
from support.gateway_pools import Pools

from lab.clock import VirtualClock, VirtualEventLoop
from trimtab.balancer.prompt import MAX_BODY_BYTES
from trimtab.contract import Admission
from trimtab_gateway.engines.reading import EngineReading, Reading
from trimtab_gateway.envoy import upload_size
from trimtab_gateway.envoy.protos import ProcessingRequest, UploadSize
from trimtab_gateway.envoy.proxy import MAX_TOTAL_WAIT_SECONDS, UPLOAD_NAMESPACE
from trimtab_gateway.grpc.call import Call
from trimtab_gateway.grpc.frames import Flag, FrameKind, frame
from trimtab_gateway.pool.progress import MAX_GUESS_SECONDS
from trimtab_gateway.stages import ext_proc

INSTANT = 2**-10
PROXY_MEMORY_BYTES = 32 << 20


class Gateway(ProxyPeer):
    """A picker with four services. `full` and `limited` have no room, because one request occupies each."""

    def __init__(self, clock):
        pools = Pools(clock)
        super().__init__(clock, pools.shared)
        pools.directory = self.directory
        self.directory.proxy_buffers.capacity_bytes = PROXY_MEMORY_BYTES
        llm = {"llm": True, "prefix_aware": True, "admission": Admission(first_token_seconds=4.0)}
        self.services = {
            "free": pools.add("free", [1, 2], **llm),
            "full": pools.add("full", [3], **llm),
            "asleep": pools.add("asleep", [], asleep=True, **llm),
            "limited": pools.add("limited", [4], limit=1, admission=Admission(response_seconds=4.0, queue="jobs")),
        }
        self.services["full"].pool.servers[0].record_reading(Reading([EngineReading(slots=1)]), clock.monotonic())
        self.tenants = set()
        self._last_stream = -1
        self.grant_window(1 << 30)
        self.set_stream_window(1 << 30)

    def open(self, path=ext_proc.PATH):
        self._last_stream += 2
        self.start_call(self._last_stream, path, ends=False)
        return self._last_stream

    def start(self, service, is_streamed, *, reports_end=False, method="POST", path="/v1/responses", priority=""):
        """Send the headers of a request whose body has no length, and a report of that body's size."""
        stream = self.open()
        headers = {":method": method, ":path": path, "x-trimtab-service": service, "x-trimtab-priority": priority}
        message = ProcessingRequest(
            request_headers=header_list(headers), protocol_config=STREAMING if is_streamed else {}
        )
        upload = message.metadata_context.filter_metadata.add(key=UPLOAD_NAMESPACE)
        upload.value.fields.add(key="id").value.string_value = str(stream)
        if reports_end:
            upload.value.fields.add(key="reports_end")
        self.send(message, stream)
        self.report_upload(stream, 64)
        return stream

    def report_upload(self, stream, kibibytes):
        report = self.open(upload_size.PATH)
        self.send(UploadSize(upload_id=str(stream), kibibytes=kibibytes), report)
        self.send_bytes(frame(FrameKind.DATA, Flag.END_STREAM, report))

    def submit(self, service, is_streamed, *, priority="", **fields):
        """Send a whole request."""
        stream = self.start(service, is_streamed, priority=priority)
        body = json.dumps({"input": f"{stream} ".ljust(5000, "x"), "stream": True, **fields}).encode()
        self.send(ProcessingRequest(request_body={"body": body, "end_of_stream": True}), stream)
        return stream

    def respond(self, stream):
        headers = header_list({":status": "200", "content-type": "text/event-stream"})
        self.send(ProcessingRequest(response_headers=headers), stream)
        return stream

    def send_part_of_body(self, stream, size_bytes, *, missing_bytes=0):
        self.send(ProcessingRequest(request_body={"body": bytes(size_bytes)}), stream, missing_bytes=missing_bytes)
        return stream

    def note_tenants(self):
        for service in self.services.values():
            self.tenants.update(waiter.tenant for waiter in service.hold_queue.waiters)

    def held(self):
        resources = self.leaked_resources()
        del resources["connections"]
        return resources


def wait_for_previous_response(gateway, is_streamed):
    gateway.picker.awaiting_response_id.add("of another request")
    stream = gateway.submit("free", is_streamed, previous_response_id="resp_1")
    gateway.picker.awaiting_response_id.discard("of another request")
    return stream


def send_half_of_headers(gateway, _):
    stream = gateway.open()
    gateway.send(ProcessingRequest(request_headers=header_list({})), stream, missing_bytes=1)
    return stream


def send_first_token(gateway, is_streamed):
    stream = gateway.respond(gateway.submit("free", is_streamed))
    gateway.send(ProcessingRequest(response_body={"body": b"data: {}\n\n"}), stream)
    return stream


STAGES = {
    "half of the headers": (send_half_of_headers, "bytes"),
    "the body for its model": (lambda g, streamed: g.start("", streamed), "uploads"),
    "a search for its model": (lambda g, streamed: g.submit("", streamed, model="new"), "waiting"),
    "the list of models": (lambda g, streamed: g.start("", streamed, method="GET", path="/v1/models"), "deadlines"),
    "the end of its upload": (lambda g, _: g.start("limited", False, reports_end=True), "uploads"),
    "a cold start": (lambda g, streamed: g.start("asleep", streamed), "waiting"),
    "half of the body": (
        lambda g, streamed: g.send_part_of_body(g.start("free", streamed), 40_000, missing_bytes=100),
        "bytes",
    ),
    "a body that is too large": (
        lambda g, _: g.send_part_of_body(g.start("free", False), MAX_BODY_BYTES + (1 << 17), missing_bytes=1 << 22),
        "proxy bytes",
    ),
    "the rest of a streamed body": (lambda g, _: g.send_part_of_body(g.start("free", True), 900), "collected bytes"),
    "the previous response": (wait_for_previous_response, "deadlines"),
    "room in an engine": (lambda g, streamed: g.submit("full", streamed), "waiting"),
    "room for low priority": (lambda g, streamed: g.submit("full", streamed, priority="low"), "low priority"),
    "a slot": (lambda g, streamed: g.start("limited", streamed), "waiting"),
    "the response": (lambda g, streamed: g.submit("free", streamed), "first tokens"),
    "the first token": (lambda g, streamed: g.respond(g.submit("free", streamed)), "on engines"),
    "the end of the response": (send_first_token, "assignments"),
    "a cache reset on the other servers": (
        lambda g, streamed: g.respond(g.start("free", streamed, path="/reset_prefix_cache")),
        "assignments",
    ),
}
"""What a request may be waiting for: how to get it there, and one thing that it then holds."""


async def time_out(gateway, stream):
    """Let every limit pass, after which the proxy has an answer or gives up."""
    gateway.directory.shared.clock.advance(MAX_TOTAL_WAIT_SECONDS)
    gateway.picker.poll()
    await asyncio.get_running_loop().advance(INSTANT)
    gateway.reset(stream)


async def disconnect(gateway, stream):
    gateway.reset(stream)


async def half_close(gateway, stream):
    gateway.send_bytes(frame(FrameKind.DATA, Flag.END_STREAM, stream))


async def outgrow_the_proxy(gateway, stream):
    gateway.report_upload(stream, PROXY_MEMORY_BYTES)
    gateway.reset(stream)


async def exhaust_the_picker(gateway, stream):
    gateway.peers.buffered_bytes += 1 << 30
    gateway.send_bytes(frame(FrameKind.DATA, 0, stream, b"\0"))
    gateway.peers.buffered_bytes -= 1 << 30
    gateway.reset(stream)


async def shut_down(gateway, stream):
    gateway.picker.refuse_all()
    gateway.reset(stream)


ENDINGS = [disconnect, half_close, time_out, outgrow_the_proxy, exhaust_the_picker, shut_down]


@pytest.fixture(autouse=True)
def _servers_never_answer(monkeypatch):
    async def hang(*_, **__):
        await asyncio.Event().wait()

    monkeypatch.setattr("trimtab_gateway.services.fleet_commands.client.request", hang)


def run(scenario):
    """Run `scenario(gateway)` beside the requests that fill two services, and check that nothing else remains."""
    clock = VirtualClock()

    async def main():
        loop = asyncio.get_running_loop()
        gateway = Gateway(clock)
        rounds = [asyncio.create_task(service.exchange.run()) for service in gateway.services.values()]
        gateway.occupants = [gateway.submit("full", False), gateway.start("limited", False)]
        await loop.advance(INSTANT)
        await scenario(gateway)
        for stream in gateway.occupants:
            gateway.reset(stream)
        clock.advance(MAX_GUESS_SECONDS)  # for which a plain server may go on
        await loop.advance(1.0)
        assert gateway.held() == {}
        assert not any(tenant.open_requests or tenant.work_in_flight for tenant in gateway.tenants)
        assert not any(task.done() for task in rounds)
        assert not any("internal" in each.headers.get("grpc-message", "") for each in gateway.answers.values())

    with asyncio.Runner(loop_factory=lambda: VirtualEventLoop(clock, auto_advance=False)) as runner:
        runner.run(main())


@pytest.mark.parametrize("is_streamed", [False, True], ids=["bundled Envoy", "streaming proxy"])
@pytest.mark.parametrize("stage", STAGES)
def test_a_disconnect_releases_what_each_stage_holds_at_once(stage, is_streamed):
    async def scenario(gateway):
        enter, resource = STAGES[stage]
        before = repr(gateway.held().get(resource))
        stream = enter(gateway, is_streamed)
        assert repr(gateway.held().get(resource)) != before
        gateway.reset(stream)
        await asyncio.get_running_loop().advance(0.1)
        assert repr(gateway.held().get(resource)) == before

    run(scenario)


@pytest.mark.parametrize(
    ("length", "is_streamed", "is_free"),
    [("10", False, True), ("", False, False), ("10", True, True)],
    ids=["with a length", "a stream", "through the picker"],
)
def test_a_response_with_a_length_frees_its_slot_a_second_after_its_headers(length, is_streamed, is_free):
    async def scenario(gateway):
        service = gateway.services["limited"]
        gateway.reset(gateway.respond(gateway.occupants[1]))
        first, second = (gateway.start("limited", each) for each in (is_streamed, False))
        await asyncio.get_running_loop().advance(INSTANT)
        headers = {":status": "200"} | ({"content-length": length} if length else {})
        gateway.send(ProcessingRequest(response_headers=header_list(headers)), first)
        await asyncio.get_running_loop().advance(0.99)
        assert len(service.hold_queue) == 1
        await asyncio.get_running_loop().advance(0.02)
        assert len(service.hold_queue) == (not is_free)
        gateway.send(ProcessingRequest(response_trailers={}), first)
        assert gateway.replies(first)[-1].HasField("response_trailers")
        for stream in (first, second):
            gateway.reset(stream)

    run(scenario)


REQUESTS = st.tuples(
    st.sampled_from(list(STAGES)),
    st.booleans(),
    st.sampled_from(ENDINGS),
    st.sampled_from([0.0, INSTANT, 0.5]),
    st.integers(0, 5),
)
"""All is drawn in advance. Hypothesis may abort an example at any draw, which would leave its handlers open."""


@pytest.mark.slow
@given(st.lists(REQUESTS, min_size=1, max_size=6))
def test_requests_that_end_at_any_stage_in_any_way_leave_no_buffer_permit_waiter_or_count(requests):
    async def scenario(gateway):
        open_requests = []
        for stage, is_streamed, end, pause_seconds, position in requests:
            open_requests.insert(position, (end, STAGES[stage][0](gateway, is_streamed)))
            gateway.note_tenants()
            await asyncio.get_running_loop().advance(pause_seconds)
        for end, stream in open_requests:
            await end(gateway, stream)

    run(scenario)


@pytest.mark.parametrize("stage", ["a cold start", "room in an engine", "the end of the response"])
def test_a_closed_call_is_freed_without_the_garbage_collector(stage):
    def count_calls():
        return sum(isinstance(each, Call) for each in gc.get_objects())

    async def scenario(gateway):
        before = count_calls()
        gateway.reset(STAGES[stage][0](gateway, False))
        await asyncio.get_running_loop().advance(0.1)
        assert count_calls() == before

    gc.disable()
    try:
        run(scenario)
    finally:
        gc.enable()


def test_a_handler_that_is_closed_after_its_event_loop_releases_everything():
    async def open_stream():
        gateway = Gateway(VirtualClock())
        gateway.respond(gateway.submit("free", False))
        return gateway

    gateway = asyncio.run(open_stream())
    assert gateway.held()["assignments"]
    gateway.disconnect()
    assert gateway.leaked_resources() == {}
