"""Draw a step scene from its seed."""

from dataclasses import dataclass
from enum import StrEnum
from math import ceil, inf
from random import Random

from lab.simulations.scaling.random.command import log_uniform

EVENT_AT = 900.0
SCENE_SECONDS = 2400.0
DEPENDENCY_SECONDS = 600.0
BURST_SECONDS = 30.0
NEED_UTILISATION = 0.8
MAX_SLO_SECONDS = 50.0
"""Below the end of the instrumentator's histogram."""


class Event(StrEnum):
    """What happens at `EVENT_AT`."""

    STEP = "step"
    SLOW_DEPENDENCY = "slow-dependency"
    FULL_DEPENDENCY = "full-dependency"
    BURST = "burst"
    CALM = "calm"


class ServerKind(StrEnum):
    """How requests share the model: threads behind a lock, threads that slow each other, or a blocked event loop."""

    LOCK = "lock"
    SHARING = "sharing"
    BLOCKING = "blocking"


class Clients(StrEnum):
    """What limits a backlog: nothing, a timeout in the server's queue, or a pool of connections."""

    PATIENT = "patient"
    TIMEOUT = "timeout"
    POOL = "pool"


EVENTS = (*6 * [Event.STEP], Event.SLOW_DEPENDENCY, Event.FULL_DEPENDENCY, Event.BURST, Event.CALM)
"""Any ten consecutive seeds have these."""


@dataclass(frozen=True)
class StepScene:
    """One fleet, and what happens to it.

    Args:
        sigma: the standard deviation of the logarithm of a request's time.
        slo_requests: the latency target, in mean requests.
        replicas: the first fleet, which is also the minimum.
        utilisation: that fleet's, before the event.
        factor: by which a step or a burst multiplies the load.
        is_page_pooled: whether `/metrics` waits for a thread, as the instrumentator's own does.
    """

    seed: int
    event: Event
    server: ServerKind
    clients: Clients
    balancer: str
    request_seconds: float
    sigma: float
    slo_requests: float
    replicas: int
    utilisation: float
    factor: float
    scrape_seconds: float
    startup_seconds: float
    is_page_pooled: bool = False

    @property
    def labels(self) -> tuple[str, ...]:
        """The scene's value in each dimension."""
        speed = "fast" if self.request_seconds < 0.3 else "medium" if self.request_seconds < 2.0 else "slow"
        startup = "quick-start" if self.startup_seconds < 60.0 else "slow-start"
        scrapes = f"scrape-{self.scrape_seconds:.0f}"
        return (self.event.value, self.server.value, self.clients.value, self.balancer, speed, scrapes, startup)

    @property
    def need(self) -> int:
        """The fleet that would be 80 % busy at the end, and at least the minimum."""
        return max(ceil(self.busy_replicas(SCENE_SECONDS) / NEED_UTILISATION), self.replicas)

    def busy_replicas(self, at: float) -> float:
        """Return the load at a time, as the replicas that it would keep busy."""
        seconds = {Event.STEP: inf, Event.BURST: BURST_SECONDS}.get(self.event, 0.0)
        return self.replicas * self.utilisation * (self.factor if EVENT_AT <= at < EVENT_AT + seconds else 1.0)


def draw_scene(seed: int) -> StepScene:
    """Return a seed's scene. Its target leaves room for the waits that its balancer and its requests cause."""
    rng = Random(f"surge:{seed}")
    balancer = rng.choice((*4 * ["round-robin"], "random"))
    sigma = rng.choice((0.1, 0.3, 0.3, 0.6))
    server = rng.choice((*2 * [ServerKind.LOCK], *2 * [ServerKind.SHARING], ServerKind.BLOCKING))
    slo_requests = rng.choice((5.0, 8.0)) * (2.0 if balancer == "random" else 1.0) * (1.5 if sigma > 0.5 else 1.0)
    clients = rng.choice((*4 * [Clients.PATIENT], Clients.TIMEOUT, Clients.POOL))
    request_seconds = log_uniform(rng, 0.05, 10.0)
    return StepScene(
        seed,
        EVENTS[seed % len(EVENTS)],
        server,
        clients,
        balancer,
        request_seconds,
        sigma,
        slo_requests=min(slo_requests, MAX_SLO_SECONDS / request_seconds),
        replicas=rng.choice((2, 2, 3, 4)),
        utilisation=rng.uniform(0.4, 0.65),
        factor=rng.uniform(2.0, 8.0),
        scrape_seconds=rng.choice((15.0, 15.0, 30.0, 60.0)),
        startup_seconds=log_uniform(rng, 20.0, 180.0),
    )
