"""The hold queue's deadlines, order and overload handling, in virtual time and without Redis."""

import asyncio
import json
from collections import Counter
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.ext_proc import STREAMING, ProxyPeer, header_list
from support.gateway_pools import change_settings

from lab.clients.http2 import grpc_message
from lab.clock import VirtualClock, VirtualEventLoop
from trimtab.contract import Admission, Endpoint, ranking_document
from trimtab_gateway.admission.order import OVERTAKING_SECONDS
from trimtab_gateway.admission.refusal import PATIENT_WAIT_SECONDS
from trimtab_gateway.engines.reading import EngineReading, Reading
from trimtab_gateway.envoy.protos import ProcessingRequest
from trimtab_gateway.envoy.replies import DESTINATION
from trimtab_gateway.grpc import writer
from trimtab_gateway.grpc.frames import FrameKind, frame
from trimtab_gateway.pool.progress import MAX_GUESS_SECONDS
from trimtab_gateway.pool.server import MAX_STALL_SECONDS
from trimtab_gateway.request import body as request_body
from trimtab_gateway.stages import ext_proc
from trimtab_gateway.stages.body_transfer import UPLOAD_SECONDS

INSTANT = 2**-10
WEB = {"limit": 1, "admission": Admission(response_seconds=4.0, queue="jobs")}
LLM = {"llm": True, "prefix_aware": True, "admission": Admission(first_token_seconds=4.0)}


class Proxy(ProxyPeer):
    """A proxy that streams bodies through the picker. Requests are named by their stream ids."""

    def __init__(self, clock):
        super().__init__(clock)
        self._clock = clock
        self._seq = 0
        self._last_stream = -1
        self.bodies = {}
        self.grant_window(1 << 30)
        self.set_stream_window(1 << 30)

    def publish(self, servers=1, limit=None, **fields):
        self._seq += 1
        rows = [Endpoint(f"http://10.0.0.{n}:80", "", n, 1 / servers, "serving") for n in range(1, servers + 1)]
        timing = {"seq": self._seq, "published_at": self._clock.time(), "valid_for": 3600}
        text = ranking_document(
            policy=self.balancer.policy, endpoints=rows, limit=limit, panic=False, **timing, **fields
        )
        assert self.balancer._ranking_cache.offer(text, self._clock.time())
        self.picker.poll()

    async def advance(self, seconds=INSTANT):
        await asyncio.get_running_loop().advance(seconds)

    async def request(
        self,
        characters=10_000,
        priority="",
        path="/v1/completions",
        method="POST",
        stream=True,
        *,
        tenant="",
        is_complete=True,
        **more,
    ):
        self._last_stream += 2
        number = self._last_stream
        headers = header_list(
            {":method": method, ":path": path, "x-trimtab-priority": priority, "x-trimtab-tenant": tenant}
        )
        body = json.dumps({"prompt": f"{number} ".ljust(characters, "x"), "stream": stream, **more}).encode()
        self.bodies[number] = body
        messages = [
            ProcessingRequest(request_headers=headers, protocol_config=STREAMING),
            ProcessingRequest(request_body={"body": body, "end_of_stream": is_complete}),
        ]
        self.start_call(number, ext_proc.PATH, *(message.SerializeToString() for message in messages), ends=False)
        await self.advance()
        return number

    async def respond(self, number, *chunks):
        headers = header_list({":status": "200", "content-type": "text/event-stream"})
        messages = [ProcessingRequest(response_body={"body": chunk}) for chunk in chunks]
        for message in messages or [ProcessingRequest(response_headers=headers)]:
            self.send_bytes(frame(FrameKind.DATA, 0, number, grpc_message(message.SerializeToString())))
        await self.advance()

    async def first_token(self, number):
        await self.respond(number)
        await self.respond(number, b"data: {}\n\n")

    def report(self, **gauges):
        for server in self.service.pool.servers:
            server.record_reading(Reading([EngineReading(**gauges)]), self._clock.monotonic())

    async def send_chunk(self, number, data, *, is_last):
        message = ProcessingRequest(request_body={"body": data, "end_of_stream": is_last})
        self.bodies[number] += data
        self.send_bytes(frame(FrameKind.DATA, 0, number, grpc_message(message.SerializeToString())))
        await self.advance()

    async def release_order(self, running, held):
        """End one request at a time, and return the names in `held` in the order in which they are sent."""
        order = []
        for _ in held:
            await self.close_stream(running)
            (name,) = [name for name in held if name not in order and self.state(held[name]) == ["sent"]]
            order.append(name)
            running = held[name]
        return order

    async def close_stream(self, number):
        self.reset(number)
        await self.advance()

    def is_forwarded_whole(self, number):
        chunks = [reply.request_body.response.body_mutation.streamed_response for reply in self.replies(number)]
        is_whole = b"".join(chunk.body for chunk in chunks) == self.bodies[number] and chunks[-1].end_of_stream
        return is_whole and self.state(number) == ["sent"]

    def decisions(self, number):
        """Return each answer that decides a request: a server's address, or a status and its Retry-After."""
        found = []
        for reply in self.replies(number):
            if reply.HasField("request_headers"):
                found.append(reply.dynamic_metadata["envoy.lb"][DESTINATION])
            elif reply.HasField("immediate_response"):
                headers = {
                    each.header.key: each.header.raw_value for each in reply.immediate_response.headers.set_headers
                }
                found.append((reply.immediate_response.status.code, int(headers.get("retry-after", 0))))
        return found

    def state(self, *numbers):
        """Return "sent", "waits" or a status for each request."""
        decided = [self.decisions(number) for number in numbers]
        return ["waits" if not each else "sent" if isinstance(each[0], str) else each[0][0] for each in decided]


def run(scenario, **ranking):
    """Run `scenario(proxy)` on a virtual event loop, and check that closing the connection frees everything."""
    clock = VirtualClock()

    async def main():
        proxy = Proxy(clock)
        proxy.publish(**ranking)
        exchange = asyncio.create_task(proxy.service.exchange.run())
        await scenario(proxy)
        proxy.disconnect()
        clock.advance(MAX_GUESS_SECONDS)  # for which a plain server may go on
        await proxy.advance(1.0)
        assert not exchange.done()
        exchange.cancel()
        assert not proxy.leaked_resources()

    with asyncio.Runner(loop_factory=lambda: VirtualEventLoop(clock, auto_advance=False)) as runner:
        runner.run(main())


@pytest.mark.parametrize(
    ("admission", "service_seconds", "wait_seconds"),
    [
        pytest.param(Admission(response_seconds=4.0, queue="q"), 0.0, 2.4, id="three fifths of the SLO"),
        pytest.param(Admission(response_seconds=4.0, queue="q"), 2.0, 1.2, id="minus the service time"),
        pytest.param(Admission(response_seconds=4.0, queue="q"), 8.0, 2.4, id="an SLO that no request meets"),
        pytest.param(Admission(response_seconds=4.0, max_wait_seconds=20.0, queue="q"), 2.0, 20.0, id="maxWait"),
        pytest.param(Admission(first_token_seconds=2.0, queue="q"), 8.0, 1.2, id="only a TTFT target"),
    ],
)
def test_a_request_is_refused_when_it_can_no_longer_meet_the_slo(admission, service_seconds, wait_seconds):
    async def scenario(proxy):
        earlier = await proxy.request()
        await proxy.advance(service_seconds)
        await proxy.respond(earlier)
        await proxy.close_stream(earlier)
        running, held = await proxy.request(), await proxy.request()
        await proxy.advance(wait_seconds - 0.01)
        assert proxy.state(running, held) == ["sent", "waits"]
        await proxy.advance(0.02)
        assert proxy.state(held) == [429]

    run(scenario, limit=1, admission=admission)


@pytest.mark.parametrize(("gap_seconds", "first"), [(1.9, "high"), (2.1, "low")])
def test_a_low_priority_request_outranks_high_ones_that_arrive_much_later(gap_seconds, first):
    async def scenario(proxy):
        running = await proxy.request()
        held = {"low": await proxy.request(priority="low")}
        await proxy.advance(gap_seconds)
        held["high"] = await proxy.request(priority="high")
        await proxy.respond(running)
        await proxy.close_stream(running)
        assert [name for name, number in held.items() if proxy.state(number) == ["sent"]] == [first]

    run(scenario, **WEB)


def test_a_full_queue_refuses_its_lowest_ranked_request():
    async def scenario(proxy):
        proxy.waiting._max_requests = 2
        numbers = [await proxy.request(priority=priority) for priority in ("", "low", "", "high", "low")]
        assert proxy.state(*numbers) == ["sent", 429, "waits", "waits", 429]

    run(scenario, **WEB)


def test_a_request_that_misses_the_slo_only_by_waiting_is_counted_as_late():
    async def scenario(proxy):
        for number in [await proxy.request(), await proxy.request()]:
            await proxy.advance(2.2)
            await proxy.respond(number)
            await proxy.close_stream(number)
        totals = proxy.waiting.counters.totals()
        assert {name: total for name, total in totals.items() if total} == {"arrived": 2, "admitted": 2, "late": 1}

    run(scenario, **WEB)


@pytest.mark.parametrize(
    ("path", "preamble"),
    [("/v1/completions", b": ping\n\n"), ("/v1/responses", b'data: {"type": "response.created"}\n\n')],
)
def test_only_a_token_frees_a_server_without_metrics_for_the_next_request(path, preamble):
    async def scenario(proxy):
        first, second = await proxy.request(400_000, path=path), await proxy.request(path=path)
        await proxy.respond(first)
        await proxy.respond(first, preamble)
        assert proxy.state(first, second) == ["sent", "waits"]
        await proxy.respond(first, b'data: {"delta": "a"}\n\n')
        assert proxy.state(second) == ["sent"]

    run(scenario, **LLM)


@pytest.mark.parametrize(
    ("options", "sent"),
    [
        pytest.param({}, 1, id="streamed"),
        pytest.param({"stream": False}, 1, id="whole"),
        pytest.param({"path": "/v1/messages/count_tokens"}, 12, id="a tokenizer"),
        pytest.param({"method": "GET", "path": "/health"}, 12, id="not a generation request"),
    ],
)
def test_only_generation_requests_wait_for_a_full_engine(options, sent):
    async def scenario(proxy):
        proxy.report(slots=1)
        numbers = [await proxy.request(**options) for _ in range(12)]
        assert proxy.state(*numbers).count("sent") == sent

    run(scenario, **LLM)


@pytest.mark.parametrize(
    "options", [{"stream": False}, {"path": "/v1/responses", "tools": [{}]}], ids=["whole", "withheld tool call"]
)
def test_a_prefill_whose_end_cannot_be_seen_does_not_block_a_server_without_metrics(options):
    async def scenario(proxy):
        numbers = [await proxy.request(200_000, **options) for _ in range(2)]
        await proxy.advance(2.0)
        assert proxy.state(*numbers) == ["sent", "sent"]

    run(scenario, **LLM)


@pytest.mark.parametrize("has_slo", [True, False], ids=["SLO", "no SLO"])
def test_requests_get_an_engine_by_priority_and_then_by_arrival_whether_they_stream_or_not(has_slo):
    async def scenario(proxy):
        change_settings(proxy.service.pool, has_stated_slo=has_slo)
        proxy.report(slots=1)
        running = await proxy.request()
        priorities = ["low", "normal", "0", "high", "5"]
        held = {name: await proxy.request(priority=name, stream=n % 2 == 0) for n, name in enumerate(priorities)}
        assert await proxy.release_order(running, held) == ["5", "high", "normal", "0", "low"]

    run(scenario, **LLM)


@pytest.mark.parametrize(("priority", "first"), [("", "other"), ("high", "busy")], ids=["equal", "higher priority"])
def test_within_a_priority_the_tenant_with_the_least_work_in_flight_is_next(priority, first):
    async def scenario(proxy):
        proxy.report(slots=2)
        running, _ = [await proxy.request(tenant="busy") for _ in range(2)]
        held = {"busy": await proxy.request(tenant="busy", priority=priority)}
        held["other"] = await proxy.request(tenant="other")
        assert (await proxy.release_order(running, held))[0] == first

    run(scenario, **LLM)


@pytest.mark.parametrize(
    ("gap_seconds", "first"), [(OVERTAKING_SECONDS / 2, "cached"), (OVERTAKING_SECONDS + 1, "uncached")]
)
def test_without_an_slo_a_cached_prompt_overtakes_only_recent_requests(gap_seconds, first):
    async def scenario(proxy):
        change_settings(proxy.service.pool, has_stated_slo=False)
        proxy.report(slots=1)
        document = "d" * 40_000
        running = await proxy.request(prompt=document + "first question")
        await proxy.first_token(running)
        held = {"uncached": await proxy.request(40_000)}
        await proxy.advance(gap_seconds)
        held["cached"] = await proxy.request(prompt=document + "second question")
        assert (await proxy.release_order(running, held))[0] == first

    run(scenario, **LLM)


def test_a_non_streaming_generation_needs_a_slot_as_well_and_helper_routes_need_nothing():
    async def scenario(proxy):
        running, held = [await proxy.request(stream=False) for _ in range(2)]
        helpers = [
            await proxy.request(path=path, stream=False) for path in ("/tokenize", "/v1/responses/resp_1/cancel")
        ]
        await proxy.advance(2.0)
        assert proxy.state(running, held, *helpers) == ["sent", "waits", "sent", "sent"]
        await proxy.close_stream(running)
        assert proxy.state(held) == ["sent"]
        assert proxy.waiting.counters.arrived == 2

    run(scenario, limit=1, **LLM | {"admission": Admission(max_wait_seconds=60.0, queue="q")})


@pytest.mark.parametrize(
    ("method", "path", "state"),
    [
        ("GET", "/predict", "waits"),
        ("GET", "/health", "sent"),
        ("GET", "/v2/models/a", "sent"),
        ("OPTIONS", "/", "sent"),
    ],
)
def test_only_inference_waits_for_a_service_that_is_not_an_llm(method, path, state):
    async def scenario(proxy):
        await proxy.request()
        assert proxy.state(await proxy.request(method=method, path=path)) == [state]

    run(scenario, **WEB)


def test_a_backlog_for_one_server_does_not_delay_requests_for_the_others():
    async def scenario(proxy):
        pool = proxy.service.pool
        for number, endpoint in enumerate(pool.members.by_endpoint):
            pool.models.record(endpoint, {name: {"id": name} for name in ["base", "adapter"][: 1 if number else 2]})
        proxy.report(slots=1)
        backlog = [await proxy.request(model="adapter") for _ in range(100)]
        others = [await proxy.request(model="base") for _ in range(3)]
        await proxy.advance(0.01)
        assert (proxy.state(*backlog).count("sent"), proxy.state(*others)) == (1, ["sent"] * 3)

    run(scenario, servers=8, **LLM)


def test_requests_avoid_a_server_whose_first_token_is_overdue_for_a_limited_time():
    async def scenario(proxy):
        (hung,) = proxy.decisions(await proxy.request())
        await proxy.advance(2.0)

        async def servers_used():
            used = set()
            for _ in range(6):  # their responses go on, so the hung server is the least loaded
                number = await proxy.request()
                used.update(proxy.decisions(number) or ["waits"])
                await proxy.first_token(number)
            return used

        assert await servers_used() == {"10.0.0.1:80", "10.0.0.2:80"} - {hung}
        await proxy.advance(MAX_STALL_SECONDS)
        assert hung in await servers_used()

    run(scenario, servers=2, **LLM)


def test_no_request_waits_while_an_engine_has_room():
    async def scenario(proxy):
        proxy.report(slots=2)
        numbers = [await proxy.request() for _ in range(7)]
        assert proxy.state(*numbers) == ["sent"] * 6 + ["waits"]

    run(scenario, servers=3, **LLM)


def test_a_request_waits_until_a_reading_shows_room_in_the_kv_cache():
    async def scenario(proxy):
        await proxy.first_token(await proxy.request())
        proxy.report(running=1, waiting=0, kv_usage=0.99)
        held = await proxy.request(priority="low")
        assert [waiter.gate for waiter in proxy.waiting.waiters] == ["kv_cache"]
        proxy.report(running=1, waiting=0, kv_usage=0.3)
        await proxy.advance(0.1)
        assert proxy.state(held) == ["sent"]

    run(scenario, **LLM)


def test_a_burst_gets_no_more_slots_than_the_concurrency_limit():
    async def scenario(proxy):
        numbers = await asyncio.gather(*(proxy.request(100, stream=False) for _ in range(100)))
        await proxy.advance()
        assert Counter(proxy.state(*numbers)) == {"sent": 40, "waits": 60}

    run(scenario, servers=4, **LLM | WEB | {"limit": 40})


def test_after_a_cold_start_the_held_requests_are_released_within_the_limit_and_keep_their_deadline():
    async def scenario(proxy):
        numbers = [await proxy.request() for _ in range(3)]
        await proxy.advance(100.0)
        proxy.publish(**WEB)
        await proxy.advance(10.0)
        assert proxy.state(*numbers) == ["sent", "waits", "waits"]
        await proxy.respond(numbers[0])
        await proxy.close_stream(numbers[0])
        assert proxy.state(*numbers) == ["sent", "sent", "waits"]

    run(scenario, servers=0, asleep=True, **WEB)


def test_turning_admission_off_releases_the_waiting_requests():
    async def scenario(proxy):
        numbers = [await proxy.request() for _ in range(3)]
        proxy.publish(limit=1)
        await proxy.advance(0.1)
        assert proxy.state(*numbers, await proxy.request()) == ["sent"] * 4

    run(scenario, **WEB)


STEPS = st.lists(
    st.tuples(st.sampled_from(["request", "request", "token", "close", "wait", "publish"]), st.integers(0, 7)),
    max_size=30,
)


@pytest.mark.slow
@given(STEPS, st.sampled_from([WEB, LLM, LLM | WEB]))
def test_every_request_is_decided_exactly_once_whatever_happens(steps, ranking):
    async def scenario(proxy):
        open_requests, answered = [], set()
        proxy.report(slots=1)
        for step, value in steps:
            chosen = open_requests[value % len(open_requests)] if open_requests else None
            if step == "request":
                options = {"characters": 10 ** (value % 5), "priority": str(value - 3), "stream": value % 3 > 0}
                open_requests.append(await proxy.request(**options))
            elif step == "wait":
                await proxy.advance(value / 2)
            elif step == "publish":
                proxy.publish(servers=value % 3, asleep=value == 0, **ranking)
            elif step == "close" and chosen:
                open_requests.remove(chosen)
                await proxy.close_stream(chosen)
            elif chosen and chosen not in answered and proxy.state(chosen) == ["sent"]:
                answered.add(chosen)
                await proxy.first_token(chosen)
        proxy.picker.refuse_all()
        assert set(Counter(len(proxy.decisions(number)) for number in open_requests)) <= {1}
        totals = proxy.waiting.counters.totals()
        assert totals["arrived"] == totals["admitted"] + totals["refused"]

    run(scenario, **ranking)


@pytest.mark.slow
@pytest.mark.parametrize("stream", [True, False], ids=["streamed", "whole"])
def test_without_an_slo_or_metrics_no_ordinary_request_waits(stream):
    async def scenario(proxy):
        change_settings(proxy.service.pool, has_stated_slo=False)
        numbers = [await proxy.request(100, stream=stream) for _ in range(1100)]
        assert set(proxy.state(*numbers)) == {"sent"}

    run(scenario, **LLM)


@pytest.mark.slow
@pytest.mark.parametrize("stream", [True, False], ids=["streamed", "whole"])
def test_without_an_slo_or_metrics_only_low_priority_waits_for_a_busy_server(stream):
    async def scenario(proxy):
        change_settings(proxy.service.pool, has_stated_slo=False)
        numbers = [await proxy.request(stream=stream) for _ in range(300)]
        low = await proxy.request(priority="low", stream=stream)
        await proxy.advance(10.0)
        assert proxy.state(*numbers, low) == ["sent"] * 300 + ["waits"]
        for number in numbers:
            await proxy.close_stream(number)
        await proxy.advance(10.0)
        assert proxy.state(low) == ["sent"]

    run(scenario, **LLM)


@pytest.mark.slow(except_for=["shutdown", "full queue"])
@pytest.mark.parametrize("cause", ["full queue", "shutdown", "long wait"])
def test_without_an_slo_the_oldest_request_is_forwarded_when_its_wait_must_end(cause):
    async def scenario(proxy):
        change_settings(proxy.service.pool, has_stated_slo=False)
        proxy.waiting._max_requests = 2
        proxy.report(slots=1)
        _, oldest, _ = [await proxy.request() for _ in range(3)]
        assert proxy.state(oldest) == ["waits"]
        if cause == "full queue":
            assert proxy.state(await proxy.request()) == ["waits"]
        elif cause == "shutdown":
            proxy.picker.refuse_all()
        else:
            await proxy.advance(PATIENT_WAIT_SECONDS)
        assert proxy.is_forwarded_whole(oldest)
        assert proxy.waiting.counters.refused.total() == 0

    run(scenario, **LLM)


@pytest.mark.parametrize("has_slo", [True, False], ids=["SLO", "no SLO"])
@pytest.mark.parametrize("shortage", ["collected bodies", "buffers", "buffers during a slow upload"])
def test_a_memory_shortage_refuses_with_an_slo_and_otherwise_forwards_the_whole_body(monkeypatch, shortage, has_slo):
    async def scenario(proxy):
        change_settings(proxy.service.pool, has_stated_slo=has_slo)
        proxy.report(slots=1)
        for _ in range(2):
            await proxy.request()
        if shortage == "collected bodies":
            monkeypatch.setattr(request_body, "MAX_COLLECTED_BYTES", 30_000)
            number = await proxy.request()
        elif shortage == "buffers":
            number = await proxy.request(is_complete=False)
            data = grpc_message(ProcessingRequest(request_body={"end_of_stream": True}).SerializeToString())
            proxy.send_bytes(frame(FrameKind.DATA, 0, number, data[:1]))
            monkeypatch.setattr(writer, "MAX_BUFFERED_BYTES", 1000)
            proxy.peers.buffered_bytes += 2000  # held by other connections
            proxy.send_bytes(frame(FrameKind.DATA, 0, number, data[1:]))
            proxy.peers.buffered_bytes -= 2000
        else:
            number = await proxy.request(is_complete=False)
            await proxy.advance(UPLOAD_SECONDS)
            monkeypatch.setattr(writer, "MAX_BUFFERED_BYTES", 1000)
            await proxy.send_chunk(number, b" " * 2000, is_last=True)
        assert proxy.state(number) == [429 if has_slo else "sent"]
        assert proxy.is_forwarded_whole(number) != has_slo

    run(scenario, **LLM | {"admission": Admission(first_token_seconds=60.0)})


def test_arrivals_at_a_long_queue_share_rounds():
    async def scenario(proxy):
        proxy.report(slots=1)
        await asyncio.gather(*(proxy.request(100) for _ in range(500)))
        with patch.object(proxy.waiting, "start_round", wraps=proxy.waiting.start_round) as start_round:
            for _ in range(100):
                await proxy.request(100)
        assert 0 < start_round.call_count < 20

    run(scenario, **LLM)


@pytest.mark.parametrize(("ranking", "state"), [(WEB, 400), ({}, "sent")], ids=["admission control", "none"])
def test_an_invalid_priority_is_an_error_only_where_it_would_matter(ranking, state):
    async def scenario(proxy):
        assert proxy.state(await proxy.request(priority="urgent")) == [state]

    run(scenario, **ranking)


@pytest.mark.parametrize(("admission", "may_retry"), [(Admission(slots=2), "no"), (None, "429")], ids=["slots", "none"])
def test_a_request_with_a_stated_slot_is_not_retried_on_another_server(admission, may_retry):
    async def scenario(proxy):
        (route,) = (each for each in proxy.replies(await proxy.request()) if each.HasField("request_headers"))
        assert route.dynamic_metadata["envoy.lb"]["trimtab-may-retry"] == may_retry

    run(scenario, servers=2, admission=admission)
