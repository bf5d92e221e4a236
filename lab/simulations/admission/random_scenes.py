"""Draws a scene from a seed: first its traits, and then sizes with which an idle server meets the SLO."""

from bisect import bisect
from collections.abc import Mapping
from dataclasses import replace
from itertools import count
from math import ceil
from random import Random
from typing import Any, NamedTuple

from lab.mocks.llm.prompts import BLOCK_TOKENS
from lab.models.engine.engine_profile import EngineProfile
from lab.simulations.admission.scene import Client, Scene
from lab.simulations.admission.testbed import Deployment

MAIN = "main"
BACKGROUND = "background"
TRAITS = (
    {"alone": 4, "flood": 1, "batch job": 1},
    {"small fleet": 5, "mixed GPUs": 2, "ranks": 2, "large fleet": 1},
    {"fast readings": 6, "slow readings": 2, "some metrics": 1, "no metrics": 1},
    {"one gateway": 2, "three gateways": 1},
    {"unshared": 2, "system prompts": 1, "few-shot": 1, "chats": 1, "agents": 1},
    {"open loop": 3, "bursts": 1, "closed loop": 1},
    {"streams": 3, "some streams": 1, "no streams": 1, "withheld output": 1},
    {"one tenant": 2, "equal tenants": 1, "unequal tenants": 1},
    {"text": 3, "images": 1},
)
"""A scene has one trait of each group, by these weights."""
MIN_REQUESTS = 300
"""A scene lasts long enough for this many. Fewer make its score noisy."""
MAX_REQUESTS = 3000
"""Bounds the CPU time for each client, like the next two. It gives large fleets slow engines or long requests."""
MAX_WORKERS = 400
MAX_SECONDS = 450.0
MIN_SECONDS = 100.0
ATTEMPTS_PER_BUDGET = 200
"""The limit on requests rises after this many draws, because long sessions cannot overload a large fleet within it."""


class Capacity(NamedTuple):
    """A fleet's throughput within the ITL target, and the requests in flight at that throughput."""

    rps: float
    in_flight: float

    @property
    def response_seconds(self) -> float:
        return self.in_flight / self.rps


class RandomScene(NamedTuple):
    """A scene, with the load of its main client as a multiple of the estimated capacity."""

    scene: Scene
    traits: tuple[str, ...]
    load: float
    capacity_rps: float


def draw_scene(seed: int) -> RandomScene:
    """Return a seed's scene. Its traits and load are drawn once, so that the limits on size do not bias them."""
    rng = Random(f"random fleet {seed}")
    traits = tuple(rng.choices(list(group), list(group.values()))[0] for group in TRAITS)
    load = log_uniform(rng, 0.35, 2.8 if "alone" in traits else 0.6)
    budgets = (MAX_REQUESTS * (1 + attempt // ATTEMPTS_PER_BUDGET) for attempt in count())
    return next(filter(None, (_draw_sizes(rng, traits, load, seed, budget) for budget in budgets)))


def estimate_capacity(deployment: Deployment, client: Client, itl_seconds: float) -> Capacity | None:
    """Return the capacity for a client's mean request if no prefix is evicted; None if an engine takes too few."""
    profile = deployment.profile
    own_tokens = (client.turns + 1) / 2 * (client.input_tokens + client.output_tokens) - client.output_tokens / 2
    # A later turn also prefills the last answer, and the incomplete block before it.
    uncached_tokens = client.input_tokens + (1 - 1 / client.turns) * (client.output_tokens + BLOCK_TOKENS / 2)
    largest_batch = min(profile.slots, (profile.kv_cache_tokens - client.prefixes * client.prefix_tokens) // own_tokens)

    def step_seconds(batch: int) -> float:
        context_tokens = round(batch * (client.prefix_tokens + own_tokens))
        return profile.step_seconds(batch, context_tokens, round(batch * uncached_tokens / client.output_tokens), 0.0)

    batches = range(4, int(largest_batch) + 1)
    rps = in_flight = 0.0
    for speed in deployment.speeds:
        fitting = bisect(batches, itl_seconds * speed, key=step_seconds)
        if not fitting:
            return None
        batch = batches[fitting - 1]
        in_flight += batch
        rps += speed * batch / (step_seconds(batch) * client.output_tokens)
    return Capacity(deployment.ranks * rps, deployment.ranks * in_flight)


def _draw_sizes(rng: Random, traits: tuple[str, ...], load: float, seed: int, max_requests: int) -> RandomScene | None:
    """Return a scene with these traits; None if its SLO is out of reach, or it would take too much CPU time."""
    deployment = _draw_deployment(rng, traits)
    ttft_seconds = rng.choice((1.0, 2.0, 3.0, 5.0, 10.0))
    itl_seconds = rng.choice((0.05, 0.1, 0.15, 0.25))
    main = _add_prompts(rng, traits, _draw_client(rng, traits, ttft_seconds))
    capacity = estimate_capacity(deployment, main, itl_seconds)
    longest_tokens = (1 + main.spread) * (main.input_tokens + main.output_tokens * (main.turns > 1))
    prefill_seconds = longest_tokens * deployment.profile.prefill_token_seconds / min(deployment.speeds)
    if capacity is None or prefill_seconds > ttft_seconds / 2:
        return None
    rps = load * capacity.rps
    turn_seconds = capacity.response_seconds + main.think_seconds
    seconds = max(MIN_SECONDS, MIN_REQUESTS / rps, (4 + 2 * main.turns) * turn_seconds)
    if seconds > MAX_SECONDS or rps * seconds > max_requests:
        return None
    is_closed_loop = "closed loop" in traits
    main = replace(main, workers=ceil(rps * turn_seconds), retries=2) if is_closed_loop else replace(main, rps=rps)
    scene = Scene(deployment, (main,), seconds, ttft_seconds, itl_seconds, seed)
    if "alone" not in traits:
        if (background := _draw_background(rng, traits, scene)) is None:
            return None
        scene = replace(scene, clients=(main, background))
    return RandomScene(scene, traits, load, capacity.rps)


def draw_engine(rng: Random) -> EngineProfile:
    """Return a random model on its GPUs."""
    step_seconds = log_uniform(rng, 0.007, 0.045)
    token_seconds = step_seconds / log_uniform(rng, 100, 400)
    cache_tokens = round(log_uniform(rng, 50_000, 800_000))
    return EngineProfile(
        overhead_seconds=step_seconds,
        decode_token_seconds=token_seconds * log_uniform(rng, 0.5, 10.0),
        prefill_token_seconds=token_seconds,
        context_token_seconds=step_seconds * rng.uniform(0.4, 2.0) / cache_tokens,
        slots=2 ** rng.randint(3, 9),
        max_step_tokens=rng.choice((2048, 8192)),
        kv_cache_tokens=cache_tokens,
        plans_ahead=rng.random() < 0.5,
    )


def _draw_deployment(rng: Random, traits: tuple[str, ...]) -> Deployment:
    profile = draw_engine(rng)
    speeds = (1.0,) * rng.randint(1, 6)
    ranks = 1
    if "mixed GPUs" in traits:
        speeds = (1.0, rng.uniform(0.35, 0.75)) * rng.randint(1, 3)
    elif "large fleet" in traits:
        speeds = (1.0,) * rng.randint(16, 48)
    elif "ranks" in traits:
        speeds = (1.0,) * rng.randint(1, 2)
        ranks = rng.choice((2, 4, 8))
    deployment = Deployment(profile, speeds, ranks, gateways=3 if "three gateways" in traits else 1)
    changes = {
        "slow readings": {"reading_seconds": log_uniform(rng, 0.1, 1.0)},
        "some metrics": {"without_metrics": ceil(len(speeds) / 3)},
        "no metrics": {"without_metrics": len(speeds)},
    }
    return replace(deployment, **_select(changes, traits))


def _draw_client(rng: Random, traits: tuple[str, ...], ttft_seconds: float) -> Client:
    client = Client(
        MAIN,
        input_tokens=round(log_uniform(rng, 100, 2000)),
        output_tokens=round(log_uniform(rng, 20, 1500)),
        spread=rng.uniform(0.3, 0.95),
        retries=rng.choice((0, 2)),
    )
    preprocess_seconds = rng.uniform(0.1, 0.4) * min(ttft_seconds, 5.0)
    changes = {
        "bursts": {"burst": rng.randint(4, 10)},
        "some streams": {"streamed_share": 0.5},
        "no streams": {"streamed_share": 0.0},
        "withheld output": {"withheld_share": rng.uniform(0.2, 1.0)},
        "equal tenants": {"tenant_weights": (1.0,) * rng.randint(2, 5)},
        "unequal tenants": {"tenant_weights": tuple(0.5**rank for rank in range(rng.randint(2, 10)))},
        "images": {"preprocessed_share": rng.uniform(0.05, 0.4), "preprocess_seconds": preprocess_seconds},
    }
    return replace(client, **_select(changes, traits))


def _add_prompts(rng: Random, traits: tuple[str, ...], client: Client) -> Client:
    prefix = {"prefix_tokens": BLOCK_TOKENS * rng.randint(2, 16)}
    changes = {
        "unshared": {"input_tokens": round(log_uniform(rng, 100, 10_000))},
        "system prompts": prefix | {"prefixes": rng.randint(1, 12)},
        "few-shot": prefix | {"is_few_shot": True},
        "chats": {"turns": 4, "think_seconds": rng.uniform(2.0, 8.0)},
        "agents": prefix | {"turns": rng.randint(8, 20), "think_seconds": rng.uniform(0.5, 3.0)},
    }
    return replace(client, **_select(changes, traits))


def _draw_background(rng: Random, traits: tuple[str, ...], scene: Scene) -> Client | None:
    """Return a client that could fill the fleet several times; None if it would take too much CPU time."""
    client = Client(
        BACKGROUND,
        input_tokens=round(log_uniform(rng, 200, 10_000)),
        output_tokens=round(log_uniform(rng, 20, 1000)),
        starts_at=scene.warm_up_seconds / 2,
        priority="low" if "batch job" in traits else "normal",
        streamed_share=rng.choice((0.0, 1.0)),
        retries=2,
    )
    capacity = estimate_capacity(scene.deployment, client, scene.itl_seconds)
    if capacity is None or capacity.rps * scene.seconds > MAX_REQUESTS:
        return None
    workers = ceil(rng.uniform(1.5, 3.5) * capacity.in_flight)
    return replace(client, workers=workers) if workers <= MAX_WORKERS else None


def _select(changes: Mapping[str, Mapping[str, Any]], traits: tuple[str, ...]) -> dict[str, Any]:
    """Return the fields that these traits change."""
    return {name: value for trait in traits for name, value in changes.get(trait, {}).items()}


def log_uniform(rng: Random, low: float, high: float) -> float:
    return low * (high / low) ** rng.random()
