"""One case of the scaling benchmark: a trace on a fleet, under each of the scalers that are compared."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cached_property, partial
from math import inf, sqrt
from pathlib import Path

from bench.scaling import synthetic
from bench.scaling.profiles import PROFILES
from bench.scaling.scalers import Hpa, Keda
from bench.scaling.service import Observation, Outcome, Scaler, generate_requests, simulate_scaling
from bench.scaling.traces import Trace, read_trace
from lab.sim.profile import ServerProfile
from lab.sim.server import Request
from trimtab_controller.hpa_model.replica_calculator import Metric, Read
from trimtab_controller.hpa_model.sync import Controller

MEAN_LOAD_REPLICAS = 7.0
"""The mean load of every trace, in replicas that are just within the SLO."""
ALLOWED_VIOLATION_RATIO = 0.05
"""The share of the requests that may miss the SLO of the shipped policies."""
LEARNING_SECONDS = 3600.0
"""The first part of a longer run, which is not measured for any scaler."""
TUNED_HPA = Controller(tolerance=0.05)
"""The HPA controller behind KEDA and the CPU baseline: the default behaviour, with a lower tolerance."""
KEDA_TARGET_RANGE = (0.1, 1.3)
"""Where KEDA's best target is searched, as fractions of a replica's in-flight count at its knee."""
CPU_TARGET_RANGE = (10.0, 90.0)
BISECTIONS = 6
"""Runs per search, which find the best target to within 4 %."""
INCIDENT_AT = 5400.0
"""Start of an outage, a rollout or a period of long prompts, in seconds."""


def load_trace(name: str, hours: float) -> Trace | None:
    """Generate or read the named trace with this duration, or return None if it does not exist."""
    if name.startswith(synthetic.PREFIX):
        return synthetic.make_trace(name, hours) if name.split(":")[1] in synthetic.SHAPES else None
    return read_trace(Path(name), hours).extended(hours) if Path(name).is_file() else None


def _at_least(replicas: int, scaler: Scaler, observation: Observation) -> tuple[int, int, Metric, Read]:
    low, high, metric, read = scaler(observation)
    return max(low, replicas), max(high, replicas), metric, read


@dataclass(frozen=True)
class Case:
    """A trace on a fleet. Every scaler gets the same requests.

    Args:
        first: the initial replica count, by default enough for 70 % load.
        during: an incident: `outage`, `rollout` or `prompts`.
        is_first_day: whether the shape is in requests/s, all of it is measured, and `first` is also the minimum.
    """

    shape: Trace
    fleet: str
    seed: int = 1
    scrape_seconds: float = 15.0
    first: int | None = None
    during: str | None = None
    is_first_day: bool = False

    @cached_property
    def profile(self) -> ServerProfile:
        """The fleet's servers."""
        profile = PROFILES[self.fleet]
        if self.during == "prompts":
            return replace(profile, long_prompt_interval=(self._incident_at, self._incident_at + 600.0))
        return profile

    @cached_property
    def trace(self) -> Trace:
        """The shape, scaled to the fleet."""
        return (
            self.shape if self.is_first_day else self.shape.scaled_to_mean(MEAN_LOAD_REPLICAS * self.profile.knee.rps)
        )

    @property
    def measure_from(self) -> float:
        """The start of the measured part. A run of up to an hour is measured as a whole."""
        return LEARNING_SECONDS if self.shape.seconds > LEARNING_SECONDS and not self.is_first_day else 0.0

    def run(self, scaler: Scaler, *, is_tuned_hpa: bool = False, max_violations: float = inf) -> Outcome:
        """Simulate one scaler."""
        incident_at = self._incident_at
        return simulate_scaling(
            self.trace,
            self.profile,
            partial(_at_least, self.first, scaler) if self.is_first_day and self.first else scaler,
            initial_replicas=self.first or max(1, round(self.trace(0.0) / self.profile.knee.rps / 0.7)),
            seed=self.seed,
            scrape_seconds=self.scrape_seconds,
            controller=TUNED_HPA if is_tuned_hpa else None,
            down=(lambda at: incident_at <= at < incident_at + 300.0) if self.during == "outage" else None,
            rollout_at=incident_at if self.during == "rollout" else inf,
            measure_from=self.measure_from,
            requests=self._requests(),
            max_violations=max_violations,
        )

    def best_baseline(self) -> tuple[str, Outcome] | None:
        """Return the cheapest KEDA or CPU target that meets the SLO, chosen in hindsight; None if there is none."""
        profile = self.profile
        low, high = (
            CPU_TARGET_RANGE if profile.cpu_cores else (part * profile.knee.in_flight for part in KEDA_TARGET_RANGE)
        )
        allowed = ALLOWED_VIOLATION_RATIO * sum(at > self.measure_from for at, _, _ in self._arrivals)
        passing = []
        for _ in range(BISECTIONS):
            target = sqrt(low * high)
            name = f"CPU {round(target)} %" if profile.cpu_cores else f"KEDA {target:.3g}"
            scaler = Hpa(profile, round(target)) if profile.cpu_cores else Keda("running", target)
            outcome = self.run(scaler, is_tuned_hpa=True, max_violations=allowed)
            if outcome.slo_violations <= allowed:
                passing.append((name, outcome))
                low = target
            else:
                high = target
        return min(passing, key=lambda found: found[1].hours, default=None)

    @property
    def _incident_at(self) -> float:
        return INCIDENT_AT if self.measure_from else self.shape.seconds / 3.0

    @cached_property
    def _arrivals(self) -> list[tuple[float, float, float]]:
        """Each request's time and lengths. Generating them takes a third of a run, so it is done once."""
        requests = generate_requests(self.trace, self.profile, self.seed)
        return [(request.at, request.input_tokens, request.output_tokens) for request in requests]

    def _requests(self) -> Iterator[Request]:
        return (Request(at, input_tokens, tokens, tokens) for at, input_tokens, tokens in self._arrivals)
