"""Fleets and traffic with many models of unequal popularity. The unit of time is the mean request."""

from collections import deque
from collections.abc import Sequence
from itertools import accumulate
from random import Random
from typing import NamedTuple

from lab.models.servers.calls import Call
from lab.models.servers.plain import ServerSpec, use_model
from lab.simulations.gateway.scripted import Fleet

HOLDS = {"one": 1, "two": 2, "all": 0}


class Workload(NamedTuple):
    fleet: Fleet
    calls: Sequence[Call]


def swapping_fleet(servers: int, held_models: int, load_seconds: float, slots: int = 1) -> Fleet:
    """Describe equal servers, each of which keeps its last `held_models` models, or with 0 all."""
    return Fleet(ServerSpec("swap", slots, load_seconds=load_seconds, held_models=held_models), (1.0,) * servers)


def draw_workload(seed: int, holds: str, requests: int = 600, *, slots: int = 1, is_backlog: bool = False) -> Workload:
    """Draw traffic of 50 to 90 % of what one FIFO queue can serve on one-slot servers, with its loads."""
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
    calls = (Call(at, length / mean_length, name) for at, name, length in zip(arrivals, names, lengths, strict=True))
    return Workload(swapping_fleet(servers, HOLDS[holds], load_seconds, slots), tuple(calls))


def _miss_share(names: list[str], held_models: int) -> float:
    held: deque[str] = deque(maxlen=held_models)
    return sum(use_model(held, name) for name in names) / len(names)
