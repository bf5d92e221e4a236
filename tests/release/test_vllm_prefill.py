"""`serve --prefill --decode` on real vLLM with NIXL, checked by vLLM's own metrics and its greedy answers."""

import random
import select
import signal
import time
from contextlib import ExitStack, closing
from http import HTTPStatus
from itertools import product
from typing import NamedTuple

import pytest
from nixl_pair import RELEASE_SECONDS
from vllm_client import ANSWER_TOKENS, CHAT, COMPLETIONS, MESSAGES, RESPONSES, TIMEOUT_SECONDS, Call, read_answer

PROMPT_TOKENS = 300
"""Enough text for the gateway to split the request by default."""
SLOW_PROMPT_TOKENS = 3000
MAX_QUEUED_PROMPTS = 8
ARRIVAL_GAP_SECONDS = 0.5
HEAD_START_SECONDS = 0.05
"""Orders two groups of requests. After much longer, the gateway would see a full decode server and hold the second."""
PATHS = (CHAT, COMPLETIONS, MESSAGES, RESPONSES)
STREAM_MODES = (True, False)
DECODE_REFUSALS = (
    (CHAT, {"min_tokens": 100}),
    (COMPLETIONS, {"max_tokens": 100_000}),
    (CHAT, {"max_tokens": "many"}),
    (MESSAGES, {"thinking": {"type": "enabled", "budget_tokens": 2000}}),
)
"""Invalid requests whose prefill would succeed."""

on_default_pair = pytest.mark.parametrize("pair", ["default_pair"], indirect=True)


@pytest.fixture(params=["default_pair", "keyed_recompute_pair"])
def pair(request):
    with request.getfixturevalue(request.param).resumed() as pair:
        yield pair


@pytest.fixture
def gateway(pair):
    """Start a gateway for each test, because one that has seen a full decode server holds requests back."""
    with pair.serve() as client:
        yield client


@pytest.fixture
def new_prompt(request):
    """Make prompts that no server has cached. All end alike, so only the transferred blocks tell them apart."""
    rng = random.Random(request.node.name)
    ending = range(32)

    def make(tokens=PROMPT_TOKENS):
        numbers = [*rng.choices(range(500), k=tokens - len(ending)), *ending]
        return " ".join(f"word{number:03}" for number in numbers)

    return make


def test_each_api_transfers_its_blocks_and_answers_as_a_single_server_does(pair, gateway, new_prompt):
    distinct_answers = set()
    for path, stream in product(PATHS, STREAM_MODES):
        call = Call(new_prompt(), path, stream)
        before = pair.decode_counts()
        answer = gateway.ask(call)
        assert answer.is_complete, (path, stream)
        assert answer == pair.decode.ask_uncached(call), (path, stream)
        transfers, received, computed = (new - old for new, old in zip(pair.decode_counts(), before, strict=True))
        assert transfers == 1, (path, stream)
        # Each of the two requests accounts for one prompt, give or take its last token.
        assert min(received, computed) >= PROMPT_TOKENS - 1, (path, stream)
        distinct_answers.add(answer.words[:ANSWER_TOKENS])
    assert len(distinct_answers) == len(PATHS) * len(STREAM_MODES)
    pair.assert_blocks_are_freed()


def test_a_disconnect_aborts_the_prefill_and_frees_its_blocks(pair, gateway, new_prompt):
    before = pair.finished_prefills()
    for stream in STREAM_MODES:
        with closing(gateway.send(Call(new_prompt(SLOW_PROMPT_TOKENS), stream=stream))):
            pair.wait_for_running_prefill()
        pair.assert_blocks_are_freed()
        assert pair.finished_prefills() == before


def test_a_disconnect_in_the_decode_queue_frees_the_prefilled_blocks(pair, gateway, new_prompt):
    for path, stream in product(PATHS, STREAM_MODES):
        with pair.decode.occupied():
            with closing(gateway.send(Call(new_prompt(), path, stream))):
                pair.wait_for_decode_queue(1)
            pair.assert_blocks_are_freed()


def test_a_request_that_only_the_decode_server_rejects_strands_no_blocks(pair, gateway, new_prompt):
    # vLLM defers a release that needs a NIXL handshake to its next step, which an idle decode server does not take.
    assert gateway.ask(Call(new_prompt())).is_complete
    for path, options in DECODE_REFUSALS:
        assert gateway.ask(Call(new_prompt(), path, options=options)).status == HTTPStatus.BAD_REQUEST, options
        pair.assert_blocks_are_freed()


def test_a_request_that_the_gateway_refuses_is_never_prefilled(pair, new_prompt):
    before = pair.finished_prefills()
    with pair.serve("--slo=ttft=1s") as gateway:
        with pair.decode.occupied():
            connections = [gateway.send(Call(new_prompt())) for _ in range(24)]
            # Requests arrive in any order. An admitted one gets its headers at once, and a held one when it is refused.
            for connection in connections:
                readable, _, _ = select.select([connection.sock], [], [], TIMEOUT_SECONDS)
                assert readable, "a request was neither admitted nor refused"
        statuses = [read_answer(connection).status for connection in connections]
    refused = statuses.count(HTTPStatus.TOO_MANY_REQUESTS)
    assert refused > 0
    assert pair.finished_prefills() - before == len(statuses) - refused
    pair.assert_blocks_are_freed()


@on_default_pair
@pytest.mark.parametrize(("path", "stream"), [(CHAT, True), (RESPONSES, True), (CHAT, False)])
def test_prompts_wait_in_the_gateway_while_the_decode_server_is_full(pair, gateway, new_prompt, path, stream):
    with pair.decode.occupied():
        with ExitStack() as connections:
            for _ in range(2 * MAX_QUEUED_PROMPTS):
                connections.enter_context(closing(gateway.send(Call(new_prompt(), path, stream))))
                time.sleep(ARRIVAL_GAP_SECONDS)
            assert 1 <= pair.decode.metric("vllm:num_requests_waiting") <= MAX_QUEUED_PROMPTS
        pair.assert_blocks_are_freed()


def test_invalid_transfer_parameters_from_a_client_do_not_reach_the_engine(gateway):
    for options in ({"kv_transfer_params": {"do_remote_prefill": True}}, {"vllm_xargs": {"kv_transfer_params": 1}}):
        answer = gateway.ask(Call("word001", stream=False, options=options))
        assert answer.is_complete or answer.status == HTTPStatus.BAD_REQUEST, options
    assert gateway.ask(Call("word001")).is_complete


class Losses(NamedTuple):
    """The wrong or incomplete answers, by whether their prefill had finished when its server stopped."""

    prefilled: list
    not_prefilled: list


@pytest.fixture
def stop_prefill_under_load(pair, gateway, new_prompt):
    """Signal the prefill server while it holds the blocks of two requests, and has six more to do."""
    process = pair.prefill_server.process
    prefilled = [Call(new_prompt(), stream=stream) for stream in STREAM_MODES]
    unfinished = [Call(new_prompt(SLOW_PROMPT_TOKENS), stream=stream) for stream in 3 * STREAM_MODES]
    later = [Call(new_prompt(), path) for path in PATHS]

    def stop(stop_signal):
        with pair.decode.occupied():
            connections = [gateway.send(call) for call in prefilled]
            time.sleep(HEAD_START_SECONDS)
            connections += map(gateway.send, unfinished)
            pair.wait_for_decode_queue(len(prefilled))
            pair.wait_for_running_prefill()
            if stop_signal == signal.SIGKILL:
                process.kill()  # with its engine's process
            else:
                process.signal(stop_signal)
            connections += map(gateway.send, later)
            process.wait(RELEASE_SECONDS)  # a server that drains must outlast this
        answers = [read_answer(connection) for connection in connections]
        losses = Losses([], [])
        for call, answer in zip(prefilled + unfinished + later, answers, strict=True):
            if not answer.is_complete or answer != pair.decode.ask_uncached(call):
                group = losses.prefilled if call in prefilled else losses.not_prefilled
                group.append(answer)
        return losses

    yield stop
    process.kill()


@pytest.mark.parametrize("pair", ["keyed_recompute_pair"], indirect=True)
def test_with_recompute_a_crash_of_the_prefill_server_loses_no_request(gateway, stop_prefill_under_load):
    assert stop_prefill_under_load(signal.SIGKILL) == Losses([], [])
    assert gateway.metric("trimtab_gateway_prefills_total", outcome="failed") > 0


@on_default_pair
def test_without_recompute_a_crash_fails_only_the_requests_that_await_a_transfer(gateway, stop_prefill_under_load):
    losses = stop_prefill_under_load(signal.SIGKILL)
    assert losses.not_prefilled == []
    streamed, whole = losses.prefilled
    assert streamed.has_error
    assert whole.status == HTTPStatus.INTERNAL_SERVER_ERROR
    assert gateway.metric("trimtab_gateway_prefills_total", outcome="failed") > 0


@on_default_pair
def test_a_prefill_server_that_drains_loses_no_request(stop_prefill_under_load):
    assert stop_prefill_under_load(signal.SIGTERM) == Losses([], [])
