"""Draw a crossed scene from its seed, and tell how many replicas it needs at any time."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from enum import StrEnum
from math import ceil, inf
from random import Random
from typing import NamedTuple

from lab.simulations.scaling.random.command import log_uniform

SCENE_SECONDS = 3000.0
STEP_AT = 900.0
"""When the load rises."""
FEW_WORKERS_SHARE = 0.8
"""The share of the final load that too few workers can carry."""
ROUNDING_TOLERANCE = 1e-9


class Wait(StrEnum):
    """Where a request waits for a slot."""

    SOCKET = "socket"
    CENTRAL_WORKERS = "central"
    FEW_WORKERS = "few"
    POD_WORKERS = "pods"
    GATEWAY = "gateway"


class Trouble(StrEnum):
    """What happens apart from the change of the load."""

    NONE = "none"
    SLOW_SCRAPE = "slow-scrape"
    SILENCE = "silence"
    LOST_NODE = "lost-node"
    DEPENDENCY = "dependency"
    COSTLIER = "costlier"


class LoadStep(NamedTuple):
    """The share of the first fleet's slots that is busy, and the factor by which that rises at `STEP_AT`."""

    utilisation: float
    factor: int


WAITS = (Wait.SOCKET, Wait.CENTRAL_WORKERS, Wait.FEW_WORKERS, Wait.POD_WORKERS)
TROUBLE_SECONDS = {
    Trouble.NONE: 0.0,
    Trouble.SLOW_SCRAPE: inf,
    Trouble.SILENCE: 300.0,
    Trouble.LOST_NODE: 300.0,
    Trouble.DEPENDENCY: 600.0,
}
PASSING_TROUBLES = (Trouble.SILENCE, Trouble.LOST_NODE, Trouble.DEPENDENCY)
LOADS = {
    "steady": LoadStep(0.6, 1),
    "low-x2": LoadStep(0.35, 2),
    "low-x4": LoadStep(0.35, 4),
    "high-x2": LoadStep(0.65, 2),
    "high-x4": LoadStep(0.65, 4),
}
SHIPPED_PER_INSTANCE = 5
"""That of policies/fastapi.yaml."""


class PartialAnswers(NamedTuple):
    """A period in which the store warns that its answers are partial. They may lack every other pod."""

    start: float
    end: float
    lacks_pods: bool


@dataclass(frozen=True)
class CrossedScene:
    """One combination.

    Args:
        is_blocking: whether the server's latency leaves out the wait, and its scrapes wait like requests.
        load: a key of `LOADS`.
        replicas: the first fleet, which is also the minimum.
        slots: the requests that a server runs at once.
        cost_factor: how many times as long a request takes during `Trouble.COSTLIER`.
        is_page_pooled: whether `/metrics` waits for one of the server's threads.
    """

    seed: int
    is_blocking: bool
    wait: Wait
    trouble: Trouble
    load: str
    scrape_seconds: int
    lag_seconds: int
    replicas: int
    slots: int
    request_seconds: float
    startup_seconds: float
    per_instance: int
    trouble_at: float
    trouble_seconds: float
    cost_factor: float = 1.0
    partial_answers: PartialAnswers | None = None
    is_page_pooled: bool = False

    @property
    def labels(self) -> tuple[str, ...]:
        """The scene's value in each dimension."""
        server = "blocking" if self.is_blocking else "threaded"
        return (server, self.wait, self.trouble, self.load, f"scrape-{self.scrape_seconds}", f"lag-{self.lag_seconds}")

    @property
    def has_dependency(self) -> bool:
        """Whether a shared dependency is saturated at some time."""
        return self.trouble is Trouble.DEPENDENCY

    @property
    def is_calm(self) -> bool:
        """Whether the first fleet can carry the load throughout, and no dependency limits it."""
        return self.offered_slots(SCENE_SECONDS) < self.replicas * self.slots and not self.has_dependency

    @property
    def trouble_ends_at(self) -> float:
        """The end of the trouble, which may be infinite."""
        return self.trouble_at + self.trouble_seconds

    @property
    def workers(self) -> float:
        """How many requests the queue's central workers can run together."""
        if self.wait is not Wait.FEW_WORKERS:
            return inf
        return max(int(FEW_WORKERS_SHARE * self.offered_slots(SCENE_SECONDS)), 1)

    def has(self, trouble: Trouble, at: float) -> bool:
        """Return whether this trouble is present at a time."""
        return self.trouble is trouble and self.trouble_at <= at < self.trouble_ends_at

    def request_cost(self, at: float) -> float:
        """Return the work of a request, relative to that at the start."""
        return self.cost_factor if self.has(Trouble.COSTLIER, at) else 1.0

    def offered_slots(self, at: float) -> float:
        """Return the load, as the slots that it would keep busy."""
        utilisation, factor = LOADS[self.load]
        return self.replicas * self.slots * utilisation * (factor if at >= STEP_AT else 1) * self.request_cost(at)

    def replicas_for(self, utilisation: float, at: float) -> int:
        """Return the replicas that would be this busy, or those that the workers can fill if they are fewer."""
        slots = min(self.offered_slots(at) / utilisation, self.workers)
        return ceil(slots / self.slots - ROUNDING_TOLERANCE)


def draw_scene(seed: int) -> CrossedScene:
    """Return a seed's scene. Any 40 consecutive seeds cross the server, the wait and the trouble."""
    rng = Random(f"trial:{seed}")
    slots = rng.choice((1, 1, 2))
    wait = WAITS[seed // 2 % len(WAITS)]
    trouble = list(TROUBLE_SECONDS)[seed // 8 % len(TROUBLE_SECONDS)]
    return CrossedScene(
        seed,
        is_blocking=seed % 2 == 1,
        wait=wait,
        trouble=trouble,
        load=rng.choice(("steady", *LOADS)),
        scrape_seconds=rng.choice((15, 30, 60)),
        lag_seconds=rng.choice((0, 30)),
        replicas=rng.choice((2, 3, 4)),
        slots=slots,
        request_seconds=round(rng.uniform(0.9, 1.6) * slots, 2),
        startup_seconds=rng.choice((40.0, 120.0)),
        per_instance=_draw_per_instance(rng, wait, slots),
        trouble_at=round(rng.uniform(600.0, 1800.0)),
        trouble_seconds=TROUBLE_SECONDS[trouble],
    )


def _draw_per_instance(rng: Random, wait: Wait, slots: int) -> int:
    return SHIPPED_PER_INSTANCE if wait is Wait.POD_WORKERS else rng.choice((slots, slots, SHIPPED_PER_INSTANCE))


def _with_random_duration(scene: CrossedScene, rng: Random) -> CrossedScene:
    trouble = PASSING_TROUBLES[scene.seed // 8 % len(PASSING_TROUBLES)]
    return replace(scene, trouble=trouble, trouble_seconds=round(log_uniform(rng, 60.0, 1500.0)))


def _with_gateway_slots(scene: CrossedScene, _rng: Random) -> CrossedScene:
    return replace(scene, wait=Wait.GATEWAY, per_instance=scene.slots)


def _with_costlier_requests(scene: CrossedScene, rng: Random) -> CrossedScene:
    return replace(scene, trouble=Trouble.COSTLIER, trouble_seconds=inf, cost_factor=round(rng.uniform(1.5, 2.8), 2))


def _with_partial_answers(scene: CrossedScene, rng: Random) -> CrossedScene:
    start = round(rng.uniform(300.0, 1200.0))
    end = start + round(log_uniform(rng, 300.0, 2400.0))
    return replace(scene, partial_answers=PartialAnswers(start, end, lacks_pods=rng.random() < 0.5))


def _with_pooled_page(scene: CrossedScene, _rng: Random) -> CrossedScene:
    return replace(scene, is_blocking=False, wait=Wait.SOCKET, is_page_pooled=True)


ADDED_KINDS: dict[str, Callable[[CrossedScene, Random], CrossedScene]] = {
    "durations": _with_random_duration,
    "slots": _with_gateway_slots,
    "costlier": _with_costlier_requests,
    "partial": _with_partial_answers,
    "pooled-page": _with_pooled_page,
}
"""Each kind changes one thing in a seed's scene."""


def draw_added_scene(kind: str, seed: int) -> CrossedScene:
    """Return a seed's scene of one of the `ADDED_KINDS`."""
    return ADDED_KINDS[kind](draw_scene(seed), Random(f"{kind}:{seed}"))
