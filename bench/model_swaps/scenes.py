"""Random fleets and traffic. The unit of time is the mean request."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from itertools import accumulate
from random import Random
from typing import NamedTuple

HOLDS = {"one": 1, "two": 2, "all": 0}


class Call(NamedTuple):
    at_seconds: float
    model: str
    seconds: float
    headers: tuple[tuple[str, str], ...] = ()


@dataclass(frozen=True)
class Scene:
    """Equal servers, each of which keeps its last `held_models` models, or with 0 all."""

    servers: int
    held_models: int
    load_seconds: float
    calls: tuple[Call, ...]
    slots: int = 1


def draw_scene(seed: int, holds: str, requests: int = 600, *, is_backlog: bool = False) -> Scene:
    """Draw a scene whose traffic is 50 to 90 % of what one FIFO queue can serve, with its loads."""
    random = Random(f"model swaps {seed}")
    servers = random.randint(1, 8)
    models = [f"model-{number}" for number in range(random.randint(2, 12))]
    skew = random.uniform(0.0, 1.5)
    weights = [rank**-skew for rank in range(1, len(models) + 1)]
    spread = random.uniform(0.0, 0.7)
    speeds = {model: random.lognormvariate(0.0, spread) for model in models}
    noise = random.choice((0.1, 0.3, 0.5))
    load_seconds = 0.5 * 10 ** random.random()
    utilisation = random.uniform(0.5, 0.9)

    names = random.choices(models, weights, k=requests)
    lengths = [speeds[name] * random.lognormvariate(0.0, noise) for name in names]
    mean_length = sum(lengths) / requests
    rate = utilisation * servers / (1.0 + load_seconds * _miss_share(names, HOLDS[holds]))
    arrivals = accumulate(1e-4 if is_backlog else random.expovariate(rate) for _ in names)
    calls = (Call(at, name, length / mean_length) for at, name, length in zip(arrivals, names, lengths, strict=True))
    return Scene(servers, HOLDS[holds], load_seconds, tuple(calls))


def touch(held: deque[str], model: str) -> bool:
    """Use a model in a bounded LRU list, and return whether it had to be loaded."""
    is_miss = model not in held
    if not is_miss:
        held.remove(model)
    held.append(model)
    return is_miss and bool(held.maxlen)


def _miss_share(names: list[str], held_models: int) -> float:
    held: deque[str] = deque(maxlen=held_models)
    return sum(touch(held, name) for name in names) / len(names)
