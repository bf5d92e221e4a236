"""Draws a scene and its requests from a seed. Any change to the order of the draws gives every seed another scene."""

import math
from dataclasses import replace
from random import Random
from statistics import fmean
from typing import Any

from lab.models.servers.calls import COMPLETIONS_PATH, EMBEDDINGS_PATH, GENERATE_PATH, Call
from lab.models.servers.plain import FULL_BATCH_FACTOR
from lab.simulations.gateway.scenes import LIST_FAULTS, LONGER_FACTOR, SERVER_EVENTS, Scene

KINDS = ("queue", "queue", "queue", "refuse", "batch", "share", "parallel", "swap", "task", "llm")
FLEET_SIZES = (1, 2, 2, 2, 3, 3, 4, 4, 6, 8, 16)
SLOTS = (1, 1, 1, 2, 4)
SLOTS_BY_KIND = {"batch": (4, 8), "llm": (4, 8), "parallel": (4,), "swap": (1,)}
WORK_SECONDS_BY_KIND = {"llm": (1, 10), "task": (2, 600)}
FEATURE_PROBABILITIES = (0.05, 0.12, 0.25)
"""A scene has each feature with one of these. Sparse scenes show faults that other features would mask."""
UNFIT_FEATURES = {
    "llm": ("uses_get", "models", "second_route_cost", "cached_share", "blocks_pages"),
    "task": ("uses_get", "has_jobs", "cached_share", "slo", "stops_on_disconnect", "blocks_pages"),
    "swap": ("uses_get",),
}
MAX_RPS = 100
SHARED_JOBS_PROBABILITY = 0.25
SHARED_RUN_SECONDS = 30
"""Entries in Redis expire, so polling cannot be slowed there. Requests are shortened to fit this time instead."""
SIZE_CORRELATIONS = (1.0, 0.7, 0.0)
"""A body's size predicts its time fully, partly or not at all."""
MEDIAN_BODY_BYTES = 2000
SECOND_ROUTE_SHARE = 0.2
EXPECTED_LOAD_REQUESTS = 2
"""What model loads add to the mean request behind a plain load balancer, in mean requests."""
UNCOMBINABLE_KINDS = ("llm", "task", "parallel")
LIST_FAULT_PROBABILITY = 0.4
VARIANT_HEADER = "x-variant"
"""A header that changes a server's outputs, and that the gateway does not know."""


def draw_scene(seed: int) -> Scene:
    """Draw a fleet, and then each feature independently."""
    random = Random(f"swarm {seed}")
    kind = random.choice(KINDS)
    servers = random.choice(FLEET_SIZES)
    slots = random.choice(SLOTS_BY_KIND.get(kind, SLOTS))
    features = _draw_features(random)
    events = [name for name in SERVER_EVENTS if name in features]
    excess_events = random.sample(events, max(len(events) - servers // 2, 0))
    for name in (*_find_unfit(features, kind, slots), *excess_events):
        features.pop(name, None)
    features |= _draw_traits(kind, random)
    requests = min(max(15 * servers * slots, 150), 400)
    load = round(random.uniform(0.3, 0.9), 2)
    scene = Scene(seed, requests, load=load, servers=servers, slots=slots, kind=kind, **features)
    shortest, longest = WORK_SECONDS_BY_KIND.get(kind, (max(0.02, servers * slots / MAX_RPS), 600))
    return replace(
        scene,
        work_seconds=_log_uniform(random, shortest, max(longest / scene.longest_seconds, shortest)),
        sigma=random.choice((0.0, 0.3, 0.3, 0.8, 1.3)),
        states_slots=random.random() < 0.45,
    )


def draw_shared_scene(seed: int) -> Scene:
    """Put a seed's scene behind two gateways that share a Redis, and give it jobs more often."""
    scene = draw_scene(seed)
    may_have_jobs = "has_jobs" not in _find_unfit(scene.features, scene.kind, scene.slots)
    has_jobs = scene.has_jobs or (may_have_jobs and Random(f"jobs {seed}").random() < SHARED_JOBS_PROBABILITY)
    has_jobs &= scene.kind != "parallel"  # such servers would take any number of jobs at once
    shortening = min(SHARED_RUN_SECONDS / draw_calls(scene)[-1].at_seconds, 1.0)
    shortest, _ = WORK_SECONDS_BY_KIND.get(scene.kind, (0.02, None))
    work_seconds = max(round(scene.work_seconds * shortening, 3), shortest)
    return replace(scene, has_redis=True, gateways=2, has_jobs=has_jobs, work_seconds=work_seconds)


def draw_sizes(scene: Scene) -> Scene:
    """Give a scene bodies of varying size. One of LLMs or of GET requests stays as it is."""
    if scene.kind == "llm" or scene.uses_get:
        return scene
    random = Random(f"sizes {scene.seed}")
    correlation = random.choice(SIZE_CORRELATIONS)
    size_sigma = random.choice((0.8, 1.3))
    sigma = (scene.sigma or size_sigma) if correlation else scene.sigma  # equal lengths leave nothing to predict
    return replace(scene, sigma=sigma, size_sigma=size_sigma, size_correlation=correlation)


def draw_transfers(scene: Scene) -> Scene:
    """Give a scene clients that upload slowly, download slowly, or both."""
    random = Random(f"transfers {scene.seed}")
    share = random.choice((0.1, 0.3, 1.0))
    uploads, downloads = random.choice(((share, 0.0), (0.0, share), (share, share)))
    seconds = _log_uniform(random, 0.5, 30)
    return replace(scene, slow_upload_share=uploads, slow_download_share=downloads, transfer_seconds=seconds)


def draw_combining(scene: Scene) -> Scene:
    """Put a scene behind `--combine`, often with more load and with bursts, since only waiting requests combine."""
    random = Random(f"combining {scene.seed}")
    return replace(
        scene,
        kind="queue" if scene.kind in UNCOMBINABLE_KINDS else scene.kind,
        stream=False,
        uses_get=False,
        states_slots=True,
        combine_limit=random.choice((4, 32, 32)),
        load=round(scene.load * random.choice((1, 1.5)), 2),
        burst_size=max(scene.burst_size, random.choice((1, 4, 16))),
        list_fault=random.choice(LIST_FAULTS) if random.random() < LIST_FAULT_PROBABILITY else "",
    )


def add_transfers(scene: Scene, calls: list[Call]) -> list[Call]:
    """Return the requests with the times of their transfers, which are drawn apart from everything else."""
    if not (scene.slow_upload_share or scene.slow_download_share):
        return calls
    random = Random(f"transfer times {scene.seed}")

    def draw(share: float) -> float:
        return scene.transfer_seconds * random.uniform(0.5, 1.5) if random.random() < share else 0.0

    upload_share = 0.0 if scene.uses_get else scene.slow_upload_share
    return [
        replace(call, upload_seconds=draw(upload_share), download_seconds=draw(scene.slow_download_share))
        for call in calls
    ]


def _log_uniform(random: Random, low: float, high: float) -> float:
    return float(f"{math.exp(random.uniform(math.log(low), math.log(high))):.2g}")


def _draw_features(random: Random) -> dict[str, Any]:
    values = {
        "slowest_speed": random.choice((0.3, 0.6)),
        "stops_on_disconnect": True,
        "blocks_pages": True,
        "warmup": _log_uniform(random, 3, 20),
        "second_route_cost": random.choice((0.05, 0.2, 5)),
        "cached_share": random.choice((0.1, 0.5)),
        "models": random.choice((2, 5)),
        "uses_get": True,
        "has_polls": True,
        "bad_share": _log_uniform(random, 0.005, 0.05),
        "invalid_share": _log_uniform(random, 0.01, 0.2),
        "burst_size": random.choice((4, 16)),
        "workers_per_slot": random.choice((1, 2, 4)),
        "patience": _log_uniform(random, 3, 20),
        "retries": 2,
        "has_jobs": True,
        "slo": _log_uniform(random, 4, 20),
        "timeout": _log_uniform(random, 5, 20),
        "fault_share": 1.0,
    }
    values |= {event: round(random.uniform(0.1, 0.6), 2) for event in ("longer_at", "outage_at", *SERVER_EVENTS)}
    probability = random.choice(FEATURE_PROBABILITIES)
    return {name: value for name, value in values.items() if random.random() < probability}


def _find_unfit(features: dict[str, Any], kind: str, slots: int) -> list[str]:
    """Return the features that make no sense on this fleet, or beside the others."""
    unfit = list(UNFIT_FEATURES.get(kind, ()))
    if "workers_per_slot" in features or "uses_get" in features:
        unfit.append("has_jobs")
    if slots > 1:
        unfit.append("blocks_pages")
    return unfit


def _draw_traits(kind: str, random: Random) -> dict[str, Any]:
    """Draw the fields that belong to one kind of server."""
    traits = {
        "refuse": {"refusal_status": random.choice((409, 429, 503))},
        "swap": {"models": random.choice((2, 3, 6))},
    }
    return {"stream": random.random() < 0.7} if kind == "llm" else traits.get(kind, {})


def draw_calls(scene: Scene) -> list[Call]:
    """Draw the requests. Each takes the same random numbers whatever the features, which keeps shrinking stable."""
    random = Random(f"calls {scene.seed}")
    drawn = [_draw_call(scene, number, random) for number in range(scene.requests)]
    rate_rps = _find_rate_rps(scene, [call.seconds for call, _ in drawn])
    calls = []
    at_seconds = 0.0
    for call, gap in drawn:
        factor = LONGER_FACTOR if scene.longer_at and call.number >= scene.longer_at * scene.requests else 1
        if call.number % scene.burst_size == 0:
            at_seconds += gap * factor / rate_rps * scene.burst_size
        calls.append(replace(call, at_seconds=at_seconds, seconds=call.seconds * factor))
    return calls


def _draw_call(scene: Scene, number: int, random: Random) -> tuple[Call, float]:
    """Return a request, and the gap before it at one request a second."""
    length_score = random.gauss()
    seconds = scene.work_seconds * math.exp(scene.sigma * length_score - scene.sigma**2 / 2)
    gap = random.expovariate(1)
    path = COMPLETIONS_PATH if scene.kind == "llm" else GENERATE_PATH
    if random.random() < SECOND_ROUTE_SHARE and scene.second_route_cost:
        path = "/upscale"
        seconds *= scene.second_route_cost
    model_number = int(scene.models * random.random() ** 2)
    model = f"m{model_number}" if scene.models or scene.kind == "llm" else ""
    status = 500 if random.random() < scene.bad_share else 200
    if random.random() < scene.invalid_share and status == 200:
        status = 422
    if random.random() < scene.cached_share:
        seconds = 0.0
    method = "GET" if scene.uses_get else "POST"
    size_bytes = _draw_size_bytes(scene, number, length_score)
    call = Call(
        0.0,
        seconds,
        model,
        number=number,
        method=method,
        path=path,
        status=status,
        stream=scene.stream,
        size_bytes=size_bytes,
    )
    return _add_inputs(scene, call) if scene.combine_limit and path == GENERATE_PATH else call, gap


def _add_inputs(scene: Scene, call: Call) -> Call:
    """Turn a request into one for embeddings. Most have one short text, and can share a call."""
    random = Random(f"inputs {scene.seed} {call.number}")
    text = "word " * random.choice((4, 4, 8, 12, 60))
    inputs = (text,) * random.choice((1, 1, 1, 1, 3))
    headers = (("x-request-id", str(call.number)), (VARIANT_HEADER, random.choice("aaaab")))
    return replace(call, path=EMBEDDINGS_PATH, inputs=inputs, headers=headers)


def _draw_size_bytes(scene: Scene, number: int, length_score: float) -> int:
    """Return the size of a request whose length has this z-score."""
    if not scene.size_sigma:
        return 0
    noise = Random(f"size {scene.seed} {number}").gauss()
    score = scene.size_correlation * length_score + math.sqrt(1 - scene.size_correlation**2) * noise
    return round(MEDIAN_BODY_BYTES * math.exp(scene.size_sigma * score))


def _find_rate_rps(scene: Scene, lengths: list[float]) -> float:
    """Return the rate at which requests of these lengths put the scene's load on the servers without an event."""
    is_batching = scene.server_spec.is_batching
    if is_batching:
        lengths = [max(lengths[first : first + scene.slots]) for first in range(len(lengths))]
    slot_seconds = fmean(lengths) or scene.work_seconds
    if is_batching or scene.kind == "llm":
        slot_seconds *= FULL_BATCH_FACTOR
    if scene.kind == "swap":
        slot_seconds += EXPECTED_LOAD_REQUESTS * scene.work_seconds
    speeds = scene.speeds[len(scene.server_events) :] or scene.speeds
    return scene.load * sum(speeds) * scene.slots / slot_seconds
