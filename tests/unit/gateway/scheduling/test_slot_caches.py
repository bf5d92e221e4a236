"""Routing to llama.cpp and Ollama, whose slots each hold their own copy of a prompt."""

from dataclasses import replace
from statistics import geometric_mean

import pytest
from support.gateway_pools import MODEL, Pools, answer
from support.scenes.slot_caches import WORKLOADS, LeastConnections, Scene, ThroughGateway, random_scene

from trimtab.balancer.prompt import least_uncached_bytes
from trimtab_gateway.engines.reading import EngineReading, Reading
from trimtab_gateway.engines.speed import MIN_SAMPLE_BYTES
from trimtab_gateway.pool.models import parse_cards
from trimtab_gateway.request.headers import Request


def ratio(scenes, measure="mean_seconds"):
    """Return a measure through the gateway, relative to least connections."""
    return geometric_mean(
        getattr(ThroughGateway(scene).play(), measure) / getattr(LeastConnections(scene).play(), measure)
        for scene in scenes
    )


def seeds_of(scene):
    return [replace(scene, seed=seed) for seed in range(1000, 1005)]


@pytest.mark.parametrize(("workload", "limit"), [("chats", 0.85), ("documents", 1.0), ("system prompt", 1.05)])
def test_shared_text_is_no_slower_than_by_least_connections(workload, limit):
    assert ratio(seeds_of(WORKLOADS[workload])) <= limit


def test_chats_keep_their_caches():
    assert ratio(seeds_of(WORKLOADS["chats"]), "computed_tokens") <= 0.65


@pytest.mark.parametrize("streams", [True, False], ids=["streams", "whole responses"])
def test_long_answers_do_not_share_a_server_for_a_short_hit_while_another_idles(streams):
    assert ratio(seeds_of(replace(WORKLOADS["chats"], clients=3, answer=256, streams=streams))) <= 1.03


@pytest.mark.parametrize(
    "scene",
    [Scene(system=4200, clients=3, users=18, turns=1), Scene(opening=4200, clients=3, users=6)],
    ids=["a shared prompt", "unrelated chats"],
)
def test_long_prompts_do_not_overflow_a_shared_context(scene):
    assert LeastConnections(replace(scene, speeds=(1.0,))).play().failed
    assert [ThroughGateway(each).play().failed for each in seeds_of(scene)] == [0] * 5


@pytest.mark.slow
@pytest.mark.parametrize("workload", WORKLOADS)
def test_random_fleets_are_no_slower_than_by_least_connections(workload):
    assert ratio(random_scene(workload, seed) for seed in range(1000, 1050)) <= 1.02


def fleet(clock, owner, slots, servers=(1, 2), **card):
    pools = Pools(clock)
    pool = pools.add("llm", servers, llm=True, prefix_aware=True).pool
    for server in pool.servers:
        pool.models.record(server.endpoint, parse_cards([{"id": MODEL, "owned_by": owner, **card}]))
        server.record_reading(Reading([EngineReading(slots=slots)]), clock.monotonic())
    return pools


@pytest.mark.parametrize(
    ("owner", "slots", "running", "is_hit"),
    [
        pytest.param("vllm", 4, "a", True, id="vLLM shares a running prefix"),
        pytest.param("llamacpp", 4, "a", False, id="a free slot computes a running prefix again"),
        pytest.param("llamacpp", 4, "b", True, id="a free slot takes an idle prefix"),
        pytest.param("llamacpp", 1, "a", True, id="a waiting request takes over the slot"),
        pytest.param("llamacpp", 1, "b", True, id="llama.cpp saves a displaced prompt"),
        pytest.param("library", 1, "a", True, id="Ollama keeps the last prompt"),
        pytest.param("library", 1, "b", False, id="Ollama loses a displaced prompt"),
    ],
)
def test_a_hit_on_a_busy_server_depends_on_its_kind(clock, owner, slots, running, is_hit):
    pools = fleet(clock, owner, slots, servers=[1])
    answer(pools.route(input="a" * 5000))
    pools.route(input=running * 5000)
    prompt_bytes, uncached_bytes = pools.route(input="a" * 5000).prompt_and_uncached_bytes
    assert (uncached_bytes < prompt_bytes) == is_hit


@pytest.mark.parametrize(
    ("owner", "context", "stays"),
    [("llamacpp", 32768, False), ("llamacpp", 131072, True), ("llamacpp", 0, True), ("library", 32768, True)],
    ids=["too small for both", "large enough", "unknown", "not shared"],
)
def test_a_long_chat_stays_on_a_busy_server_if_the_context_has_room(clock, owner, context, stays):
    pools = fleet(clock, owner, 4, meta={"n_ctx": context})
    for _ in range(20):  # so that only hits are recent, which do not show the time of a prefill
        turn = pools.route(input="a" * 60_000)
        clock.advance(1)
        answer(turn)
    assert pools.route(input="a" * 10_000).address == turn.address
    assert (pools.route(input="a" * 60_000).address == turn.address) == stays


def test_the_rest_of_a_cached_document_is_no_sample_of_the_prefill_speed():
    assert least_uncached_bytes(prompt_bytes=3200, cached_bytes=2048) < MIN_SAMPLE_BYTES
    assert least_uncached_bytes(prompt_bytes=3500, cached_bytes=2048) < MIN_SAMPLE_BYTES
    assert least_uncached_bytes(prompt_bytes=3500, cached_bytes=0) == 3500


def test_prefills_that_overlap_are_no_samples_of_the_speed(clock):
    pools = fleet(clock, "llamacpp", 4, servers=[1])
    (service,) = pools.directory

    def prefill(letters):
        """Have prompts of 3,000 bytes processed in one batch, at a second each."""
        streams = []
        for letter in letters:
            request = Request({":method": "POST", ":path": "/v1/responses"}, has_body=True, is_streaming=True)
            prompt = service.scheduler.read_prompt(request, {"input": letter * 3000})
            streams.append(service.scheduler.assign(request, {service.pool: prompt}))
        clock.advance(len(letters))
        for stream in streams:
            stream.on_first_token()
            answer(stream)
        return streams[0].engine.prefill_seconds(3000, clock.monotonic(), may_guess=False)

    assert [prefill(letters) for letters in ("ab", "c", "d")] == pytest.approx([0, 0, 1], abs=0.05)
