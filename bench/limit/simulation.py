"""One limiter, one plant, one scenario, one seed: the limit, the knee and the goodput of every period."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from bench.limit.fleet_model import SLO_SECONDS, FleetModel, PeriodStats
from bench.limit.peers.aimd import Aimd
from bench.limit.peers.envoy import Envoy
from bench.limit.peers.gradient2 import Gradient2
from bench.limit.peers.vegas import Vegas
from trimtab_controller.decide.concurrency.algorithm import Period, next_limit
from trimtab_controller.model.state import ConcurrencyState
from trimtab_controller.policy.schema import Concurrency, Slo

MIN_LIMIT, MAX_LIMIT, READY_REPLICAS, DEFAULT_LIMIT = 2, 1000, 4, 20
SLO = Slo.model_validate({"latency": f"{SLO_SECONDS}s", "quantile": 0.95})


class TrimtabLimiter:
    def __init__(self, initial: float, default: int) -> None:
        self.rules = Concurrency(perInstance=default // READY_REPLICAS, min=MIN_LIMIT, max=MAX_LIMIT, adaptive=True)
        self.state = ConcurrencyState()
        self.limit = int(initial)

    def update(self, stats: PeriodStats) -> float:
        period = Period(stats.in_flight, stats.p95)
        self.limit, _, self.state = next_limit(
            self.rules, SLO, self.state, self.limit, ready=READY_REPLICAS, period=period
        )
        return float(self.limit)


ALGORITHMS: dict[str, Callable[[float, int], TrimtabLimiter | Vegas | Gradient2 | Aimd | Envoy]] = {
    "ours": TrimtabLimiter,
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
    default: int = DEFAULT_LIMIT


@dataclass(frozen=True)
class RunHistory:
    limits: list[float]
    knees: list[float]
    goodputs: list[float]


def run_scenario(name: str, scenario: Scenario, seed: int) -> RunHistory:
    limiter = ALGORITHMS[name](scenario.start, scenario.default if name == "ours" else seed)
    fleet = FleetModel(seed, scenario.noise)
    limits, knees, goodputs = [], [], []
    limit = scenario.start
    for period in range(scenario.periods):
        knee = scenario.knee(period)
        stuck = scenario.stuck is not None and period >= scenario.stuck
        stats = fleet.run_period(limit, knee, scenario.demand(period), stuck=stuck)
        limits.append(limit)
        knees.append(knee)
        goodputs.append(stats.goodput)
        limit = max(limiter.update(stats), 1.0)
    return RunHistory(limits, knees, goodputs)


def oracle_goodput(share: float, scenario: Scenario, seed: int) -> float:
    """Goodput of a limit that is always this share of the knee, as no real one can be."""
    fleet = FleetModel(seed, scenario.noise)
    knees = [scenario.knee(p) for p in range(scenario.periods)]
    stuck = scenario.periods if scenario.stuck is None else scenario.stuck
    return sum(
        fleet.run_period(share * k, k, scenario.demand(p), stuck=p >= stuck).goodput for p, k in enumerate(knees)
    )
