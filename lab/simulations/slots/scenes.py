"""Random fleets that refuse what exceeds their slots."""

from dataclasses import dataclass, replace
from random import Random

from lab.models.servers.calls import Call
from lab.simulations.gateway.generator import draw_calls
from lab.simulations.gateway.scenes import Scene

LEARNING_REQUESTS = 40
"""The first requests, which are not judged."""
STRAY_SHARE = 0.1
VARIANTS = {
    "steady": "the slots never change",
    "no-jobs": "the same without a backlog",
    "growth": "the servers have half of their slots during the first requests",
    "strays": "the servers have no limit, but refuse a tenth of the first requests",
}


@dataclass(frozen=True)
class SlotScene:
    """A fleet with its traffic, one of the `VARIANTS`, and the round trip to Redis."""

    base: Scene
    redis_seconds: float
    variant: str = "steady"

    @property
    def first_slots(self) -> int:
        """Each server's slots during the first requests."""
        return self.base.slots // 2 if self.variant == "growth" else self.base.slots

    def draw_calls(self) -> list[Call]:
        """Draw the direct requests."""
        calls = draw_calls(self.base)
        if self.variant == "strays":
            random = Random(f"strays {self.base.seed}")
            for number in random.sample(range(LEARNING_REQUESTS), round(STRAY_SHARE * LEARNING_REQUESTS)):
                calls[number] = replace(calls[number], status=self.base.refusal_status)
        return calls


def draw_scene(seed: int, variant: str = "steady") -> SlotScene:
    """Draw one to three servers with one to four slots, and a Redis that is 5 to 50 ms away."""
    random = Random(f"slots {seed}")
    base = Scene(
        seed,
        requests=3 * LEARNING_REQUESTS,
        work_seconds=random.choice((0.2, 0.3)),
        load=round(random.uniform(0.4, 0.8), 2),
        servers=random.choice((1, 2, 2, 3)),
        slots=random.randint(1, 4),
        kind="parallel" if variant == "strays" else "refuse",
        refusal_status=random.choice((503, 503, 503, 409)),
        sigma=random.choice((0.0, 0.15, 0.5)),
        has_jobs=variant in ("steady", "growth"),
        has_redis=True,
        gateways=2,
    )
    if variant == "growth":
        base = replace(base, slots=2 * base.slots, load=base.load / 2, requests=2 * base.requests)
    return SlotScene(base, round(0.005 * 10 ** random.random(), 4), variant)
