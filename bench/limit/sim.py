"""One limiter, one plant, one scenario, one seed: the limit, the knee and the goodput of every period."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from bench.limit.peers.aimd import Aimd
from bench.limit.peers.envoy import Envoy
from bench.limit.peers.gradient2 import Gradient2
from bench.limit.peers.vegas import Vegas
from bench.limit.plant import SLO_SECONDS, Observed, Plant
from trimtab_controller.decide.concurrency.algorithm import Period, next_limit
from trimtab_controller.model.state import ConcurrencyState
from trimtab_controller.policy.schema import Concurrency, Slo

LEAST, MOST, READY, DEFAULT = 2, 1000, 4, 20
SLO = Slo.model_validate({"latency": f"{SLO_SECONDS}s", "quantile": 0.95})


class Ours:
    def __init__(self, initial: float, default: int) -> None:
        self.rules = Concurrency(perInstance=default // READY, min=LEAST, max=MOST, adaptive=True)
        self.state = ConcurrencyState()
        self.limit = int(initial)

    def update(self, seen: Observed) -> float:
        period = Period(seen.in_flight, seen.p95)
        self.limit, _, self.state = next_limit(self.rules, SLO, self.state, self.limit, ready=READY, period=period)
        return float(self.limit)


ALGORITHMS: dict[str, Callable[[float, int], Ours | Vegas | Gradient2 | Aimd | Envoy]] = {
    "ours": Ours,
    "vegas": Vegas,
    "gradient2": Gradient2,
    "aimd": Aimd,
    "envoy": Envoy,
}


@dataclass(frozen=True)
class Scenario:
    """`knee` and `demand` by period; `stuck` from which period on every request ends at the timeout.

    `default`: perInstance x instances, for ours.
    """

    periods: int
    knee: Callable[[int], float]
    start: float = 5.0
    noise: float = 0.05
    demand: Callable[[int], float | None] = lambda _: None
    stuck: int | None = None
    default: int = DEFAULT


@dataclass(frozen=True)
class Run:
    limits: list[float]
    knees: list[float]
    goods: list[float]


def run(name: str, scenario: Scenario, seed: int) -> Run:
    limiter = ALGORITHMS[name](scenario.start, scenario.default if name == "ours" else seed)
    plant = Plant(seed, scenario.noise)
    limits, knees, goods = [], [], []
    limit = scenario.start
    for period in range(scenario.periods):
        knee = scenario.knee(period)
        stuck = scenario.stuck is not None and period >= scenario.stuck
        seen = plant.period(limit, knee, scenario.demand(period), stuck=stuck)
        limits.append(limit)
        knees.append(knee)
        goods.append(seen.good)
        limit = max(limiter.update(seen), 1.0)
    return Run(limits, knees, goods)


def informed(share: float, scenario: Scenario, seed: int) -> float:
    """Goodput of a limit that is always this share of the knee, as no real one can be."""
    plant = Plant(seed, scenario.noise)
    knees = [scenario.knee(p) for p in range(scenario.periods)]
    stuck = scenario.periods if scenario.stuck is None else scenario.stuck
    return sum(plant.period(share * k, k, scenario.demand(p), stuck=p >= stuck).good for p, k in enumerate(knees))
