"""Draws a scene from a seed: an engine, a fleet, and a mix of traffic near its capacity."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import count
from math import ceil, exp
from random import Random
from typing import NamedTuple

from lab.mocks.llm.prompts import BLOCK_TOKENS, chain_blocks
from lab.models.engine.engine_profile import EngineProfile
from lab.simulations.admission.random_scenes import Capacity, draw_engine, estimate_capacity, log_uniform
from lab.simulations.admission.scene import Client
from lab.simulations.admission.testbed import Deployment
from lab.simulations.llm_fleets.workloads import Turn
from lab.simulations.routing.player import ITL_SECONDS, Scene

UNSHARED = "unshared"
DOCUMENTS = "documents"
CHATS = "chats"
MIXED = "mixed"
TIGHT_CACHE = "tight cache"
GROUPS = {UNSHARED: 1, DOCUMENTS: 1, CHATS: 1, MIXED: 3, TIGHT_CACHE: 2}
"""A scene belongs to one group, by these weights."""
LOADS = (0.85, 1.05)
"""The range of the load, relative to the estimated capacity."""
MIN_MEASURED_REQUESTS = 600
"""Fewer make a scene's score noisy."""
MAX_REQUESTS = 2000
"""Bounds the CPU time of a scene, like `MAX_SECONDS`."""
MAX_SECONDS = 900.0
MAX_LENGTH_FACTOR = 6.0
"""No prompt or answer is longer than this multiple of its mean."""
THINK_SECONDS = (1.0, 10.0)


class Traffic(NamedTuple):
    """One kind of request. Its lengths are log-normal, with these means and `sigma`."""

    weight: float
    input_tokens: int
    output_tokens: int
    sigma: float
    prefix_blocks: int = 0
    prefixes: int = 0
    turns: int = 1

    def estimate_capacity(self, engine: EngineProfile, servers: int) -> Capacity | None:
        """Return the capacity for this traffic alone, if no prefix is shared; None if an engine takes too few."""
        prefix_tokens = BLOCK_TOKENS * self.prefix_blocks
        mean_tokens = prefix_tokens + self.input_tokens + self.output_tokens / 2
        # Long answers stay longer, so the answers in a cache are longer than the mean.
        resident_tokens = mean_tokens + self.output_tokens / 2 * (exp(self.sigma**2) - 1)
        cache_tokens = round(engine.kv_cache_tokens * mean_tokens / (resident_tokens + prefix_tokens))
        deployment = Deployment(replace(engine, kv_cache_tokens=cache_tokens), (1.0,) * servers)
        client = Client("", self.input_tokens, self.output_tokens, prefix_tokens=prefix_tokens, turns=self.turns)
        return estimate_capacity(deployment, client, 0.8 * ITL_SECONDS)

    def draw_user(self, rng: Random, at: float) -> list[Turn]:
        """Return one user's turns. Each prompt contains the earlier ones and their answers."""
        prefix = (self, rng.randrange(self.prefixes)) if self.prefixes else None
        prefix_blocks = chain_blocks(range(self.prefix_blocks), str(prefix))
        tokens = BLOCK_TOKENS * self.prefix_blocks
        turns = []
        for number in range(self.turns):
            tokens += self._draw_length(rng, self.input_tokens)
            own_blocks = chain_blocks(range(ceil(tokens / BLOCK_TOKENS) - self.prefix_blocks), f"user at {at}")
            pause_seconds = rng.uniform(*THINK_SECONDS) if number else at
            output_tokens = self._draw_length(rng, self.output_tokens)
            turns.append(Turn(pause_seconds, prefix_blocks + own_blocks, tokens, output_tokens, number > 0))
            tokens += output_tokens
        return turns

    def _draw_length(self, rng: Random, mean_tokens: int) -> int:
        return max(round(mean_tokens * min(rng.lognormvariate(-(self.sigma**2) / 2, self.sigma), MAX_LENGTH_FACTOR)), 2)


class RandomScene(NamedTuple):
    """A scene, and what it was drawn from."""

    scene: Scene
    group: str
    load: float
    mix: Sequence[Traffic]


def draw_scene(seed: int) -> RandomScene:
    """Return a seed's scene. Its group and load are drawn once, so that the limits on size do not bias them."""
    rng = Random(f"random routing {seed}")
    (group,) = rng.choices(list(GROUPS), list(GROUPS.values()))
    load = rng.uniform(*LOADS)
    return next(filter(None, (_draw_sizes(rng, seed, group, load) for _ in count())))


def _draw_sizes(rng: Random, seed: int, group: str, load: float) -> RandomScene | None:
    """Return a scene of a group; None if its SLO is out of reach, or it would take too much CPU time."""
    servers = rng.choice((2, 3, 4, 4, 6, 8))
    engine = replace(draw_engine(rng), slots=rng.choice((32, 64, 256, 256)))
    if group == TIGHT_CACHE:
        engine = replace(engine, slots=256, kv_cache_tokens=round(log_uniform(rng, 50_000, 200_000)))
    mix = _draw_mix(rng, group, servers * engine.kv_cache_tokens)
    capacities = [traffic.estimate_capacity(engine, servers) for traffic in mix]
    if None in capacities:
        return None
    total_weight = sum(traffic.weight for traffic in mix)
    pairs = list(zip(mix, capacities, strict=True))
    rps = load * total_weight / sum(traffic.weight / capacity.rps for traffic, capacity in pairs)
    warm_up_seconds = max((1.5 + traffic.turns) * capacity.response_seconds for traffic, capacity in pairs)
    warm_up_seconds += THINK_SECONDS[1] * max(traffic.turns for traffic in mix)
    seconds = warm_up_seconds + max(MIN_MEASURED_REQUESTS / rps, warm_up_seconds / 2)
    if seconds > MAX_SECONDS or rps * seconds > MAX_REQUESTS:
        return None
    users = [
        traffic.draw_user(rng, at)
        for traffic in mix
        for at in _arrivals(rng, rps * traffic.weight / total_weight / traffic.turns, seconds, warm_up_seconds / 3)
    ]
    if max(turn.input_tokens + turn.output_tokens for user in users for turn in user) > engine.kv_cache_tokens / 2:
        return None
    return RandomScene(Scene(seed, engine, servers, seconds, warm_up_seconds, users), group, load, mix)


def _draw_mix(rng: Random, group: str, fleet_cache_tokens: int) -> list[Traffic]:
    if group == TIGHT_CACHE:  # tiny prompts beside medium ones, whose long answers fill the caches
        output_tokens = round(log_uniform(rng, 1500, 4000))
        sigma = rng.choice((0.2, 0.6))
        prompts = (log_uniform(rng, 20, 100), log_uniform(rng, 800, 4000))
        return [Traffic(rng.uniform(0.3, 1.0), round(tokens), output_tokens, sigma) for tokens in prompts]
    kinds = rng.choices((UNSHARED, DOCUMENTS, CHATS), (2, 1, 1), k=rng.randint(2, 3)) if group == MIXED else [group]
    return [_draw_traffic(rng, kind, fleet_cache_tokens) for kind in kinds]


def _draw_traffic(rng: Random, kind: str, fleet_cache_tokens: int) -> Traffic:
    traffic = Traffic(
        weight=rng.uniform(0.15, 1.0),
        input_tokens=round(log_uniform(rng, 40, 8000 if kind == UNSHARED else 1500)),
        output_tokens=round(log_uniform(rng, 30, 600 if kind == CHATS else 2500)),
        sigma=rng.choice((0.2, 0.6, 0.9)),
    )
    if kind == DOCUMENTS:
        blocks = round(log_uniform(rng, 1, 24))
        prefixes = ceil(log_uniform(rng, 0.01, 0.5) * fleet_cache_tokens / (blocks * BLOCK_TOKENS))
        return traffic._replace(prefix_blocks=blocks, prefixes=prefixes)
    return traffic._replace(turns=rng.randint(3, 6)) if kind == CHATS else traffic


def _arrivals(rng: Random, rps: float, seconds: float, ramp_seconds: float) -> Iterator[float]:
    """Yield Poisson arrivals. Their rate ramps up at first, because empty caches could not sustain it."""
    at = 0.0
    while (at := at + rng.expovariate(rps)) < seconds:
        if rng.random() < at / ramp_seconds:
            yield at
