"""The hold queue's deadlines, order and overload handling, in virtual time and without Redis."""

import asyncio
import json
from collections import Counter

import pytest
from envoy.service.ext_proc.v3.external_processor_pb2 import ProcessingResponse
from hypothesis import given
from hypothesis import strategies as st
from trimtab_gateway.admission.window import OPEN_PERMITS, Window

from lab.clock import VirtualClock, VirtualEventLoop
from lab.http2 import Peer, grpc_message
from trimtab.contract import Admission, Endpoint, ranking_document
from trimtab_gateway.admission.permits import PREFILL_PERMIT_SECONDS
from trimtab_gateway.envoy import ext_proc
from trimtab_gateway.envoy.body_modes import FULL_DUPLEX_STREAMED
from trimtab_gateway.envoy.protos import ProcessingRequest
from trimtab_gateway.envoy.replies import DESTINATION
from trimtab_gateway.grpc.frames import FrameKind, frame

INSTANT = 2**-10
STREAMING = {"request_body_mode": FULL_DUPLEX_STREAMED, "response_body_mode": FULL_DUPLEX_STREAMED}
WEB = {"limit": 1, "admission": Admission(response_seconds=4.0, queue="jobs")}
LLM = {"llm": True, "prefix_aware": True, "admission": Admission(first_token_seconds=4.0)}


def header_list(pairs):
    return {"headers": {"headers": [{"key": key, "raw_value": value.encode()} for key, value in pairs.items()]}}


class Proxy(Peer):
    """A proxy that streams bodies through the picker. Requests are named by their stream ids."""

    def __init__(self, clock):
        super().__init__(clock)
        self._clock = clock
        self._seq = 0
        self._last_stream = -1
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

    async def request(self, characters=10_000, priority="", path="/v1/completions", method="POST", stream=True, **more):
        self._last_stream += 2
        number = self._last_stream
        headers = header_list({":method": method, ":path": path, "x-trimtab-priority": priority})
        body = json.dumps({"prompt": f"{number} ".ljust(characters, "x"), "stream": stream, **more}).encode()
        messages = [
            ProcessingRequest(request_headers=headers, protocol_config=STREAMING),
            ProcessingRequest(request_body={"body": body, "end_of_stream": True}),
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

    def close_windows(self):
        """Overload every server, so that it takes one long prompt at a time."""
        for server in self.service.pool.engines:
            window = self.waiting._windows._windows[server] = Window()
            now = self._clock.monotonic()
            for seconds in (0.0, 10.0):
                window.record_first_token(now - 10.0, now - 10.0 + seconds, 1.0, 0.1, was_alone=False, has_waiters=True)

    async def close_stream(self, number):
        self.send_bytes(frame(FrameKind.RST_STREAM, 0, number, bytes(4)))
        await self.advance()

    def decisions(self, number):
        """Return each answer that decides a request: a server's address, or a status and its Retry-After."""
        data, found = self.answers[number].body if number in self.answers else b"", []
        while data:
            end = 5 + int.from_bytes(data[1:5], "big")
            reply, data = ProcessingResponse.FromString(data[5:end]), data[end:]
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
        pytest.param(Admission(queue="q"), 2.0, 6.0, id="no target"),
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
def test_only_a_token_frees_an_llm_server_for_the_next_request(path, preamble):
    async def scenario(proxy):
        proxy.close_windows()
        first, second = await proxy.request(path=path), await proxy.request(path=path)
        await proxy.respond(first)
        await proxy.respond(first, preamble)
        assert proxy.state(first, second) == ["sent", "waits"]
        await proxy.respond(first, b'data: {"delta": "a"}\n\n')
        assert proxy.state(second) == ["sent"]

    run(scenario, **LLM)


@pytest.mark.parametrize(
    ("options", "sent"),
    [
        pytest.param({"characters": 100}, 8, id="short prompts share a step"),
        pytest.param({"characters": 4000}, 2, id="medium prompts"),
        pytest.param({"stream": False, "characters": 4000}, 2, id="non-streaming requests"),
        pytest.param({"path": "/v1/messages/count_tokens"}, 12, id="a tokenizer"),
        pytest.param({"method": "GET", "path": "/health"}, 12, id="not a generation request"),
    ],
)
def test_how_many_requests_an_overloaded_llm_server_gets_before_any_token(options, sent):
    async def scenario(proxy):
        proxy.close_windows()
        numbers = [await proxy.request(**options) for _ in range(12)]
        assert proxy.state(*numbers).count("sent") == sent

    run(scenario, **LLM)


def test_a_new_server_takes_a_burst_up_to_its_open_window():
    async def scenario(proxy):
        numbers = [await proxy.request(characters=8000) for _ in range(70)]
        assert proxy.state(*numbers).count("sent") == OPEN_PERMITS

    run(scenario, **LLM)


@pytest.mark.parametrize(
    ("options", "state"),
    [
        pytest.param({"stream": False}, "sent", id="not streamed"),
        pytest.param({"path": "/v1/responses", "tools": [{}]}, "sent", id="a tool call may be withheld"),
        pytest.param({"tools": [{}]}, "waits", id="a chat always shows its first token"),
    ],
)
def test_a_permit_whose_end_cannot_be_seen_expires_near_the_expected_prefill_time(options, state):
    async def scenario(proxy):
        proxy.close_windows()
        await proxy.request(**options)
        second = await proxy.request(**options)
        await proxy.advance(1.1)
        assert proxy.state(second) == ["waits"]
        await proxy.advance(0.2)
        assert proxy.state(second) == [state]

    run(scenario, **LLM | {"admission": Admission(first_token_seconds=4.0, max_wait_seconds=60.0)})


def test_a_stream_passes_a_non_streaming_request_and_its_first_token_frees_that_permit():
    async def scenario(proxy):
        proxy.close_windows()
        sent, held = [await proxy.request(stream=False) for _ in range(2)]
        stream = await proxy.request()
        assert proxy.state(sent, held, stream) == ["sent", "waits", "sent"]
        await proxy.first_token(stream)
        assert proxy.state(held) == ["sent"]

    run(scenario, **LLM)


def test_a_hidden_permit_does_not_expire_behind_a_stream_without_a_first_token():
    async def scenario(proxy):
        proxy.close_windows()
        stream = await proxy.request()
        _, held = [await proxy.request(stream=False) for _ in range(2)]
        await proxy.advance(10.0)
        assert proxy.state(held) == ["waits"]
        await proxy.first_token(stream)
        assert proxy.state(held) == ["sent"]

    run(scenario, **LLM | {"admission": Admission(first_token_seconds=4.0, max_wait_seconds=60.0)})


@pytest.mark.parametrize(("priority", "state"), [("low", "waits"), ("high", "sent")])
def test_a_non_streaming_request_does_not_pass_a_stream_that_outranks_it(priority, state):
    async def scenario(proxy):
        proxy.close_windows()
        for _ in range(2):
            await proxy.request()
        assert proxy.state(await proxy.request(stream=False, priority=priority)) == [state]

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
        for number, endpoint in enumerate(pool.members):
            pool.models.record(endpoint, {name: {"id": name} for name in ["base", "adapter"][: 1 if number else 2]})
        proxy.close_windows()
        backlog = [await proxy.request(model="adapter") for _ in range(100)]
        others = [await proxy.request(model="base") for _ in range(3)]
        assert (proxy.state(*backlog).count("sent"), proxy.state(*others)) == (1, ["sent"] * 3)

    run(scenario, servers=8, **LLM)


def test_requests_avoid_a_server_whose_first_token_is_overdue_until_its_permit_expires():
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
        await proxy.advance(PREFILL_PERMIT_SECONDS)
        assert hung in await servers_used()

    run(scenario, servers=2, **LLM)


@pytest.mark.parametrize(("servers", "state"), [(4, "sent"), (3, "waits")], ids=["half are busy", "most are busy"])
def test_a_request_takes_a_free_server_instead_of_its_best_only_while_the_fleet_has_room(servers, state):
    async def scenario(proxy):
        for _ in range(servers - 2):  # these servers are loaded, but not prefilling
            await proxy.first_token(await proxy.request(characters=200_000))
        proxy.close_windows()
        numbers = [await proxy.request() for _ in range(3)]
        assert proxy.state(*numbers) == ["sent", "sent", state]

    run(scenario, servers=servers, **LLM)


@pytest.mark.parametrize("has_others", [True, False], ids=["beside shorter prompts", "alone"])
def test_a_prompt_that_cannot_meet_the_slo_is_refused_only_to_protect_others_from_overload(has_others):
    async def scenario(proxy):
        async def is_huge_prompt_sent():
            if has_others:
                await proxy.close_stream(await proxy.request())
            number = await proxy.request(characters=100_000)
            await proxy.advance(3.0)
            (decision,) = proxy.decisions(number)
            await proxy.close_stream(number)
            assert isinstance(decision, str) or decision == (429, 30)
            return isinstance(decision, str)

        number = await proxy.request()
        await proxy.advance(1.0)
        await proxy.first_token(number)
        assert await is_huge_prompt_sent()
        proxy.close_windows()
        numbers = [await proxy.request() for _ in range(5)]
        await proxy.advance(4.0)
        assert proxy.state(*numbers) == ["sent", 429, 429, 429, 429]
        await proxy.close_stream(numbers[0])
        assert await is_huge_prompt_sent() != has_others
        await proxy.advance(60.0)
        assert await is_huge_prompt_sent()

    run(scenario, **LLM)


def test_after_a_cold_start_the_held_requests_are_released_within_the_limit_and_keep_their_deadline():
    async def scenario(proxy):
        numbers = [await proxy.request() for _ in range(3)]
        await proxy.advance(100.0)
        proxy.publish(**WEB)
        await proxy.advance(10.0)
        assert proxy.state(*numbers) == ["sent", "waits", "waits"]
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


@given(STEPS, st.sampled_from([WEB, LLM, LLM | WEB]))
def test_every_request_is_decided_exactly_once_whatever_happens(steps, ranking):
    async def scenario(proxy):
        open_requests, answered = [], set()
        proxy.close_windows()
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


@pytest.mark.parametrize("stream", [True, False], ids=["streamed", "whole"])
def test_without_a_stated_slo_only_low_priority_waits(stream):
    async def scenario(proxy):
        proxy.service.pool.has_stated_slo = False
        proxy.close_windows()
        before = [await proxy.request(stream=stream) for _ in range(100)]
        low = await proxy.request(priority="low", stream=stream)
        after = [await proxy.request(100, stream=stream) for _ in range(1100)]
        assert set(proxy.state(*before, *after)) == {"sent"}
        await proxy.advance(10.0)
        assert proxy.state(low) == ["waits"]
        for number in before + after:
            await proxy.close_stream(number)
        await proxy.advance(10.0)
        assert proxy.state(low) == ["sent"]

    run(scenario, **LLM)
