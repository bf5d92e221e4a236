"""Random scenes for servers that take a list of inputs, but never batch across requests."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from math import sin, tau
from random import Random
from statistics import fmean
from typing import NamedTuple

from lab.simulations.scaling.peers.scenes import build_scene
from lab.simulations.scaling.scene import HOUR, Scene
from lab.simulations.scaling.service import SYNC_SECONDS

SCENE_HOURS = 2.0
MEAN_SECONDS = 1.5
"""A mean request alone. Real models are about 100 times faster, which would take 100 times the requests to play."""
QUERY_WORDS = (4, 14)
PASSAGE_WORDS = (60, 200)


class Input(NamedTuple):
    """One request. Only those with the same key can be combined."""

    at: float
    words: int
    key: int


class Costs(NamedTuple):
    """The time of a call, relative to one query. The inputs of a list are padded to the longest."""

    per_call: float
    per_input: float = 0.0
    per_word: float = 0.0

    def of(self, words: Sequence[int]) -> float:
        """Return the time of a call with inputs of these lengths."""
        return self.per_call + len(words) * (self.per_input + self.per_word * max(words))


ENCODERS = (Costs(0.82, per_word=0.02), Costs(0.72, per_word=0.031))
"""MiniLM on a CPU, in sentence-transformers and in ONNX Runtime. A list of 32 queries gains 3.3 and 2.2 times, and one
of 8 passages loses 12 and 20 %.
"""
FOREST = Costs(0.997, per_input=0.003)
"""A random forest in MLflow. A list of 32 rows gains 29 times."""
LOOP = Costs(0.0, per_input=1.0)
"""A server that handles the inputs of a list one by one."""


class Kind(NamedTuple):
    """The servers of a scene, the share of passages, and the share of requests that have a key of their own."""

    servers: tuple[Costs, ...]
    passage_share: float = 0.0
    lone_share: float = 0.0


KINDS = {
    "queries": Kind(ENCODERS),
    "rows": Kind((FOREST,)),
    "mixed": Kind(ENCODERS, passage_share=0.2),
    "passages": Kind(ENCODERS, passage_share=1.0),
    "no-gain": Kind((LOOP,)),
    "many-keys": Kind((*ENCODERS, FOREST), lone_share=0.5),
}


@dataclass(frozen=True)
class CombineScene:
    """Traffic of one kind, on servers with one slot. It begins with the replicas that it needs without combining."""

    kind: str
    costs: Costs
    scene: Scene

    def inputs(self) -> Iterator[Input]:
        """Yield Poisson arrivals."""
        kind = KINDS[self.kind]
        rng = Random(f"{self.scene.seed}:inputs")
        for tick, load in enumerate(self.scene.loads):
            at = SYNC_SECONDS * tick
            while (at := at + rng.expovariate(load.rps)) < SYNC_SECONDS * (tick + 1):
                low, high = PASSAGE_WORDS if rng.random() < kind.passage_share else QUERY_WORDS
                key = rng.getrandbits(60) if rng.random() < kind.lone_share else 0
                yield Input(at, low + int(rng.random() * (high - low + 1)), key)

    @property
    def unit_seconds(self) -> float:
        """The seconds of one unit of `costs`."""
        share = KINDS[self.kind].passage_share
        mean_words = share * fmean(PASSAGE_WORDS) + (1.0 - share) * fmean(QUERY_WORDS)
        return MEAN_SECONDS / self.costs.of([round(mean_words)])


def draw(seed: int) -> CombineScene:
    """Return a wave of load that keeps 6 to 12 replicas busy on average. Half of the scenes also have a surge."""
    rng = Random(f"combine:{seed}")
    kind = list(KINDS)[seed % len(KINDS)]
    mean_rps = rng.uniform(6.0, 12.0) / MEAN_SECONDS
    phase = rng.uniform(0.0, tau)
    surge_at = rng.uniform(0.5, 1.5) * HOUR
    surge_ends_at = surge_at + rng.uniform(300.0, 900.0)
    surge_factor = rng.choice((1.0, rng.uniform(1.2, 1.6)))

    def rps(at: float) -> float:
        wave = 1.0 + 0.5 * sin(phase + tau * at / (2.5 * HOUR))
        return mean_rps * wave * (surge_factor if surge_at <= at < surge_ends_at else 1.0)

    slo_seconds = round(MEAN_SECONDS * rng.uniform(6.0, 30.0))
    startup_seconds = rng.choice((rng.uniform(20.0, 60.0), rng.uniform(20.0, 60.0), 180.0))
    scene = build_scene(rps, MEAN_SECONDS, slo_seconds, startup_seconds=startup_seconds, hours=SCENE_HOURS, seed=seed)
    return CombineScene(kind, rng.choice(KINDS[kind].servers), scene.scene)
