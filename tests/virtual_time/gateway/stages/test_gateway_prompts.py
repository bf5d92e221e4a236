"""How the picker obtains a prompt from the proxy, message by message and in virtual time."""

import asyncio
import json

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.ext_proc import STREAMING, ProxyPeer
from support.gateway_pools import change_settings

from lab.clock import VirtualClock, VirtualEventLoop
from trimtab.balancer.base import RESPONSE_RECORD_WAIT_SECONDS, selector_of
from trimtab.contract import Endpoint, ranking_document
from trimtab_gateway.envoy.protos import ProcessingRequest
from trimtab_gateway.envoy.replies import DESTINATION
from trimtab_gateway.grpc import budget, writer
from trimtab_gateway.grpc.frames import MAX_FRAME_BYTES, Flag, FrameKind, frame
from trimtab_gateway.request import body as request_body
from trimtab_gateway.stages import body_transfer, ext_proc

SERVERS = ("http://10.0.0.1:8000", "http://10.0.0.2:8000")
BUNDLED = {}
BODY = json.dumps({"prompt": "x" * 2000}).encode()
MARGIN_SECONDS = 0.02


def headers(modes, path="/v1/completions"):
    pairs = [{"key": ":method", "raw_value": b"POST"}, {"key": ":path", "raw_value": path.encode()}]
    return ProcessingRequest(request_headers={"headers": {"headers": pairs}}, protocol_config=modes)


def chunk(data, last=False):
    return ProcessingRequest(request_body={"body": data, "end_of_stream": last})


class Proxy(ProxyPeer):
    """A proxy's connection to a picker for two LLM servers."""

    def __init__(self, clock, **flags):
        super().__init__(clock)
        rows = [Endpoint(name, name, 1, 0.5, "serving") for name in SERVERS]
        fields = {"seq": 1, "published_at": clock.time(), "valid_for": 3600, "limit": None, "panic": False}
        flags = flags or {"llm": True, "prefix_aware": True}
        document = ranking_document(policy=self.balancer.policy, endpoints=rows, **fields, **flags)
        assert self.balancer._ranking_cache.offer(document, clock.time())

    def open(self, message, stream=1):
        self.start_call(stream, ext_proc.PATH, message.SerializeToString(), ends=False)

    def kinds(self, stream=1):
        return [reply.WhichOneof("response") or "timeout" for reply in self.replies(stream)]

    def echoed(self, stream=1):
        chunks = [reply.request_body.response.body_mutation.streamed_response for reply in self.replies(stream)]
        return b"".join(each.body for each in chunks), [each.end_of_stream for each in chunks].count(True)


def run(scenario, **flags):
    """Run `scenario(proxy, advance)` on a virtual event loop, and check that closing the connection frees all."""
    clock = VirtualClock()

    async def main():
        proxy = Proxy(clock, **flags)
        await scenario(proxy, asyncio.get_running_loop().advance)
        proxy.disconnect()
        await asyncio.get_running_loop().advance(1.0)
        assert not proxy.leaked_resources()
        assert not proxy.directory.shared.assignments
        assert not selector_of(proxy.balancer).work_in_flight()

    with asyncio.Runner(loop_factory=lambda: VirtualEventLoop(clock, auto_advance=False)) as runner:
        runner.run(main())


@pytest.mark.parametrize(
    ("flags", "path", "asks"),
    [
        pytest.param({}, "/v1/completions", True, id="a prompt"),
        pytest.param({}, "/v1/embeddings", False, id="another path"),
        pytest.param({"llm": True}, "/v1/completions", False, id="turned off"),
        pytest.param({"llm": False}, "/v1/completions", False, id="another kind of service"),
    ],
)
def test_the_picker_asks_only_for_prompts(flags, path, asks):
    async def scenario(proxy, _):
        proxy.open(headers(BUNDLED, path))
        (reply,) = proxy.replies()
        assert reply.HasField("mode_override") == asks
        assert f"http://{reply.dynamic_metadata['envoy.lb'][DESTINATION]}" in SERVERS
        assert sum(proxy.balancer.status().in_flight.values()) == (not asks)

    run(scenario, **flags)


@pytest.mark.parametrize(
    ("modes", "seconds"),
    [
        pytest.param(STREAMING, body_transfer.UPLOAD_SECONDS, id="a slow upload"),
        pytest.param(None, body_transfer.UNANNOUNCED_BODY_SECONDS, id="a proxy that states no mode"),
    ],
)
def test_a_body_that_does_not_arrive_in_time_is_routed_by_load_and_stays_intact(modes, seconds):
    async def scenario(proxy, advance):
        proxy.open(headers(modes))
        proxy.send(chunk(BODY[:100]))
        await advance(seconds - MARGIN_SECONDS)
        assert proxy.kinds() == []
        await advance(2 * MARGIN_SECONDS)
        assert proxy.kinds() == ["request_headers", "request_body"]
        proxy.send(chunk(BODY[100:], last=True))
        assert proxy.echoed() == (BODY, 1)

    run(scenario)


def test_trailers_end_a_streamed_prompt():
    async def scenario(proxy, _):
        proxy.open(headers(STREAMING))
        proxy.send(chunk(BODY))
        proxy.send(ProcessingRequest(request_trailers={}))
        assert proxy.kinds() == ["request_headers", "request_body", "request_trailers"]
        assert proxy.echoed() == (BODY, 0)
        assert selector_of(proxy.balancer).work_in_flight()

    run(scenario)


def test_prompts_beyond_the_shared_budget_are_routed_by_load_at_once(monkeypatch):
    monkeypatch.setattr(request_body, "MAX_COLLECTED_BYTES", 3000)

    async def scenario(proxy, _):
        for stream in (1, 3):
            proxy.open(headers(STREAMING), stream)
            proxy.send(chunk(BODY[:-1]), stream)
        assert (proxy.kinds(1), proxy.kinds(3)) == ([], ["request_headers", "request_body"])

    run(scenario)


@pytest.mark.parametrize("is_reported", [True, False], ids=["another gateway reports it", "no gateway reports it"])
def test_a_follow_up_to_an_unknown_response_waits_briefly(is_reported):
    async def scenario(proxy, advance):
        proxy.open(headers(BUNDLED, "/v1/responses"))
        proxy.send(chunk(b'{"previous_response_id": "resp_1"}', last=True))
        await advance(RESPONSE_RECORD_WAIT_SECONDS / 2)
        assert proxy.kinds() == ["request_headers", "timeout"]
        if is_reported:
            selector_of(proxy.balancer).record_response(SERVERS[1], "resp_1")
        await advance(MARGIN_SECONDS + (0.0 if is_reported else RESPONSE_RECORD_WAIT_SECONDS / 2))
        assert proxy.kinds()[-1] == "request_body"
        metadata = proxy.replies()[-1].dynamic_metadata["envoy.lb"]
        assert not is_reported or (metadata[DESTINATION], metadata["trimtab-may-retry"]) == ("10.0.0.2:8000", "no")

    run(scenario)


LARGE_BODY = json.dumps({"prompt": "x" * budget.LARGE_MESSAGE_BYTES}).encode()


def test_large_prompts_give_way_to_other_requests_and_to_each_other():
    async def scenario(proxy, _):
        def routed():
            return [stream for stream in (1, 3, 5, 7) if "request_body" in proxy.kinds(stream)]

        for stream, body in {1: LARGE_BODY, 3: LARGE_BODY, 5: LARGE_BODY, 7: BODY}.items():
            proxy.open(headers(BUNDLED), stream)
            proxy.send(chunk(body, last=True), stream)
        proxy.send_bytes(frame(FrameKind.RST_STREAM, 0, 3, bytes(4)))
        for expected in ([7], [1, 7], [1, 7], [1, 5, 7]):
            assert routed() == expected
            await asyncio.sleep(0)

    run(scenario)


def test_a_large_prompt_is_answered_even_if_the_proxy_stops_sending_after_it():
    async def scenario(proxy, _):
        proxy.open(headers(BUNDLED))
        proxy.send(chunk(LARGE_BODY, last=True))
        proxy.send_bytes(frame(FrameKind.DATA, Flag.END_STREAM, 1))
        assert proxy.kinds() == ["request_headers", "request_body"]

    run(scenario)


def test_an_ordinary_message_does_not_wait_for_the_budget_of_large_ones():
    receiving = budget.ReceiveBudget()
    sizes = [budget.BUDGET_BYTES, budget.BUDGET_BYTES, 30_000]
    assert [receiving.reserve(object(), size) for size in sizes] == [True, False, True]


def test_a_prompt_that_the_picker_has_no_memory_for_is_refused_and_not_passed_on(monkeypatch):
    monkeypatch.setattr(writer, "MAX_BUFFERED_BYTES", MAX_FRAME_BYTES)

    async def scenario(proxy, _):
        proxy.open(headers(BUNDLED))
        proxy.send(chunk(LARGE_BODY, last=True))
        assert proxy.replies()[-1].immediate_response.status.code == 503
        assert proxy.answers[1].headers["grpc-status"] == "0"

    run(scenario)


def test_without_a_stated_slo_a_prompt_that_the_picker_has_no_memory_for_is_left_to_envoy(monkeypatch):
    monkeypatch.setattr(writer, "MAX_BUFFERED_BYTES", MAX_FRAME_BYTES)

    async def scenario(proxy, _):
        change_settings(proxy.service.pool, has_stated_slo=False)
        proxy.open(headers(BUNDLED))
        proxy.send(chunk(LARGE_BODY, last=True))
        assert proxy.kinds() == ["request_headers"]
        assert proxy.answers[1].headers["grpc-status"] == "8"

    run(scenario)


STATUS_200 = {"headers": {"headers": [{"key": ":status", "raw_value": b"200"}]}}
STEPS = st.sampled_from(
    [
        headers(BUNDLED),
        chunk(BODY),
        chunk(BODY, last=True),
        chunk(b"", last=True),
        chunk(b'{"previous_response_id": "resp_1"}', last=True),
        ProcessingRequest(request_trailers={}),
        ProcessingRequest(response_headers=STATUS_200),
        ProcessingRequest(response_body={"body": b'{"id": "resp_1"}', "end_of_stream": True}),
        ProcessingRequest(),
        0.1,
        60.0,
    ]
)


@pytest.mark.slow
@given(st.sampled_from([BUNDLED, STREAMING, None]), st.lists(STEPS, max_size=6))
def test_no_order_of_messages_leaks_a_count_or_memory(modes, steps):
    async def scenario(proxy, advance):
        proxy.open(headers(modes, "/v1/responses"))
        for step in steps:
            if isinstance(step, float):
                await advance(step)
            else:
                proxy.send(step)
        assert sum(proxy.balancer.status().in_flight.values()) <= 1

    run(scenario)
