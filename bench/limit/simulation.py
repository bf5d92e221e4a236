"""Simulate one concurrency limiter in one scenario, and record each period's limit, knee and goodput."""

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

MIN_LIMIT = 2
MAX_LIMIT = 1000
READY_REPLICAS = 4
DEFAULT_LIMIT = 20
SLO = Slo.model_validate({"latency": f"{SLO_SECONDS}s", "quantile": 0.95})


class TrimtabLimiter:
    """Trimtab's adaptive limit, behind the same interface as the other algorithms."""

    def __init__(self, initial: float, default: int) -> None:
        self.rules = Concurrency(perInstance=default // READY_REPLICAS, min=MIN_LIMIT, max=MAX_LIMIT, adaptive=True)
        self.state = ConcurrencyState()
        self.limit = int(initial)

    def update(self, stats: PeriodStats) -> float:
        """Return the limit for the next period."""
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
    """How capacity and demand change during a run.

    Args:
        periods: length of the run, in control periods.
        knee: the fleet's capacity in concurrent requests, by period.
        start: the initial limit.
        noise: coefficient of variation of the service time.
        demand: requests that would be in flight without a limit, by period; None for an endless backlog.
        stuck: the period from which every request times out, if any.
        default: Trimtab's default limit, `perInstance` times the number of instances.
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
    """The limit, knee and goodput of each period of one run."""

    limits: list[float]
    knees: list[float]
    goodputs: list[float]


def run_scenario(name: str, scenario: Scenario, seed: int) -> RunHistory:
    """Run the named algorithm against the fleet model."""
    limiter = ALGORITHMS[name](scenario.start, scenario.default if name == "ours" else seed)
    fleet = FleetModel(seed, scenario.noise)
    history = RunHistory(limits=[], knees=[], goodputs=[])
    limit = scenario.start
    for period in range(scenario.periods):
        knee = scenario.knee(period)
        stuck = scenario.stuck is not None and period >= scenario.stuck
        stats = fleet.run_period(limit, knee, scenario.demand(period), stuck=stuck)
        history.limits.append(limit)
        history.knees.append(knee)
        history.goodputs.append(stats.goodput)
        limit = max(limiter.update(stats), 1.0)
    return history


def oracle_goodput(share: float, scenario: Scenario, seed: int) -> float:
    """Return the total goodput of an oracle that always sets the limit to this fraction of the true knee."""
    fleet = FleetModel(seed, scenario.noise)
    knees = [scenario.knee(p) for p in range(scenario.periods)]
    stuck = scenario.periods if scenario.stuck is None else scenario.stuck
    return sum(
        fleet.run_period(share * k, k, scenario.demand(p), stuck=p >= stuck).goodput for p, k in enumerate(knees)
    )
