"""Fleets whose true SLO violations are known, both as they ran and with the replicas that a backtest proposes.

Every request is simulated (`lab/simulations/scaling`). The backtest sees only its metrics, in a real Prometheus.
"""

import time
from dataclasses import dataclass
from math import isnan

from lab.simulations.replay.fleet import FixedSchedule, Recorder, apply_shape, daily_trace, parse_policy, read_back
from lab.simulations.scaling.profiles import PROFILES
from lab.simulations.scaling.scalers import Keda
from lab.simulations.scaling.service import Scaler, simulate_scaling
from lab.simulations.scaling.traces import Trace
from trimtab_controller.commands.replay.report import Direction, Report, RunFigures, build_report
from trimtab_controller.model.metric_history import MINUTE
from trimtab_controller.replay.backtest import run_backtest

DAYS = 2
DAY_SECONDS = 86400
SCRAPE_SECONDS = 30.0
KEDA_TARGET = 0.75
"""KEDA's target, as a fraction of a replica's requests in flight at its SLO limit."""
KEDA_INITIAL_REPLICAS = 4


@dataclass(frozen=True, slots=True, kw_only=True)
class Scenario:
    """A fleet's history, and the bounds of the policy that is backtested on it.

    Args:
        replicas: the fixed replica count, or None for KEDA on running requests.
        load: the mean load in replicas at full capacity. The peak at noon is more than twice that.
        shape: a load shape from `lab/simulations/scaling/synthetic.py` that modulates each hour.
        busy_ratio: the share of each day, around noon, that has any traffic.
    """

    replicas: int | None
    load: float = 2.3
    shape: str | None = None
    busy_ratio: float = 1.0
    min_replicas: int = 1
    max_replicas: int = 16


SCENARIOS = {
    "roomy": Scenario(replicas=8),
    "just enough": Scenario(replicas=5),
    "short at noon": Scenario(replicas=4),
    "short at noon, same maximum": Scenario(replicas=4, max_replicas=4),
    "short at noon, lower maximum": Scenario(replicas=4, max_replicas=3),
    "overloaded": Scenario(replicas=3),
    "always overloaded": Scenario(replicas=1, load=3.0),
    "idle": Scenario(replicas=2, load=0.02, busy_ratio=0.1),
    "waves": Scenario(replicas=5, shape="waves"),
    "autoscaled": Scenario(replicas=None),
    "autoscaled, waves": Scenario(replicas=None, shape="waves"),
    "autoscaled, steps": Scenario(replicas=None, shape="steps"),
    "autoscaled, high minimum": Scenario(replicas=None, shape="steps", min_replicas=7),
}


class KnownFleet:
    """A simulated fleet with the report on its history, which can serve the same requests with other replicas."""

    def __init__(self, scenario: Scenario, profile_name: str, day_hours: float, seed: int) -> None:
        self.profile = PROFILES[profile_name]
        self._trace = _build_trace(scenario, day_hours, seed).scaled_to_mean(scenario.load * self.profile.knee.rps)
        self._seed = seed
        self._initial_replicas = scenario.replicas or KEDA_INITIAL_REPLICAS
        seconds = int(self._trace.seconds) // MINUTE * MINUTE
        # Queries are aligned to the clock, so the same time of day gives the same report.
        self._begins = (int(time.time()) - seconds - MINUTE) // DAY_SECONDS * DAY_SECONDS
        keda = Keda("running", KEDA_TARGET * self.profile.knee.in_flight)
        self.actual = self._serve(keda if scenario.replicas is None else FixedSchedule([scenario.replicas]))
        policy = parse_policy(profile_name, scenario.max_replicas, scenario.min_replicas)
        self.report: Report = build_report(run_backtest(policy, read_back(policy, self.actual, self._begins + seconds)))

    def rerun(self, figures: RunFigures) -> Recorder:
        """Serve the same requests with the replicas of one of the report's columns."""
        skipped_minutes = max(0, (self.report.result.history.begins - self._begins) // MINUTE - 1)
        counts = [self._initial_replicas if isnan(count) else int(count) for count in figures.run.replicas]
        return self._serve(FixedSchedule([self._initial_replicas] * skipped_minutes + counts))

    def true_direction(self, rerun: Recorder) -> Direction:
        """Return how a rerun's SLO violation minutes compare with those of the actual run."""
        change = sum(rerun.over) - sum(self.actual.over)
        return Direction.SAME if change == 0 else Direction.FEWER if change < 0 else Direction.MORE

    def _serve(self, scaler: Scaler) -> Recorder:
        """Simulate the trace under a scaler, and return the recording."""
        recorder = Recorder(self.profile, scaler, self._begins, SCRAPE_SECONDS)
        simulate_scaling(
            self._trace,
            self.profile,
            recorder,
            initial_replicas=self._initial_replicas,
            seed=self._seed,
            scrape_seconds=SCRAPE_SECONDS,
        )
        return recorder


def _build_trace(scenario: Scenario, day_hours: float, seed: int) -> Trace:
    """Build a scenario's unscaled load."""
    trace = daily_trace(DAYS, day_hours, seed)
    trace = trace if scenario.shape is None else apply_shape(trace, scenario.shape, seed)
    day_seconds = 3600.0 * day_hours
    is_busy = (abs(at % day_seconds / day_seconds - 0.5) <= scenario.busy_ratio / 2.0 for at in trace.at)
    return Trace(trace.name, trace.at, [rate if busy else 0.0 for rate, busy in zip(trace.rate, is_busy, strict=True)])
